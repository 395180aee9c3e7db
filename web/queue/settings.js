// The settings tab of a queue: a table of all settings, and a dialog that changes one.
//
// Each setting has a value type with three functions: `display` for the table, `toInput` for the form, and
// `parse` for the API. An empty input means the default. A type with `labels` has one input for each, and
// its `toInput` returns a list.
//
// Invariant: only the inputs that the user has changed are saved, and any further consequence needs a confirmation.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { call, hasPermission } from "../api.js";
import { count, dateTime, enumName, plural } from "../format.js";
import { routes } from "../navigation.js";
import {
  durationText,
  parseDuration,
  parseInteger,
  parseSize,
  sizeText,
  withoutWrapping,
} from "../notation.js";
import { table } from "../ui.js";
import { reread } from "./lifecycle.js";

const text = {
  display: (value) => value || "none",
  toInput: (value = "") => value,
  parse: (text) => text,
  keepsSpaces: true,
};

const queueName = { ...text, parse: withoutWrapping };

const time = (none) => ({
  display: (value) => (value ? durationText(value) : none),
  toInput: (value) => (value ? durationText(value) : ""),
  parse: parseDuration,
  hint: `Such as 30s, 1h 30m or 7days. Empty: ${none}.`,
});

const number = {
  display: (value) => (Number(value) ? count(value) : "no limit"),
  toInput: (value) => (Number(value) ? String(value) : ""),
  parse: parseInteger,
  hint: "Empty: no limit.",
};

const attempts = {
  ...number,
  toInput: (value) => String(value ?? ""),
  hint: "0: no limit. Empty: 25, or no limit in an ordered queue.",
};

const size = {
  display: (value) => (Number(value) ? sizeText(value) : "no limit"),
  toInput: (value) => (Number(value) ? sizeText(value) : ""),
  parse: parseSize,
  hint: "Such as 1000, 64kB or 16MiB. Empty: no limit.",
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
  labels: ["First delay", "Multiplier", "Longest delay"],
  display(value) {
    if (!hasBackoff(value)) return "none";
    const max = durationText(value.max);
    const growth = `, then ${value.multiplier} times longer each time, up to ${max}`;
    return durationText(value.initial) + (value.multiplier > 1 ? growth : "");
  },
  toInput: (value) =>
    hasBackoff(value)
      ? [durationText(value.initial), String(value.multiplier), durationText(value.max)]
      : ["0 s", "", ""],
  parse(initial, multiplier, max) {
    if (!/^(\d+(\.\d{1,3})?)?$/.test(multiplier) || (multiplier && Number(multiplier) < 1)) {
      throw new Error(
        `"${multiplier}" is not a multiplier: give 1 to 1000 with at most three decimals, such as 1.5`,
      );
    }
    if (!initial && !multiplier && !max) return undefined;
    return { initial: parseDuration(initial), multiplier: Number(multiplier), max: parseDuration(max) };
  },
  hint: "A first delay of 0s means no backoff. The defaults for empty fields are 1s, 2 and 1h.",
};

/** `5/s`, `10/15min`. */
const rateInput = ({ messages, period }) =>
  `${messages}/${durationText(period)
    .replace(/^1 (\w+)$/, "$1")
    .replaceAll(" ", "")}`;

export const rateLimit = {
  labels: ["Rate", "Burst"],
  display(value) {
    if (!value) return "no limit";
    const period = durationText(value.period).replace(/^1 (\w+)$/, "$1");
    return `${count(value.messages)} per ${period}${value.burst > 1 ? `, burst ${count(value.burst)}` : ""}`;
  },
  toInput: (value) => (value ? [rateInput(value), value.burst > 1 ? String(value.burst) : ""] : ["", ""]),
  parse(rate, burst) {
    if (!rate) return undefined;
    const [, messages, period] = /^(\d+)\s*\/\s*(\S.*)$/.exec(rate) ?? [];
    if (!messages) throw new Error(`"${rate}" is not a rate: use a form like 5/s, 100/m or 10/15m`);
    return {
      messages,
      period: parseDuration(period.replace(/^(?=[a-oq-z])/i, "1")),
      burst: number.parse(burst),
    };
  },
  hint: "A rate such as 5/s, 100/m or 10/15m; empty: no limit. The burst is how many may go at once; empty: 1.",
};

const circuitBreaker = {
  labels: ["Failures in a row", "Longest time between probes", "Longest time open"],
  display: (value) =>
    value
      ? `after ${plural(value.failures, "failure")}, probes at most ${durationText(value.maxProbeInterval)} ` +
        `apart, for up to ${durationText(value.maxOpen)}`
      : "none",
  toInput: (value) =>
    value
      ? [String(value.failures), durationText(value.maxProbeInterval), durationText(value.maxOpen)]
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
  ["deadLetterQueue", queueName, "where dead letters go; without one, to this queue's name plus .dead"],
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

/** `changed` is called after each attempt to change a setting. */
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

function change(queue, field, kind, description, changed) {
  const { name } = queue;
  const shown = [kind.toInput(queue.settings[field])].flat();
  const input = (value, index) => {
    if (kind.choices) {
      const option = (choice) => html`<option ?selected=${choice === value}>${choice}</option>`;
      return html`<select name="value0">
        ${[...new Set([...kind.choices, value])].map(option)}
      </select>`;
    }
    // An input would drop the line breaks.
    if (value.includes("\n")) return html`<textarea name="value0" rows="3" .value=${value}></textarea>`;
    return html`<input
      name=${`value${index}`}
      value=${value}
      spellcheck="false"
      autocapitalize="off"
      autocomplete="off"
    />`;
  };
  const labels = kind.labels ?? [description];

  async function submit({ send, ask, valueOf, isChanged }) {
    if (!shown.some((_, index) => isChanged(`value${index}`)))
      return `${snakeCase(field)} of ${name} is unchanged.`;
    // Somebody else may have changed another part of the setting since the form opened.
    const before = (await reread(queue)).settings;
    const inputs = [kind.toInput(before[field])].flat().map((current, index) => {
      const typed = valueOf(`value${index}`);
      return isChanged(`value${index}`) ? (kind.keepsSpaces ? typed : typed.trim()) : current;
    });
    const request = { name, settings: { [field]: kind.parse(...inputs) }, updateMask: field };
    const dryRun = await call("AdminService/UpdateQueue", { ...request, validateOnly: true });
    const consequences = [
      ...deletions(dryRun.sideEffects),
      ...otherChanges(field, before, dryRun.queue.settings),
    ];
    if (dryRun.queue.settings.discardDeadLetters && !before.discardDeadLetters) {
      consequences.push("deletes each message that fails for good from now on");
    }
    if (consequences.length) {
      await ask(`This ${consequences.join(", and ")}.`, "Change anyway");
      await reread(queue);
    }
    const { settings } = (await send("AdminService/UpdateQueue", request)).queue;
    const others = otherChanges(field, before, settings).map((phrase) => ` This ${phrase}.`);
    return `${snakeCase(field)} of ${name} is now ${kind.display(settings[field])}.${others.join("")}`;
  }

  return openAction({
    title: `${snakeCase(field)} of ${name}`,
    verb: "Change",
    fields: html`
      ${kind.labels ? html`<p class="about">${description}</p>` : nothing}
      ${labels.map((label, index) => html`<label>${label} ${input(shown[index], index)}</label>`)}
      ${kind.hint ? html`<p class="hint">${kind.hint}</p>` : nothing}
    `,
    submit,
    changed,
  });
}

/** A phrase for each deletion in the server's `SideEffects`. */
function deletions({ messages, excessMessages, outcomes, moreMessages, moreOutcomes } = {}) {
  const deletes = (number, isPartial, noun) => {
    if (!number) return isPartial && `may delete ${noun}s`;
    return `deletes ${isPartial ? "at least " : ""}${plural(number, noun)}`;
  };
  return [
    deletes(messages, moreMessages, "message"),
    excessMessages &&
      `leaves ${plural(excessMessages, "message")} above the limit, so each publish drops the oldest`,
    deletes(outcomes, moreOutcomes, "outcome"),
  ].filter(Boolean);
}

/** A phrase for each setting but `changedField` that differs, such as one whose default follows the ordering. */
function otherChanges(changedField, before, after) {
  return SETTINGS.flatMap(([field, kind]) => {
    const [from, to] = [before, after].map((settings) => kind.display(settings[field]));
    return field === changedField || from === to
      ? []
      : [`also changes ${snakeCase(field)} from ${from} to ${to}`];
  });
}
