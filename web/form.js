// A dialog with a form that makes one change on the server.
//
// Invariants: one request runs at a time, and its answer closes no dialog but its own. A lost answer is
// reported as unknown, because the server may have made the change.

import { html } from "./vendor/lit-html/lit-html.js";
import { ConnectionError } from "./api.js";
import { closeDialog, errorMessage, openDialog, requestRender, showError, showSuccess } from "./ui.js";

/**
 * @typedef {object} Form
 * @property {string} title
 * @property {unknown} fields The template of the form's content.
 * @property {string} verb The label of the submit button.
 * @property {(valueOf: (name: string) => string) => Promise<string>} submit Makes the change, and resolves to
 *   the notice. If `submit` throws, the dialog stays open and shows the error.
 * @property {() => void} changed Called after each `submit`, whatever the outcome.
 */

/** @param {Form} form */
export async function openForm({ title, fields, verb, submit, changed }) {
  let [isOpen, isBusy, error] = [true, false, ""];
  const close = () => isOpen && closeDialog();

  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (isBusy || !isOpen) return;
    [isBusy, error] = [true, ""];
    requestRender();
    try {
      showSuccess(await submit((name) => event.target[name].value));
      close();
    } catch (failure) {
      error = describe(/** @type {Error} */ (failure));
      if (!isOpen) showError(title, new Error(error));
    }
    isBusy = false;
    requestRender();
    changed();
  }

  addEventListener("hashchange", close);
  await openDialog(
    title,
    () => html`
      <form @submit=${onSubmit}>
        ${fields} ${errorMessage(error)}
        <footer>
          <button type="button" @click=${close}>${isBusy ? "Close" : "Cancel"}</button>
          <button type="submit" class="primary" aria-disabled=${isBusy}>${isBusy ? "Waiting…" : verb}</button>
        </footer>
      </form>
    `,
  );
  isOpen = false;
  removeEventListener("hashchange", close);
}

/** @param {Error} error */
const describe = (error) =>
  error instanceof ConnectionError
    ? `No answer: ${error.message}. The change may have been made; check before you try again.`
    : error.message;
