// The dialog that publishes one test message, and the fields of a message that schedules share with it.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call } from "../api.js";
import { parseAttributes } from "../format.js";
import { closeDialog, errorMessage, openDialog, requestRender, showSuccess } from "../ui.js";

export const MESSAGE_FIELDS = html`
  <label>Body <textarea name="body" rows="4" spellcheck="false"></textarea></label>
  <label
    >Attributes
    <textarea name="attributes" rows="2" spellcheck="false" placeholder="name=value, one per line"></textarea>
  </label>
  <label>Kind <input name="kind" spellcheck="false" autocapitalize="off" placeholder="optional" /></label>
`;

const ID_FIELDS = html`
  <label
    >ID
    <input name="id" spellcheck="false" autocapitalize="off" placeholder="optional, to find or cancel it" />
  </label>
  <label class="check">
    <input name="replace" type="checkbox" /> Replace an unfinished message with this ID
  </label>
`;

const ORDERING_KEY_FIELD = html`<label>Ordering key <input name="orderingKey" spellcheck="false" /></label>`;

const UNORDERED_FIELDS = html`
  <label>Fairness key <input name="fairnessKey" spellcheck="false" /></label>
  <div class="pair">
    <label>Delay in seconds <input name="delay" type="number" min="0" step="any" /></label>
    <label>Or deliver at (local time) <input name="deliverAt" type="datetime-local" /></label>
  </div>
`;

export const base64 = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** The message that a form describes. Throws if its attributes are invalid. */
export function messageOf(form) {
  const message = { body: base64(form.get("body")), attributes: parseAttributes(form.get("attributes")) };
  for (const key of ["kind", "id", "orderingKey", "fairnessKey"]) {
    if (form.get(key)) message[key] = form.get(key);
  }
  if (Number(form.get("delay"))) message.delay = `${form.get("delay")}s`;
  if (form.get("deliverAt")) message.deliverAt = new Date(form.get("deliverAt")).toISOString();
  if (form.get("replace")) message.ifExists = "IF_EXISTS_REPLACE";
  return message;
}

/** Resolves to true if the message was published. */
export function publish({ name, settings }) {
  let error = "";
  const moreFields =
    { ORDERING_FIFO: nothing, ORDERING_BY_KEY: ORDERING_KEY_FIELD }[settings.ordering] ?? UNORDERED_FIELDS;

  async function submit(event) {
    event.preventDefault();
    try {
      const messages = [messageOf(new FormData(event.target))];
      const { results } = await call("QueueService/Publish", { queue: name, messages });
      const [{ sequence, duplicate }] = results;
      // The dialog stays open, so that the user can choose another ID, or to replace.
      if (duplicate)
        throw new Error(`Nothing was published: the unfinished message ${sequence} has this ID.`);
      closeDialog(true);
      showSuccess(`Published message ${sequence}.`);
    } catch (failure) {
      error = failure.message;
      requestRender();
    }
  }

  const submitOnCtrlEnter = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.requestSubmit();
  };

  return openDialog(
    `Publish to ${name}`,
    () => html`
      <form @submit=${submit} @keydown=${submitOnCtrlEnter}>
        ${MESSAGE_FIELDS} ${ID_FIELDS} ${moreFields} ${errorMessage(error)}
        <footer>
          <button type="button" @click=${() => closeDialog()}>Cancel</button>
          <button type="submit" class="primary">Publish</button>
        </footer>
      </form>
    `,
  );
}
