// The form fields for the content of a message, which publishing, correcting and schedules share.
//
// Invariant: the bytes that the user did not edit stay as they are. A textarea turns every line ending into LF,
// so CRLF is restored on submit, and a body with mixed line endings is not offered for editing.

import { html } from "../vendor/lit-html/lit-html.js";
import { attributesText } from "../notation.js";

/** @param {string} text */
const lineEndingOf = (text) => (text.includes("\r\n") ? "\r\n" : "\n");

/**
 * Any control character but tabs and one kind of line ending means binary data, or mixed line endings.
 * @param {string | null} text Null for a body that is not UTF-8.
 * @returns {text is string}
 */
export const isEditable = (text) =>
  text !== null && !/[^\P{Cc}\t]/u.test(text.replaceAll(lineEndingOf(text), ""));

/**
 * @param {string} text
 * @param {number} rows
 */
export const bodyField = (text, rows) =>
  html`<label
    >Body
    <textarea
      name="body"
      rows=${rows}
      spellcheck="false"
      autocapitalize="off"
      autocorrect="off"
      .value=${text}
    ></textarea>
  </label>`;

/**
 * The body in base64.
 * @param {string} typed The value of the field.
 * @param {string} [shown] The text that the field began with.
 */
export function bodyOf(typed, shown = "") {
  const bytes = new TextEncoder().encode(typed.replaceAll("\n", lineEndingOf(shown)));
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** @param {import("../notation.js").Attributes} [attributes] */
export const attributesField = (attributes) =>
  html`<label
    >Attributes
    <textarea
      name="attributes"
      rows="2"
      spellcheck="false"
      autocapitalize="off"
      placeholder="name=value, one per line"
      .value=${attributesText(attributes)}
    ></textarea>
  </label>`;

export const kindField = (kind = "") =>
  html`<label
    >Kind <input name="kind" value=${kind} spellcheck="false" autocapitalize="off" placeholder="optional"
  /></label>`;
