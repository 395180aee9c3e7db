// The actions on messages: retry, promote and delete.
//
// A selection has a `filter`, the `sequences` of single messages, or both. An action on all that match a filter, and
// every deletion, asks first. Each action pages through the server's results until nothing is left.
//
// Invariant: a deletion spares the messages that have arrived since its question counted them, and asks again if
// more of the older messages match by the time of the answer.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { actionButton, openAction, runAction } from "../action.js";
import { call, getQueue, session } from "../api.js";
import { count, oneLine, plural } from "../format.js";
import { conditionsOf, isFiltered } from "./filter.js";
import { reread } from "./lifecycle.js";
import { PROMOTABLE_STATES, stateName } from "./message.js";

const ACTIONS = {
  retry: { method: "AdminService/RedriveMessages", verb: "Retry", done: "Retried" },
  promote: { method: "AdminService/PromoteMessages", verb: "Promote", done: "Promoted" },
  delete: { method: "AdminService/DeleteMessages", verb: "Delete", done: "Deleted" },
};

const SKIP_REASONS = {
  SKIP_REASON_LEASED: "taken by a consumer",
  SKIP_REASON_NOT_DELAYED: "neither scheduled nor retrying",
  SKIP_REASON_ID_CONFLICT: "a newer or unfinished message has the same id",
  SKIP_REASON_NO_SOURCE: "not a dead letter",
  SKIP_REASON_SOURCE_DELETED: "the source queue is gone",
  SKIP_REASON_DISK_DAMAGE: "destroyed by disk damage",
  SKIP_REASON_WOULD_EXPIRE: "it would expire before its delay ends",
  SKIP_REASON_QUEUE_DELAY: "the queue's delay ends in order, so promote the earlier messages too",
};

export const skipReason = (reason) => SKIP_REASONS[reason] ?? reason;

export class Actions {
  #queue;
  #changed;

  /** `changed` is called after each action. */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#changed = changed;
  }

  /** A button that runs `action` on `selection`. */
  button(label, action, selection) {
    if (action !== "delete" && selection.sequences)
      return actionButton(label, this.#direct(action, selection));
    return html`<button type="button" @click=${() => this.run(action, selection)}>${label}</button>`;
  }

  /** `action` is `retry`, `promote` or `delete`. */
  run(action, selection) {
    if (action === "delete") {
      return this.askToDelete(selection, {
        title: () => `Delete ${describe(selection)}?`,
        text: ({ total }) => `${plural(total, "message")} of ${this.#queue} will be deleted permanently.`,
      });
    }
    if (selection.sequences) return runAction(this.#direct(action, selection));
    const [anyState, text] =
      action === "retry"
        ? ["", "They return to their source queues."]
        : ["scheduled and retrying ", "They become deliverable now."];
    return this.ask(action, selection, `${ACTIONS[action].verb} ${describe(selection, anyState)}?`, text);
  }

  #direct(action, selection) {
    return {
      key: `${action} ${this.#queue} ${selection.sequences}`,
      title: `${ACTIONS[action].verb} ${describe(selection)} of ${this.#queue}`,
      run: (context) => this.#apply(action, startsOf(action, selection), context),
      changed: this.#changed,
    };
  }

  /** Asks whether to retry or promote. */
  ask(action, selection, title, text) {
    return openAction({
      title,
      fields: html`<p>${text}</p>`,
      verb: ACTIONS[action].verb,
      submit: (context) => this.#apply(action, startsOf(action, selection), context),
      changed: this.#changed,
    });
  }

  /** Counts the selection, and asks whether to delete it. `title` and `text` receive the counts; see `countAll`. */
  askToDelete(selection, { title, text }) {
    const prepare = async (signal) => {
      const queue = await getQueue(this.#queue, signal);
      const counts = await countAll(this.#queue, startsOf("delete", selection), signal);
      if (!counts.total) return { fields: html`<p>There is nothing to delete: ${goneText(selection)}.</p>` };
      const leased = Number(queue.stats.leased) ? await this.#countLeased(selection, signal) : 0;
      return {
        title: title(counts),
        fields: html`<p>
          ${text(counts)}
          ${leased ? html`<strong>Workers are running ${count(leased)} of them.</strong>` : nothing}
        </p>`,
        submit: async (context) => {
          const { total } = await countAll(this.#queue, counts.starts);
          if (total > counts.total) {
            await context.ask(`By now, ${plural(total, "message")} match.`, "Delete them all");
          }
          await reread(queue);
          return this.#apply("delete", counts.starts, context);
        },
      };
    };
    return openAction({ title: title(), verb: "Delete", tone: "danger", prepare, changed: this.#changed });
  }

  async #countLeased({ filter = {}, sequences }, signal) {
    if (filter.state || filter.failed) return 0;
    const leased = { sequences, filter: { ...filter, state: "MESSAGE_STATE_LEASED" } };
    return (await countAll(this.#queue, startsOf("delete", leased), signal)).total;
  }

  /** Applies one of `ACTIONS` to every page from each of `starts` on, and resolves to the notice. */
  async #apply(action, starts, { send, report }) {
    const { method, done } = ACTIONS[action];
    const skipped = new Map();
    let [changed, missing] = [0, 0];
    try {
      for (let { selector, pageToken } of starts) {
        do {
          if (changed) report(`${plural(changed, "message")} so far`);
          const page = await send(method, { queue: this.#queue, selector, pageToken });
          changed += Number(page.promoted ?? 0) + Number(page.moved ?? 0) + Number(page.deleted ?? 0);
          missing += page.missing?.length ?? 0;
          for (const entry of page.skipped ?? []) {
            skipped.set(entry.reason, (skipped.get(entry.reason) ?? 0) + Number(entry.count));
          }
          pageToken = page.nextPageToken ?? "";
        } while (pageToken);
      }
    } catch (error) {
      throw changed
        ? new Error(`${done} ${plural(changed, "message")}, and then stopped. ${error.message}`)
        : error;
    }
    const sentences = [`${done} ${plural(changed, "message")}.`];
    if (missing) sentences.push(`${count(missing)} had left the queue or the list.`);
    for (const [reason, number] of skipped)
      sentences.push(`Skipped ${count(number)}: ${skipReason(reason)}.`);
    if (sentences.length === 1 && !changed) sentences.push(await this.#whyNone(action, starts));
    return sentences.join(" ");
  }

  async #whyNone(action, starts) {
    if (action !== "retry") return "No message matches any more.";
    const counts = await countAll(this.#queue, starts).catch(() => null);
    if (!counts) return "None waits for a backoff, or is a dead letter that you may move.";
    const ready = counts.total - counts.dead;
    if (ready)
      return `${plural(ready, "failed message")} ${ready === 1 ? "is" : "are"} already due, and only ${ready === 1 ? "waits" : "wait"} for a worker.`;
    return counts.dead ? "This token may not manage the dead-letter queue." : "No message matches any more.";
  }
}

/** Resolves to the `total`, the `dead` letters in it, and the `starts` that cover no later message. */
async function countAll(queue, starts, signal) {
  const counts = { total: 0, dead: 0, starts: [] };
  for (const { selector, pageToken: start } of starts) {
    let pageToken = start;
    do {
      const page = await call("AdminService/CountMessages", { queue, selector, pageToken }, signal);
      if (pageToken === start) counts.starts.push({ selector, pageToken: page.startPageToken });
      counts.total += Number(page.count ?? 0);
      for (const number of Object.values(page.deadLettersBySource ?? {})) counts.dead += Number(number);
      pageToken = page.nextPageToken ?? "";
    } while (pageToken);
  }
  return counts;
}

function goneText({ sequences }) {
  if (!sequences) return "no message matches any more";
  return `the ${sequences.length === 1 ? "message has" : "messages have"} left the queue or the list`;
}

/** `3 messages`, `all ready messages with kind=order`. `anyState` describes a filter without a state. */
function describe({ sequences, filter }, anyState = "") {
  if (sequences) return plural(sequences.length, "message");
  const attributes = Object.entries(filter.attributes ?? {}).map(([name, value]) =>
    oneLine(`${name}=${value}`),
  );
  const state = filter.deadLetter ? "dead " : filter.state ? `${stateName(filter.state)} ` : anyState;
  const conditions = conditionsOf(filter);
  if (attributes.length) conditions.unshift(`with ${attributes.join(" and ")}`);
  return `all ${state}messages ${conditions.join(", and ")}`.trim();
}

/** The number of sequences per request. */
const batchSize = () => Math.min(1000, Number(session.server.limits.batchItems));

export const hasFilter = (filter) =>
  Boolean(filter.state || filter.deadLetter) ||
  isFiltered(filter) ||
  Object.keys(filter.attributes ?? {}).length > 0;

/** The first request of each scan that a selection takes: `{ selector, pageToken }`. */
function startsOf(action, { sequences, filter }) {
  let selectors = [filter];
  if (sequences) {
    selectors = [];
    // A ticked message that has left the filtered list, perhaps for a worker, is not deleted.
    const conditions = action === "delete" ? filter : {};
    for (let from = 0; from < sequences.length; from += batchSize()) {
      selectors.push({ ...conditions, sequences: sequences.slice(from, from + batchSize()) });
    }
  } else if (action === "promote" && !filter.state) {
    selectors = PROMOTABLE_STATES.map((state) => ({ ...filter, state }));
  }
  return selectors.map((selector) => ({ selector, pageToken: "" }));
}
