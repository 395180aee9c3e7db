// Bulk actions on messages: retry, promote and delete.
//
// A selection is `{ sequences }` or `{ filter }`. An action on a filter, and every deletion, asks for
// confirmation first. Each action pages through the server's results until nothing is left.

import { call, session } from "../api.js";
import { count, plural } from "../format.js";
import { confirmAction, showError, showProgress, showSuccess } from "../ui.js";
import { conditionsOf, isFiltered } from "./filter.js";
import { PROMOTABLE_STATES, stateName } from "./message.js";

const ACTIONS = {
  retry: { method: "AdminService/RedriveMessages", progressLabel: "Retrying", doneLabel: "Retried" },
  promote: { method: "AdminService/PromoteMessages", progressLabel: "Promoting", doneLabel: "Promoted" },
  delete: { method: "AdminService/DeleteMessages", progressLabel: "Deleting", doneLabel: "Deleted" },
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

  async retry(selection) {
    const text = "They return to their source queues.";
    if (selection.filter && !(await confirmAction(`Retry ${describe(selection)}?`, text, "Retry"))) return;
    await this.#change("retry", selectorsOf(selection));
  }

  async promote(selection) {
    const question = `Promote ${describe(selection, "scheduled and retrying ")}?`;
    const text = "They become deliverable now.";
    if (selection.filter && !(await confirmAction(question, text, "Promote"))) return;
    const { filter } = selection;
    const byState = PROMOTABLE_STATES.map((state) => ({ ...filter, state }));
    await this.#change("promote", filter && !filter.state ? byState : selectorsOf(selection));
  }

  async delete(selection) {
    const text = `This can't be undone. Other messages of ${this.#queue} stay.`;
    if (!(await confirmAction(`Delete ${describe(selection)}?`, text, "Delete"))) return;
    await this.#change("delete", selectorsOf(selection));
  }

  async #change(action, selectors) {
    await applyAction(action, this.#queue, selectors);
    this.#changed();
  }
}

/** `3 messages`, `all ready messages with kind=order`. `anyState` describes a filter without a state. */
function describe({ sequences, filter }, anyState = "") {
  if (sequences) return plural(sequences.length, "message");
  const attributes = Object.entries(filter.attributes ?? {}).map(([name, value]) => `${name}=${value}`);
  const state = filter.state ? `${stateName(filter.state)} ` : anyState;
  const conditions = conditionsOf(filter);
  if (attributes.length) conditions.unshift(`with ${attributes.join(", ")}`);
  return `all ${state}messages ${conditions.join(", and ")}`.trim();
}

/** The number of sequences per request. */
const batchSize = () => Math.min(1000, Number(session.server.limits.batchItems));

export const hasFilter = (filter) =>
  Boolean(filter.state) || isFiltered(filter) || Object.keys(filter.attributes ?? {}).length > 0;

/** The `MessageSelector`s of a selection: several if it has more sequences than one request may. */
function selectorsOf({ sequences, filter }) {
  if (!sequences) return [filter];
  const selectors = [];
  for (let from = 0; from < sequences.length; from += batchSize()) {
    selectors.push({ sequences: sequences.slice(from, from + batchSize()) });
  }
  return selectors;
}

/** Applies one of `ACTIONS` to every page of each selector, and shows the progress and the result. */
export async function applyAction(action, queue, selectors) {
  const { method, progressLabel, doneLabel } = ACTIONS[action];
  const skipped = new Map();
  let [changed, missing] = [0, 0];
  try {
    for (const selector of selectors) {
      let pageToken = "";
      do {
        showProgress(`${progressLabel} messages: ${count(changed)} so far`);
        const page = await call(method, { queue, selector, pageToken });
        changed += Number(page.promoted ?? 0) + Number(page.moved ?? 0) + Number(page.deleted ?? 0);
        missing += page.missing?.length ?? 0;
        for (const entry of page.skipped ?? []) {
          skipped.set(entry.reason, (skipped.get(entry.reason) ?? 0) + Number(entry.count));
        }
        pageToken = page.nextPageToken ?? "";
      } while (pageToken);
    }
    let text = `${doneLabel} ${plural(changed, "message")}.`;
    if (missing) text += ` ${count(missing)} had left the queue.`;
    for (const [reason, number] of skipped) {
      text += ` Skipped ${count(number)}: ${skipReason(reason)}.`;
    }
    showSuccess(text);
  } catch (error) {
    showError(`${progressLabel} messages failed`, error);
  }
}
