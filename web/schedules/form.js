// The dialogs that create a schedule and change its times.
//
// Only the server parses cron expressions: the preview of the next runs is a dry run of the same call.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call } from "../api.js";
import { MESSAGE_FIELDS, messageOf } from "../queue/publish.js";
import { closeDialog, errorMessage, openDialog, requestRender, showSuccess } from "../ui.js";

/** The preview waits for a pause of this many milliseconds in the typing. */
const PREVIEW_DELAY = 400;

const MISSED = { MISSED_POLICY_FIRE_ONCE: "publish once for all", MISSED_POLICY_SKIP: "skip them" };

/** What happens at a time when the last run is unfinished. The ID and `if_exists` of the message decide. */
const OVERLAPS = { allow: "run anyway", skip: "skip this time", wait: "let one run wait for it" };

function overlapOf({ id, ifExists } = {}) {
  if (!id) return "allow";
  return ifExists === "IF_EXISTS_REPLACE" ? "wait" : "skip";
}

/** The message of the schedule `name` with this overlap policy. An ID that it already has stays. */
function withOverlap({ id, ifExists, ...message } = {}, name, overlap) {
  if (overlap === "allow") return message;
  const policy = overlap === "wait" ? "IF_EXISTS_REPLACE" : "IF_EXISTS_KEEP";
  return { ...message, id: id || `schedule:${name}`, ifExists: policy };
}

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
    request(form) {
      const name = form.get("name").trim();
      const message = withOverlap(messageOf(form), name, form.get("overlap"));
      return { name, spec: { ...specOf(form), message } };
    },
    done: "Created",
  });
}

/** Resolves to true if the schedule was changed. The body stays, because it need not be text. */
export function editSchedule({ name, spec }) {
  return openForm({
    title: `Edit the schedule ${name}`,
    label: "Change",
    method: "AdminService/UpdateSchedule",
    fields: specFields(spec),
    request(form) {
      const changes = specOf(form);
      // A policy that only a newer server knows stays, unless another one is chosen.
      if (!changes.missed) delete changes.missed;
      const overlap = form.get("overlap");
      if (overlap !== overlapOf(spec.message)) changes.message = withOverlap(spec.message, name, overlap);
      return { name, spec: changes, updateMask: Object.keys(changes).join() };
    },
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

const selectField = (label, name, options, selected) =>
  html`<label
    >${label}
    <select name=${name}>
      ${selected && !(selected in options) ? html`<option value="" selected>unchanged</option>` : nothing}
      ${Object.entries(options).map(
        ([value, text]) => html`<option value=${value} ?selected=${value === selected}>${text}</option>`,
      )}
    </select>
  </label>`;

const specFields = ({ queue, cron, timeZone, missed, message }) => html`
  ${textField("Queue", "queue", queue)}
  ${textField("Cron expression", "cron", cron, { placeholder: "minute hour day month weekday: 0 3 * * *" })}
  ${textField("Time zone", "timeZone", timeZone, { list: "time-zones" })}
  <datalist id="time-zones">
    ${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone}></option>`)}
  </datalist>
  <div class="pair">
    ${selectField("If times are missed", "missed", MISSED, missed)}
    ${selectField("If the last run is unfinished", "overlap", OVERLAPS, overlapOf(message))}
  </div>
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
