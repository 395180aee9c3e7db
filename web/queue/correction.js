// "Edit and retry": moves one dead letter back to its source queue with a corrected body.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { oneLine } from "../format.js";
import { skipReason } from "./actions.js";
import { bodyField, bodyOf, isEditable } from "./fields.js";

/**
 * @typedef {object} DeadLetter
 * @property {string} source The queue in which the message died.
 * @property {string} queue The queue that holds the message now.
 * @property {string} sequence The message's number in `queue`.
 * @property {string} [id]
 * @property {string | null} text The whole body; null if the body is cut, or is not UTF-8.
 */

/**
 * The button that opens the editor, if the body can be edited.
 * @param {DeadLetter} deadLetter
 * @param {() => void} changed Called after each attempt to retry.
 */
export function correctionButton(deadLetter, changed) {
  const { text } = deadLetter;
  if (!isEditable(text)) return nothing;
  return html`<button type="button" @click=${() => edit({ ...deadLetter, text }, changed)}>
    Edit and retry
  </button>`;
}

/**
 * @param {DeadLetter & { text: string }} deadLetter
 * @param {() => void} changed
 */
function edit({ source, queue, sequence, id, text }, changed) {
  const name = id ? `the job ${oneLine(id)}` : `message ${sequence} of ${queue}`;
  return openAction({
    title: `Edit and retry ${name}`,
    fields: html`
      ${bodyField(text, 12)}
      <p class="hint">
        The message returns to ${source} with this body, and keeps its ID and options. The old body is not
        kept.
      </p>
    `,
    verb: "Retry",
    changed,
    async submit({ send, valueOf }) {
      const body = bodyOf(valueOf("body"), text);
      const request = { queue, selector: { sequences: [sequence], id }, body };
      const { moved, skipped: [skip] = [] } = await send("AdminService/RedriveMessages", request);
      if (moved) return `Retried ${name} with the new body.`;
      const reason = skip ? skipReason(skip.reason) : `the dead letter has left ${queue}`;
      throw new Error(`Nothing was retried: ${reason}.`);
    },
  });
}
