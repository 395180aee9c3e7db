// The buttons for messages. They ask before they change more than the reader chose one by one, or when something is lost.

import { ask } from "../dialog.js";
import { count, some } from "../figures.js";
import { busy, done, failed } from "../notice.js";
import { deleteMessages, promote, redrive } from "./changes.js";
import { stateName } from "./message.js";

const DELAYED = "MESSAGE_STATE_DELAYED";

export class Actions {
  #queue;
  #changed;

  /** `changed` hears when messages were changed. */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#changed = changed;
  }

  async retry(chosen) {
    const text = "They go back to the queues that gave them up.";
    if (chosen.filter && !(await ask(`Retry ${described(chosen)}?`, text, "Retry"))) return;
    await this.#change("Retrying", "Retried", redrive, chosen);
  }

  async promote(chosen) {
    const delayed = chosen.filter ? { filter: { ...chosen.filter, state: DELAYED } } : chosen;
    const text = "They no longer wait for their time.";
    if (chosen.filter && !(await ask(`Promote ${described(delayed)}?`, text, "Promote"))) return;
    await this.#change("Promoting", "Promoted", promote, delayed);
  }

  async delete(chosen) {
    const text = `This can't be undone. Other messages of ${this.#queue} stay.`;
    if (!(await ask(`Delete ${described(chosen)}?`, text, "Delete"))) return;
    await this.#change("Deleting", "Deleted", deleteMessages, chosen);
  }

  async #change(doing, did, act, chosen) {
    try {
      const number = await act(this.#queue, chosen, (number) => busy(`${doing} messages: ${count(number)} so far`));
      done(`${did} ${some(number, "message")}.`);
    } catch (error) {
      failed(`${doing} messages failed`, error);
    }
    this.#changed();
  }
}

/** `3 messages`, `all ready messages with kind=order`. */
function described({ sequences, filter }) {
  if (sequences) return some(sequences.length, "message");
  const attributes = Object.entries(filter.attributes ?? {}).map(([name, value]) => `${name}=${value}`);
  const state = filter.state ? `${stateName(filter.state)} ` : "";
  return `all ${state}messages${attributes.length ? ` with ${attributes.join(", ")}` : ""}`;
}
