// The dialog that publishes one test message.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { parseAttributes, parseDuration } from "../notation.js";
import { attributesField, bodyField, bodyOf, kindField } from "./fields.js";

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

/** The message that a form describes. Throws if its attributes are invalid. */
function messageOf(valueOf) {
  const message = { body: bodyOf(valueOf("body")), attributes: parseAttributes(valueOf("attributes")) };
  for (const key of ["kind", "id", "orderingKey", "fairnessKey"]) {
    if (valueOf(key)) message[key] = valueOf(key);
  }
  if (Number(valueOf("delay"))) message.delay = parseDuration(`${Number(valueOf("delay"))}s`);
  if (valueOf("deliverAt")) message.deliverAt = new Date(valueOf("deliverAt")).toISOString();
  if (valueOf("replace")) message.ifExists = "IF_EXISTS_REPLACE";
  return message;
}

export function publish({ name, settings }, changed) {
  const moreFields =
    { ORDERING_FIFO: nothing, ORDERING_BY_KEY: ORDERING_KEY_FIELD }[settings.ordering] ?? UNORDERED_FIELDS;
  return openAction({
    title: `Publish to ${name}`,
    verb: "Publish",
    fields: html`${bodyField("", 4)} ${attributesField()} ${kindField()} ${ID_FIELDS} ${moreFields}`,
    changed,
    async submit({ send, valueOf }) {
      const { results } = await send("QueueService/Publish", { queue: name, messages: [messageOf(valueOf)] });
      const [{ sequence, duplicate }] = results;
      // The dialog stays open, so that the user can choose another ID, or to replace.
      if (duplicate)
        throw new Error(`Nothing was published: the unfinished message ${sequence} has this ID.`);
      return `Published message ${sequence}.`;
    },
  });
}
