// The dialogs that create, show and change a schedule.
//
// Only the server parses cron expressions: the preview of the next runs is a dry run of the same call.
//
// Invariant: an edit sends only the fields that the user has changed, so it undoes nobody's change to another field.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { call } from "../api.js";
import { oneLine } from "../format.js";
import { attributesText, parseAttributes } from "../notation.js";
import { attributesField, bodyField, bodyOf, isEditable, kindField } from "../queue/fields.js";
import { Body } from "../queue/message.js";
import { openDialog, requestRender } from "../ui.js";

/** The preview waits for a pause of this many milliseconds in the typing. */
const PREVIEW_DELAY = 400;

const MISSED = { MISSED_POLICY_FIRE_ONCE: "publish once for all", MISSED_POLICY_SKIP: "skip them" };

/** What happens at a time when the last run is unfinished. The ID and `if_exists` of the message decide. */
const OVERLAPS = { allow: "run anyway", skip: "skip this time", wait: "let one run wait for it" };

function overlapOf({ id, ifExists } = {}) {
  if (!id) return "allow";
  return ifExists === "IF_EXISTS_REPLACE" ? "wait" : "skip";
}

/** The `id` and `ifExists` of a message for this overlap policy. An ID that the message already has stays. */
function overlapFields(overlap, name, id) {
  if (overlap === "allow") return { id: "", ifExists: "IF_EXISTS_UNSPECIFIED" };
  return {
    id: id || `schedule:${name}`,
    ifExists: overlap === "wait" ? "IF_EXISTS_REPLACE" : "IF_EXISTS_KEEP",
  };
}

/** Whether a task's code declares the schedule. Workers recognize such a schedule by the ID of its message. */
export const isDeclared = ({ message }) => Boolean(message?.kind) && message.id === `cron:${message.kind}`;

/** Reads a schedule again. Throws if it has been deleted since, even if another schedule has taken its name. */
export async function reread({ name, createdAt }) {
  const { schedule } = await call("AdminService/GetSchedule", { name });
  if (schedule.createdAt === createdAt) return schedule;
  throw new Error(
    `Nothing was changed: ${name} has been deleted and created again. Look at the new schedule first.`,
  );
}

/** `2026-03-29T03:00:00+02:00` is `2026-03-29 03:00`. */
export const wallClock = (local = "") => local.slice(0, 19).replace("T", " ").replace(/:00$/, "");

/** `queue` may be empty. */
export function createSchedule(queue, changed) {
  const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
  return openForm({
    title: "Add a schedule",
    verb: "Create",
    method: "AdminService/CreateSchedule",
    fields: html`${textField("Name", "name")} ${specFields({ queue, timeZone })}`,
    messageFields: () => html`${bodyField("", 4)} ${attributesField()} ${kindField()}`,
    request({ valueOf }) {
      const name = valueOf("name").trim();
      const message = {
        body: bodyOf(valueOf("body")),
        attributes: parseAttributes(valueOf("attributes")),
        kind: valueOf("kind"),
        ...overlapFields(valueOf("overlap"), name),
      };
      return { name, spec: { ...specOf(SPEC_FIELDS, valueOf), message } };
    },
    done: "Created",
    changed,
  });
}

export function editSchedule(schedule, changed) {
  const { name, spec } = schedule;
  const { message: shown = {} } = spec;
  const body = new Body(shown.body);
  const note = html`<p class="banner">
    Code declares this schedule. The next worker that starts restores its queue, times and message, so make a
    lasting change in the code. A pause stays.
  </p>`;
  return openForm({
    title: `Edit the schedule ${name}`,
    verb: "Change",
    method: "AdminService/UpdateSchedule",
    fields: html`${isDeclared(spec) ? note : nothing} ${specFields(spec)}`,
    messageFields: () =>
      html`${isEditable(body.text) ? bodyField(body.text, 4) : body.template()}
        ${attributesField(shown.attributes)}
        <fieldset ?disabled=${isDeclared(spec)}>${kindField(shown.kind)}</fieldset>`,
    async request({ valueOf, isChanged }) {
      const current = (await reread(schedule)).spec.message ?? {};
      const message = {};
      if (isChanged("body")) message.body = bodyOf(valueOf("body"), body.text);
      if (isChanged("kind")) message.kind = valueOf("kind");
      if (isChanged("overlap")) Object.assign(message, overlapFields(valueOf("overlap"), name, current.id));
      if (isChanged("attributes")) {
        const typed = parseAttributes(valueOf("attributes"), shown.attributes);
        message.attributes = withEdits(current.attributes, shown.attributes, typed);
      }
      const changes = specOf(SPEC_FIELDS.filter(isChanged), valueOf);
      const paths = [...Object.keys(changes), ...Object.keys(message).map((field) => `message.${field}`)];
      return paths.length ? { name, spec: { ...changes, message }, updateMask: paths.join() } : null;
    },
    done: "Changed",
    changed,
  });
}

/** The `current` attributes, with the differences between the `shown` and the `typed` ones. */
function withEdits(current = {}, shown = {}, typed = {}) {
  const kept = Object.entries(current).filter(
    ([name]) => !Object.hasOwn(shown, name) || Object.hasOwn(typed, name),
  );
  const edited = Object.entries(typed).filter(([name, value]) => shown[name] !== value);
  return Object.fromEntries([...kept, ...edited]);
}

/** Shows the message that a schedule publishes. */
export function showSchedule({ name, spec: { message = {} } }) {
  const body = new Body(message.body);
  const entry = (label, value) =>
    value
      ? html`<dt>${label}</dt>
          <dd><bdi>${value}</bdi></dd>`
      : nothing;
  const dialog = openDialog(
    () => `The message of ${name}`,
    () => html`
      <div class="job">
        <dl>${entry("kind", oneLine(message.kind ?? ""))} ${entry("ID", oneLine(message.id ?? ""))}</dl>
        ${body.template()}
        ${
          message.attributes
            ? html`<h3>Attributes</h3>
                <pre class="trace" tabindex="0" aria-label="Attributes">
${attributesText(message.attributes)}</pre>`
            : nothing
        }
      </div>
      <footer><button type="button" autofocus @click=${() => dialog.close()}>Close</button></footer>
    `,
  );
}

const SPEC_FIELDS = ["queue", "cron", "timeZone", "missed"];

const specOf = (fields, valueOf) => Object.fromEntries(fields.map((name) => [name, valueOf(name).trim()]));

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

const specFields = (spec) => html`
  ${textField("Queue", "queue", spec.queue)}
  ${textField("Cron expression or interval", "cron", spec.cron, { placeholder: "0 3 * * *" })}
  <p class="hint about">
    <code>0 3 * * *</code> gives the minute, hour, day, month and weekday. <code>@every 90s</code> is an
    interval.
  </p>
  ${textField("Time zone", "timeZone", spec.timeZone, { list: "time-zones" })}
  <datalist id="time-zones">
    ${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone}></option>`)}
  </datalist>
  <div class="pair">
    ${selectField("If times are missed", "missed", MISSED, spec.missed)}
    <fieldset ?disabled=${isDeclared(spec)}>
      ${selectField("If the last run is unfinished", "overlap", OVERLAPS, overlapOf(spec.message))}
    </fieldset>
  </div>
`;

/** `request(values)` resolves to the request for `method`, or to null if the form changes nothing. */
function openForm({ title, verb, method, fields, messageFields, request, done, changed }) {
  let [preview, timer] = ["", 0];

  function cancelPreview() {
    clearTimeout(timer);
    timer = 0;
  }

  async function dryRun(values) {
    try {
      const changes = await request(values);
      if (!changes) return "";
      const { schedule } = await call(method, { ...changes, validateOnly: true });
      const times = (schedule.nextRunsLocal ?? []).map(wallClock);
      return times.length ? `Next runs: ${times.join(", ")}` : "";
    } catch (failure) {
      return failure.message;
    }
  }

  function edited(values) {
    cancelPreview();
    const own = (timer = setTimeout(async () => {
      const text = document.querySelector("dialog form")?.checkValidity() ? await dryRun(values) : "";
      if (timer !== own) return;
      preview = text;
      requestRender();
    }, PREVIEW_DELAY));
  }

  async function submit(submission) {
    cancelPreview();
    preview = "";
    const changes = await request(submission);
    if (!changes) return "The schedule is unchanged.";
    const { schedule } = await submission.send(method, changes);
    const [next] = schedule.nextRunsLocal ?? [];
    const nextRun = next ? ` It runs next at ${wallClock(next)}, ${schedule.spec.timeZone}.` : "";
    return `${done} the schedule ${schedule.name}.${nextRun}`;
  }

  const allFields = () =>
    html`${fields}
      <p class="hint preview" aria-live="polite">${preview}</p>
      ${messageFields()}`;
  return openAction({ title, verb, fields: allFields, edited, submit, changed });
}
