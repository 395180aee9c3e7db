// The dialogs that create a schedule and change its times.
//
// Only the server parses cron expressions: the preview of the next runs is a dry run of the same call.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call } from "../api.js";
import { MESSAGE_FIELDS, messageOf } from "../queue/publish.js";
import { closeDialog, errorMessage, openDialog, requestRender, showSuccess } from "../ui.js";

/** The preview waits for a pause of this many milliseconds in the typing. */
const PREVIEW_DELAY = 400;

const MISSED = { MISSED_POLICY_FIRE_ONCE: "publish once for all of them", MISSED_POLICY_SKIP: "skip them" };

/** `2026-03-29T03:00:00+02:00` is `2026-03-29 03:00`. */
export const wallClock = (local = "") => local.slice(0, 19).replace("T", " ").replace(/:00$/, "");

/** Resolves to true if a schedule was created. `queue` may be empty. */
export function createSchedule(queue) {
  const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
  return openForm({
    title: "Add a schedule",
    label: "Create",
    method: "AdminService/CreateSchedule",
    fields: html`${textField("Name", "name")} ${specFields({ queue, timeZone })}`,
    moreFields: MESSAGE_FIELDS,
    request: (form) => ({
      name: form.get("name").trim(),
      spec: { ...specOf(form), message: messageOf(form) },
    }),
    done: "Created",
  });
}

/** Resolves to true if the schedule was changed. Its message stays, because the body need not be text. */
export function editSchedule({ name, spec }) {
  return openForm({
    title: `Edit the schedule ${name}`,
    label: "Change",
    method: "AdminService/UpdateSchedule",
    fields: specFields(spec),
    request: (form) => ({ name, spec: specOf(form), updateMask: SPEC_FIELDS.join() }),
    done: "Changed",
  });
}

const SPEC_FIELDS = ["queue", "cron", "timeZone", "missed"];

const specOf = (form) => Object.fromEntries(SPEC_FIELDS.map((name) => [name, form.get(name).trim()]));

const textField = (label, name, value = "", { placeholder = nothing, list = nothing } = {}) =>
  html`<label
    >${label}
    <input
      name=${name}
      value=${value}
      placeholder=${placeholder}
      list=${list}
      required
      spellcheck="false"
      autocapitalize="off"
      autocomplete="off"
  /></label>`;

const specFields = ({ queue, cron, timeZone, missed }) => html`
  ${textField("Queue", "queue", queue)}
  ${textField("Cron expression", "cron", cron, { placeholder: "minute hour day month weekday: 0 3 * * *" })}
  ${textField("Time zone", "timeZone", timeZone, { list: "time-zones" })}
  <datalist id="time-zones">
    ${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone}></option>`)}
  </datalist>
  <label
    >If times are missed
    <select name="missed">
      ${Object.entries(MISSED).map(
        ([policy, text]) => html`<option value=${policy} ?selected=${policy === missed}>${text}</option>`,
      )}
    </select>
  </label>
`;

function openForm({ title, label, method, fields, moreFields = nothing, request, done }) {
  let [error, preview, timer] = ["", "", 0];

  async function submit(event) {
    event.preventDefault();
    cancelPreview();
    try {
      const { schedule } = await call(method, request(new FormData(event.target)));
      const [next] = schedule.nextRunsLocal ?? [];
      const nextRun = next ? ` It runs next at ${wallClock(next)}, ${schedule.spec.timeZone}.` : "";
      closeDialog(true);
      showSuccess(`${done} the schedule ${schedule.name}.${nextRun}`);
    } catch (failure) {
      [error, preview] = [failure.message, ""];
      requestRender();
    }
  }

  function cancelPreview() {
    clearTimeout(timer);
    timer = 0;
  }

  async function dryRun(form) {
    try {
      const { schedule } = await call(method, { ...request(new FormData(form)), validateOnly: true });
      const times = (schedule.nextRunsLocal ?? []).map(wallClock);
      return times.length ? `Next runs: ${times.join(", ")}` : "";
    } catch (failure) {
      return failure.message;
    }
  }

  function onInput({ currentTarget: form }) {
    cancelPreview();
    const own = (timer = setTimeout(async () => {
      const text = form.checkValidity() ? await dryRun(form) : "";
      if (timer !== own) return;
      [error, preview] = ["", text];
      requestRender();
    }, PREVIEW_DELAY));
  }

  return openDialog(
    title,
    () => html`
      <form @submit=${submit} @input=${onInput}>
        ${fields}
        <p class="hint preview" aria-live="polite">${preview}</p>
        ${moreFields} ${errorMessage(error)}
        <footer>
          <button type="button" @click=${() => closeDialog()}>Cancel</button>
          <button type="submit" class="primary">${label}</button>
        </footer>
      </form>
    `,
  ).finally(cancelPreview);
}
