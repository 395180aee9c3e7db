// "Edit and retry": moves one dead letter back to its source queue with a corrected body.
//
// Invariant: the bytes that the user did not edit stay as they are. A textarea turns every line ending into LF,
// so CRLF is restored on submit, and a body with mixed line endings is not offered for editing.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call, hasPermission } from "../api.js";
import { openForm } from "../form.js";
import { oneLine } from "../format.js";
import { skipReason } from "./actions.js";
import { base64 } from "./publish.js";

/**
 * @typedef {object} DeadLetter
 * @property {string} source The queue in which the message died.
 * @property {string} queue The queue that holds the message now.
 * @property {string} sequence The message's number in `queue`.
 * @property {string} [id]
 * @property {string | null} text The whole body; null if the body is cut, or is not UTF-8.
 */

/**
 * The button that opens the editor, if the body can be edited and the user may retry the dead letter.
 * @param {DeadLetter} deadLetter
 * @param {() => void} changed Called after each attempt to retry.
 */
export function correctionButton(deadLetter, changed) {
  const { source, text } = deadLetter;
  if (text === null || !isEditable(text) || !hasPermission("MANAGE", source)) return nothing;
  return html`<button type="button" @click=${() => edit({ ...deadLetter, text }, changed)}>
    Edit and retry
  </button>`;
}

/** @param {string} text */
const lineEndingOf = (text) => (text.includes("\r\n") ? "\r\n" : "\n");

/**
 * Any control character but tabs and one kind of line ending means binary data, or mixed line endings.
 * @param {string} text
 */
const isEditable = (text) => !/[^\P{Cc}\t]/u.test(text.replaceAll(lineEndingOf(text), ""));

/**
 * @param {DeadLetter & { text: string }} deadLetter
 * @param {() => void} changed
 */
function edit({ source, queue, sequence, id, text }, changed) {
  const name = id ? `the job ${oneLine(id)}` : `message ${sequence} of ${queue}`;
  return openForm({
    title: `Edit and retry ${name}`,
    fields: html`
      <label
        >Body
        <textarea
          name="body"
          rows="12"
          spellcheck="false"
          autocapitalize="off"
          autocorrect="off"
          .value=${text}
        ></textarea>
      </label>
      <p class="hint">
        The message returns to ${source} with this body, and keeps its ID and options. The old body is not
        kept.
      </p>
    `,
    verb: "Retry",
    changed,
    async submit(valueOf) {
      const body = base64(valueOf("body").replaceAll("\n", lineEndingOf(text)));
      const request = { queue, selector: { sequences: [sequence], id }, body };
      const { moved, skipped: [skip] = [] } = await call("AdminService/RedriveMessages", request);
      if (moved) return `Retried ${name} with the new body.`;
      const reason = skip ? skipReason(skip.reason) : `the dead letter has left ${queue}`;
      throw new Error(`Nothing was retried: ${reason}.`);
    },
  });
}
