// The one way in which the page changes something on the server: at the press of a button, or from a dialog.
//
// Invariants:
// - An action runs once, shows that it is busy, and closes no dialog but its own.
// - A lost answer is reported as unknown, because the server may have made the change.
// - An action belongs to the login that started it. After a logout, it sends and shows nothing more.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { ConnectionError, change, session } from "./api.js";
import { Notice } from "./notices.js";
import { afterRender, endClicks, errorMessage, openDialog, requestRender } from "./ui.js";

/**
 * The means of a running action.
 * @typedef {object} Context
 * @property {(method: string, request: object) => Promise<any>} send Makes a call that changes something.
 * @property {(text: string) => void} report Shows the progress of a long action.
 */

/**
 * The fields of a submitted form.
 * @typedef {object} Values
 * @property {(name: string) => string} valueOf Empty for a field that is missing, or an unticked box.
 * @property {(name: string) => boolean} isChanged Whether the user has changed a field since the form opened.
 */

/** @typedef {Context & Values & { ask: (question: unknown, verb: string) => Promise<void> }} Submission */

/**
 * @typedef {object} Content
 * @property {unknown} [title] Replaces the title of the dialog.
 * @property {unknown} [fields] A template, or a function that returns a template for each render.
 * @property {(submission: Submission) => Promise<string>} [submit] Makes the change, and resolves to the
 *   notice. If `submit` throws, the dialog shows the error. `ask` confirms a consequence, or throws.
 */

/**
 * @typedef {object} Options
 * @property {string} title
 * @property {string} verb The label of the submit button.
 * @property {string} [decline] The label of the button that closes the dialog. Default: Cancel.
 * @property {"primary" | "danger"} [tone] The class of the submit button. Default: primary.
 * @property {(signal: AbortSignal) => Promise<Content>} [prepare] Loads the content, such as a count.
 * @property {(values: Values) => void} [edited] Called after each input.
 * @property {() => void} changed Called after each `submit`, whatever the outcome.
 * @property {() => void} [done] Called after a success, unless the user has left the dialog.
 */

/** A button stays busy for at least this many milliseconds, because a double tap may count as two clicks. */
const BUSY_MIN = 500;

/** @type {Set<string>} */
const busyKeys = new Set();

/**
 * An action without a dialog.
 * @typedef {object} Action
 * @property {string} key Names the object and the change. One action with a key runs at a time.
 * @property {string} title Names the action in the notice of its progress or its failure.
 * @property {(context: Context) => Promise<string>} run Makes the change, and resolves to the notice.
 * @property {() => void} changed Called afterwards, whatever the outcome.
 */

/** @param {Action} action */
export async function runAction({ key, title, run, changed }) {
  if (busyKeys.has(key)) return;
  busyKeys.add(key);
  const pause = new Promise((resolve) => setTimeout(resolve, BUSY_MIN));
  const notice = new Notice(title);
  notice.showProgress("waiting for the server");
  try {
    notice.showSuccess(await run(start((text) => notice.showProgress(text))));
  } catch (error) {
    notice.showError(messageOf(error));
  }
  changed();
  await pause;
  busyKeys.delete(key);
  requestRender();
}

/**
 * @param {string} label
 * @param {Action} action
 * @param {string} [name] The name for screen readers, if the label does not name the object.
 */
export const actionButton = (label, action, name) =>
  html`<button
    type="button"
    aria-label=${name ?? nothing}
    aria-disabled=${busyKeys.has(action.key)}
    @click=${() => runAction(action)}
  >
    ${label}
  </button>`;

/**
 * @param {Context["report"]} report
 * @returns {Context}
 */
function start(report) {
  endClicks();
  const { signal } = session;
  return { send: (method, request) => change(method, request, signal), report };
}

/** @param {unknown} error */
function messageOf(error) {
  const { message } = /** @type {Error} */ (error);
  return error instanceof ConnectionError ? `Nothing was changed: ${message}.` : message;
}

/**
 * Opens a dialog with a form or a question, whose submit button makes one change.
 * @param {Options & Content} options
 */
export const openAction = (options) => new ActionDialog(options).open();

class ActionDialog {
  #options;
  /** @type {Content | null} Null while `prepare` runs. */
  #content = null;
  #dialog = { isOpen: false, close() {}, signal: AbortSignal.abort() };
  /** @type {Notice | null} Set while `submit` runs. The notice is shown once the dialog has closed. */
  #notice = null;
  #progress = "";
  /** @type {{ text: unknown, verb: string, confirm: () => void } | null} */
  #question = null;
  #error = "";
  #initialValues = new FormData();

  /** @param {Options & Content} options */
  constructor(options) {
    this.#options = options;
  }

  async open() {
    const { title, prepare } = this.#options;
    this.#dialog = openDialog(
      () => this.#content?.title ?? title,
      () => this.#template(),
    );
    const { signal } = this.#dialog;
    signal.addEventListener("abort", () => this.#notice?.showProgress(this.#progress));
    try {
      this.#content = prepare ? await prepare(signal) : this.#options;
    } catch (error) {
      [this.#content, this.#error] = [{}, messageOf(error)];
    }
    afterRender(() => {
      if (this.#dialog.isOpen) this.#initialValues = new FormData(this.#form);
    });
  }

  get #form() {
    return /** @type {HTMLFormElement} */ (document.querySelector("dialog form"));
  }

  /** @returns {Values} */
  get #values() {
    const values = new FormData(this.#form);
    return {
      valueOf: (name) => /** @type {string | null} */ (values.get(name)) ?? "",
      isChanged: (name) => values.get(name) !== this.#initialValues.get(name),
    };
  }

  /** @param {SubmitEvent} event */
  async #submit(event) {
    event.preventDefault();
    const submit = this.#content?.submit;
    if (this.#notice || !this.#dialog.isOpen || !submit) return;
    const notice = (this.#notice = new Notice(this.#options.title));
    const report = (/** @type {string} */ text) => {
      this.#progress = text;
      if (!this.#dialog.isOpen) notice.showProgress(text);
      requestRender();
    };
    this.#error = "";
    report("waiting for the server");
    try {
      const text = await submit({ ...start(report), ...this.#values, ask: this.#ask.bind(this) });
      const wasOpen = this.#dialog.isOpen;
      this.#dialog.close();
      notice.showSuccess(text);
      if (wasOpen) this.#options.done?.();
    } catch (error) {
      if (this.#dialog.isOpen) this.#error = messageOf(error);
      else if (error instanceof Declined) notice.showSuccess(error.message);
      else notice.showError(messageOf(error));
    }
    this.#notice = null;
    requestRender();
    this.#options.changed();
  }

  /** @type {Submission["ask"]} */
  async #ask(text, verb) {
    const { promise, resolve, reject } = Promise.withResolvers();
    const decline = () => reject(new Declined(`${this.#options.title}: nothing was changed.`));
    if (this.#dialog.isOpen) this.#dialog.signal.addEventListener("abort", decline);
    else decline();
    const confirm = () => {
      endClicks();
      this.#question = null;
      resolve(undefined);
      requestRender();
    };
    this.#question = { text, verb, confirm };
    // A second Enter must not answer a question that the user has not read.
    afterRender(
      () => this.#dialog.isOpen && this.#form.querySelector("footer")?.querySelector("button")?.focus(),
    );
    await promise;
  }

  /** @param {KeyboardEvent} event */
  #onKeyDown({ key, ctrlKey, metaKey, target }) {
    if (key === "Enter" && (ctrlKey || metaKey) && target instanceof HTMLTextAreaElement)
      this.#form.requestSubmit();
  }

  #template() {
    const { fields } = this.#content ?? { fields: html`<p class="hint">Loading…</p>` };
    const isWaiting = this.#notice && !this.#question;
    return html`
      <form
        @submit=${this.#submit.bind(this)}
        @keydown=${this.#onKeyDown.bind(this)}
        @input=${() => this.#options.edited?.(this.#values)}
      >
        <fieldset ?disabled=${Boolean(this.#question)}>
          ${typeof fields === "function" ? fields() : fields}
        </fieldset>
        ${this.#question ? html`<p class="question" role="alert">${this.#question.text}</p>` : nothing}
        ${errorMessage(this.#error)}
        <footer>
          <span class="hint gap" aria-live="polite">${isWaiting ? `${this.#progress}…` : nothing}</span>
          ${this.#buttons()}
        </footer>
      </form>
    `;
  }

  #buttons() {
    const { verb, decline = "Cancel", tone = "primary" } = this.#options;
    const question = this.#question;
    const canSubmit = !this.#content || this.#content.submit;
    // Closing the dialog does not take back a request that has been sent.
    const canDecline = question || (canSubmit && !this.#notice);
    const isBusy = !this.#content || Boolean(this.#notice);
    const submit = html`<button type="submit" class=${tone} aria-disabled=${isBusy}>${verb}</button>`;
    return html`
      <button type="button" @click=${() => this.#dialog.close()}>${canDecline ? decline : "Close"}</button>
      ${question ? html`<button type="button" class="danger" @click=${question.confirm}>${question.verb}</button>` : nothing}
      ${canSubmit && !question ? submit : nothing}
    `;
  }
}

/** The user has closed the dialog without confirming its question. */
class Declined extends Error {}
