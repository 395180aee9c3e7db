// Bulk actions on messages: retry, promote and delete.
//
// A selection is `{ sequences }` or `{ filter }`. An action on a filter, and every deletion, asks for
// confirmation first. Each action pages through the server's results until nothing is left.

import { call, session, stream } from "../api.js";
import { count, plural } from "../format.js";
import { confirmAction, showError, showProgress, showSuccess } from "../ui.js";
import { PROMOTABLE_STATES, stateName } from "./message.js";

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
    await this.#change("Retrying", "Retried", redrive, selection);
  }

  async promote(selection) {
    const question = `Promote ${describe(selection, "scheduled and retrying ")}?`;
    const text = "They become deliverable now.";
    if (selection.filter && !(await confirmAction(question, text, "Promote"))) return;
    await this.#change("Promoting", "Promoted", promote, selection);
  }

  async delete(selection) {
    const text = `This can't be undone. Other messages of ${this.#queue} stay.`;
    if (!(await confirmAction(`Delete ${describe(selection)}?`, text, "Delete"))) return;
    await this.#change("Deleting", "Deleted", deleteMessages, selection);
  }

  async #change(progressLabel, doneLabel, run, selection) {
    try {
      const number = await run(this.#queue, selection, (number) =>
        showProgress(`${progressLabel} messages: ${count(number)} so far`),
      );
      const unchanged = (selection.sequences?.length ?? 0) - number;
      let text = `${doneLabel} ${plural(number, "message")}.`;
      if (unchanged > 0) text += ` ${count(unchanged)} had left the queue or did not qualify.`;
      else if (!number) text += " None qualified.";
      showSuccess(text);
    } catch (error) {
      showError(`${progressLabel} messages failed`, error);
    }
    this.#changed();
  }
}

/** `3 messages`, `all ready messages with kind=order`. `anyState` describes a filter without a state. */
function describe({ sequences, filter }, anyState = "") {
  if (sequences) return plural(sequences.length, "message");
  const attributes = Object.entries(filter.attributes ?? {}).map(([name, value]) => `${name}=${value}`);
  const state = filter.state ? `${stateName(filter.state)} ` : anyState;
  return `all ${state}messages${attributes.length ? ` with ${attributes.join(", ")}` : ""}`;
}

/** The number of sequences per request. */
const batchSize = () => Math.min(1000, Number(session.server.limits.batchItems));

export const hasFilter = ({ state, attributes }) =>
  Boolean(state) || Object.keys(attributes ?? {}).length > 0;

/** Like `promote` and `redrive`, reports to `progress(count)` and resolves to the number of messages. */
const deleteMessages = (queue, selection, progress) =>
  applyToAll("AdminService/DeleteMessages", "deleted", queue, selection, progress);

async function promote(queue, { sequences, filter }, progress) {
  const run = (selection, progress) =>
    applyToAll("AdminService/PromoteMessages", "promoted", queue, selection, progress);
  if (sequences || filter.state) return run({ sequences, filter }, progress);
  let sum = 0;
  for (const state of PROMOTABLE_STATES) {
    sum += await run({ filter: { ...filter, state } }, (number) => progress(sum + number));
  }
  return sum;
}

/** Moves dead letters back to their source queues. */
async function redrive(queue, { sequences, filter }, progress) {
  if (sequences) return inBatches(sequences, (batch) => move({ queue, sequences: batch }, progress));
  if (!hasFilter(filter)) return move({ queue }, progress);
  // RedriveMessages has no filter, so look up the matching messages first.
  let [pageToken, sum] = ["", 0];
  do {
    const page = await call("AdminService/PeekMessages", {
      queue,
      ...filter,
      pageToken,
      pageSize: batchSize(),
    });
    const found = (page.messages ?? []).map((message) => message.sequence);
    if (found.length) sum += await move({ queue, sequences: found }, (moved) => progress(sum + moved));
    pageToken = page.nextPageToken ?? "";
  } while (pageToken);
  return sum;
}

async function applyToAll(method, countField, queue, { sequences, filter }, progress) {
  const change = async (request) => {
    const response = await call(method, { queue, ...request });
    return [Number(response[countField] ?? 0), response.nextPageToken ?? ""];
  };
  if (sequences) return inBatches(sequences, async (batch) => (await change({ sequences: batch }))[0]);
  let [pageToken, sum, number] = ["", 0, 0];
  do {
    [number, pageToken] = await change({ filter, pageToken });
    sum += number;
    progress(sum);
  } while (pageToken);
  return sum;
}

async function inBatches(sequences, run) {
  let sum = 0;
  for (let from = 0; from < sequences.length; from += batchSize()) {
    sum += await run(sequences.slice(from, from + batchSize()));
  }
  return sum;
}

async function move(request, progress) {
  let moved = 0;
  for await (const response of stream(
    "AdminService/RedriveMessages",
    request,
    new AbortController().signal,
  )) {
    moved = Number(response.moved ?? 0);
    progress(moved);
  }
  return moved;
}
