// The settings tab of a queue: a table of all settings, and a dialog that changes one.
//
// Each setting has a value type with three functions: `display` for the table, `toInput` for the form, and
// `parse` for the API. An empty input means the default. A type with `labels` has one input for each, and
// its `toInput` returns a list.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call, hasPermission } from "../api.js";
import { count, dateTime, duration, enumName, milliseconds, plural, size as formatSize } from "../format.js";
import { routes } from "../navigation.js";
import { closeDialog, errorMessage, openDialog, requestRender, showSuccess, table } from "../ui.js";

const SECONDS = { ms: 0.001, s: 1, m: 60, min: 60, h: 3600, d: 86_400 };
const PART = /(\d+(?:\.\d+)?)\s*(ms|min|[smhd])\s*/g;

/** Converts `"1h 30m"` to `"5400s"`. */
export function parseDuration(text) {
  if (!text) return undefined;
  if (text.replace(PART, "") !== "")
    throw new Error(`"${text}" is not a duration: use a form like 30s, 5m or 1h 30m`);
  const sum = [...text.matchAll(PART)].reduce((sum, [, number, unit]) => sum + number * SECONDS[unit], 0);
  return `${Number(sum.toFixed(3))}s`;
}

const displayDuration = (value) => duration(milliseconds(value));

/** The display form, unless that would lose precision. */
const durationInput = (value) =>
  parseDuration(displayDuration(value)) === value ? displayDuration(value) : value;

const text = { display: (value) => value || "none", toInput: (value = "") => value, parse: (text) => text };

const time = (none) => ({
  display: (value) => (value ? displayDuration(value) : none),
  toInput: (value) => (value ? durationInput(value) : ""),
  parse: parseDuration,
  hint: `Such as 30s, 5m or 1h 30m. Empty: ${none}.`,
});

const number = {
  display: (value) => (Number(value) ? count(value) : "no limit"),
  toInput: (value) => (Number(value) ? String(value) : ""),
  parse(text) {
    if (!/^\d*$/.test(text)) throw new Error(`"${text}" is not a whole number`);
    return text || undefined;
  },
  hint: "Empty: no limit.",
};

const attempts = {
  ...number,
  toInput: (value) => String(value ?? ""),
  hint: "0: no limit. Empty: 25, or no limit in an ordered queue.",
};

const size = {
  ...number,
  display: (value) => (Number(value) ? formatSize(value) : "no limit"),
  hint: "In bytes. Empty: no limit.",
};

const flag = {
  choices: ["no", "yes"],
  display: (value) => (value ? "yes" : "no"),
  toInput: (value) => (value ? "yes" : "no"),
  parse: (text) => text === "yes",
};

const choice = (prefix, ...choices) => ({
  choices,
  display: (value) => enumName(value, prefix),
  toInput: (value) => enumName(value, prefix),
  parse: (text) => prefix + text,
});

const hasBackoff = (value) => parseFloat(value?.initial) > 0;

const backoff = {
  display(value) {
    if (!hasBackoff(value)) return "none";
    const max = displayDuration(value.max);
    const growth = `, then ${value.multiplier} times longer each time, up to ${max}`;
    return displayDuration(value.initial) + (value.multiplier > 1 ? growth : "");
  },
  toInput: (value) =>
    hasBackoff(value)
      ? [displayDuration(value.initial), value.multiplier, displayDuration(value.max)].join(", ")
      : "0s",
  parse(text) {
    if (!text) return undefined;
    const [initial, multiplier, max] = text.split(",").map((part) => part.trim());
    return {
      initial: parseDuration(initial),
      ...(multiplier && { multiplier: Number(multiplier) }),
      ...(max && { max: parseDuration(max) }),
    };
  },
  hint: "Initial delay, multiplier and maximum delay: 1s, 2, 10m. 0s: none. Empty: 1s, 2, 1h.",
};

/** `5/s`, `10/15min`. */
const rateInput = ({ messages, period }) =>
  `${messages}/${durationInput(period)
    .replace(/^1 (\w+)$/, "$1")
    .replaceAll(" ", "")}`;

export const rateLimit = {
  labels: ["Rate", "Burst"],
  display(value) {
    if (!value) return "no limit";
    const period = displayDuration(value.period).replace(/^1 (\w+)$/, "$1");
    return `${count(value.messages)} per ${period}${value.burst > 1 ? `, burst ${count(value.burst)}` : ""}`;
  },
  toInput: (value) => (value ? [rateInput(value), value.burst > 1 ? String(value.burst) : ""] : ["", ""]),
  parse(rate, burst) {
    if (!rate) return undefined;
    const [, messages, period] = /^(\d+)\s*\/\s*(\S.*)$/.exec(rate) ?? [];
    if (!messages) throw new Error(`"${rate}" is not a rate: use a form like 5/s, 100/m or 10/15m`);
    return { messages, period: parseDuration(period.replace(/^(?=[a-z])/, "1")), burst: number.parse(burst) };
  },
  hint: "A rate such as 5/s, 100/m or 10/15m; empty: no limit. The burst is how many may go at once; empty: 1.",
};

const circuitBreaker = {
  labels: ["Failures in a row", "Longest time between probes", "Longest time open"],
  display: (value) =>
    value
      ? `after ${plural(value.failures, "failure")}, probes at most ${displayDuration(value.maxProbeInterval)} ` +
        `apart, for up to ${displayDuration(value.maxOpen)}`
      : "none",
  toInput: (value) =>
    value
      ? [String(value.failures), durationInput(value.maxProbeInterval), durationInput(value.maxOpen)]
      : ["", "", ""],
  parse: (failures, maxProbeInterval, maxOpen) =>
    failures
      ? {
          failures: number.parse(failures),
          maxProbeInterval: parseDuration(maxProbeInterval),
          maxOpen: parseDuration(maxOpen),
        }
      : undefined,
  hint: "Empty failures: no circuit breaker. The times default to 1s and 1h. A change closes an open circuit.",
};

/** Each setting's JSON name, value type and description. */
const SETTINGS = [
  ["description", text, "what the queue is for"],
  [
    "ordering",
    choice("ORDERING_", "UNORDERED", "FIFO", "BY_KEY"),
    "FIFO keeps one order for all messages, BY_KEY one for each key",
  ],
  [
    "delivery",
    choice("DELIVERY_MODE_", "AT_LEAST_ONCE", "AT_MOST_ONCE"),
    "with AT_MOST_ONCE a message is gone as soon as it is delivered",
  ],
  [
    "durability",
    choice("DURABILITY_", "SYNCED", "BUFFERED"),
    "with SYNCED a confirmed message survives a power cut",
  ],
  [
    "leaseDuration",
    time("automatic"),
    "how long a consumer may keep a message before it has to extend the lease. Automatic is 30 s, but the " +
      "processing timeout or 30 min for a stream without a session",
  ],
  ["processingTimeout", time("no limit"), "after this long an attempt fails, even if its lease is extended"],
  ["maxAttempts", attempts, "after this many attempts a message becomes a dead letter"],
  ["retryBackoff", backoff, "how long a failed message waits"],
  ["rateLimit", rateLimit, "how fast messages are delivered, across all workers"],
  [
    "rateLimitPerKey",
    rateLimit,
    "how fast the messages of one fairness key are delivered, across all workers",
  ],
  ["maxInFlight", number, "how many messages may be leased at once, across all workers"],
  ["maxInFlightPerKey", number, "how many messages of one fairness key may be leased at once"],
  [
    "circuitBreaker",
    circuitBreaker,
    "after a run of failures only probes are delivered, and they use no attempts",
  ],
  ["deadLetterQueue", text, "where dead letters go; without one, to this queue's name plus .dead"],
  ["discardDeadLetters", flag, "dead letters are deleted instead of kept"],
  ["delay", time("none"), "how long after its publish every message becomes ready"],
  ["timeToLive", time("no limit"), "how long a message may wait for a consumer"],
  ["deadLetterExpired", flag, "an expired message becomes a dead letter instead of being deleted"],
  ["singleActiveConsumer", flag, "only the first consumer gets messages"],
  ["paused", flag, "publishing continues, delivery stops"],
  ["maxMessages", number, "how many messages the queue may hold"],
  ["maxBytes", size, "how many bytes the queue may hold"],
  [
    "overflow",
    choice("OVERFLOW_", "REJECT", "DROP_OLDEST"),
    "a full queue rejects publishes, or deletes its oldest ready messages",
  ],
  ["deduplicationWindow", time("none"), "for how long a repeated deduplication id is ignored"],
  ["outcomeRetention", time("3 d"), "for how long a finished job can be found by its ID"],
];

/** Converts a JSON name such as `leaseDuration` to the documented `lease_duration`. */
const snakeCase = (field) => field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);

/** `changed(queue)` receives the updated queue. */
export function settingsTable(queue, changed) {
  const { name, settings, createdAt } = queue;
  const labels = Object.entries(queue.labels ?? {}).sort(([a], [b]) => (a < b ? -1 : 1));
  const cell = (field, kind, description) => {
    const display = html`<bdi>${kind.display(settings[field])}</bdi>`;
    if (!hasPermission("MANAGE", name)) return display;
    const label = `${snakeCase(field)}: ${kind.display(settings[field])}. Change`;
    return html`<button
      type="button"
      class="plain"
      aria-label=${label}
      @click=${() => change(queue, field, kind, description, changed)}
    >
      ${display}
    </button>`;
  };
  const { deadLetterQueue } = settings;
  const link = deadLetterQueue
    ? html`<a href=${routes.queue(deadLetterQueue)}>Open ${deadLetterQueue}</a>`
    : nothing;
  const columns = [
    { header: "setting", cell: ([field]) => snakeCase(field) },
    { header: "value", class: "wraps", cell: (setting) => cell(...setting) },
    {
      header: "meaning",
      class: "hint wraps",
      cell: ([field, , description]) => html`${description} ${field === "deadLetterQueue" ? link : nothing}`,
    },
  ];
  const labelColumns = [
    { header: "label", class: "wraps", cell: ([key]) => html`<bdi>${key}</bdi>` },
    { header: "value", class: "wraps", cell: ([, value]) => html`<bdi>${value}</bdi>` },
  ];
  return html`
    <div class="settings">${table("Settings", columns, SETTINGS)}</div>
    ${labels.length ? table("Labels", labelColumns, labels) : nothing}
    ${createdAt ? html`<p class="hint">Created ${dateTime(createdAt)}.</p>` : nothing}
  `;
}

function change({ name, settings }, field, kind, description, changed) {
  let error = "";
  const option = (name) => html`<option ?selected=${name === kind.toInput(settings[field])}>${name}</option>`;
  const input = (value) => html`<input name="value" value=${value} spellcheck="false" autocomplete="off" />`;
  const current = kind.toInput(settings[field]);
  const fields = kind.labels
    ? html`<p class="about">${description}</p>
        ${kind.labels.map((label, index) => html`<label>${label} ${input(current[index])}</label>`)}`
    : html`<label>
        ${description}
        ${
          kind.choices
            ? html`<select name="value">
                ${kind.choices.map(option)}
              </select>`
            : input(current)
        }
      </label>`;

  async function submit(event) {
    event.preventDefault();
    try {
      const value = kind.parse(...new FormData(event.target).getAll("value").map((text) => text.trim()));
      const request = { name, settings: { [field]: value }, updateMask: field };
      const { queue } = await call("AdminService/UpdateQueue", request);
      closeDialog();
      showSuccess(`${snakeCase(field)} of ${name} is now ${kind.display(queue.settings[field])}.`);
      changed(queue);
    } catch (failure) {
      error = failure.message;
      requestRender();
    }
  }

  openDialog(
    `${snakeCase(field)} of ${name}`,
    () => html`
      <form @submit=${submit}>
        ${fields} ${kind.hint ? html`<p class="hint">${kind.hint}</p>` : nothing} ${errorMessage(error)}
        <footer>
          <button type="button" @click=${() => closeDialog()}>Cancel</button>
          <button type="submit" class="primary">Change</button>
        </footer>
      </form>
    `,
  );
}
