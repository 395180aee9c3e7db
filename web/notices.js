// The notices that say how actions are going. They float above the page, so that no row moves under the pointer.
//
// Invariant: an error stays until the user closes it. No later notice takes its place.

import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html } from "./vendor/lit-html/lit-html.js";
import { session } from "./api.js";
import { requestRender } from "./ui.js";

/** How long a success is shown, in milliseconds. */
const SUCCESS_DURATION = 8000;

/** @type {Map<Notice, { state: "progress" | "success" | "error", text: string }>} */
const shown = new Map();

/** The notice of one action. It is not shown to a later login. */
export class Notice {
  #title;
  #login = session.signal;

  /** @param {string} title Names the action. */
  constructor(title) {
    this.#title = title.replace(/\?$/, "");
    for (const [notice, { state }] of shown) {
      if (state === "success") notice.close();
    }
  }

  /** @param {string} text */
  showProgress(text) {
    this.#show("progress", `${this.#title}: ${text}…`);
  }

  /** @param {string} text */
  showSuccess(text) {
    this.#show("success", text);
    setTimeout(() => this.close(), SUCCESS_DURATION);
  }

  /** @param {string} text */
  showError(text) {
    this.#show("error", `${this.#title}: ${text}`);
  }

  close() {
    shown.delete(this);
    requestRender();
  }

  /**
   * @param {"progress" | "success" | "error"} state
   * @param {string} text
   */
  #show(state, text) {
    if (!this.#login.aborted) shown.set(this, { state, text });
    requestRender();
  }
}

export const clearNotices = () => shown.clear();

export function notices() {
  const entries = [...shown];
  return html`
    <div role="status">
      ${entries.filter(([, { state }]) => state !== "error").map(([, { text }]) => html`<p class="notice">${text}</p>`)}
    </div>
    <div role="alert">
      ${repeat(
        entries.filter(([, { state }]) => state === "error"),
        (/** @type {[Notice]} */ [notice]) => notice,
        (/** @type {[Notice, { text: string }]} */ [notice, { text }]) =>
          html`<div class="notice failure">
            <p>${text}</p>
            <button type="button" @click=${() => notice.close()}>Close</button>
          </div>`,
      )}
    </div>
  `;
}
