// The filter by kind, key and text that the lists of messages, failures and outcomes share.
//
// A filter has these fields of a MessageSelector, or some of them. Typed text counts after a pause in the
// typing, because each change starts a scan on the server.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { oneLine } from "../format.js";
import { dropStaleClick } from "../ui.js";

/** In milliseconds. */
const TYPING_PAUSE = 400;

let typingTimer = 0;

export const NO_FILTER = { kind: "", search: "", fairnessKey: "", orderingKey: "" };

export const isFiltered = (filter) => Object.keys(NO_FILTER).some((name) => filter[name]);

/** The filter in words, as clauses that follow "messages". */
export const conditionsOf = ({ kind, search, fairnessKey, orderingKey }) =>
  [
    kind && `of the kind “${oneLine(kind)}”`,
    fairnessKey && `with the fairness key “${oneLine(fairnessKey)}”`,
    orderingKey && `with the ordering key “${oneLine(orderingKey)}”`,
    search && `whose error, body or key contains “${oneLine(search)}”`,
  ].filter(Boolean);

/** An input for each field of `filter`. `changed` receives the part of the filter that the user has committed. */
export function filterFields(filter, changed, searchLabel = "Search errors and bodies") {
  const commit = (name, text) => {
    clearTimeout(typingTimer);
    // Pressing a button takes the focus from the field, but that button belongs to the unfiltered list.
    if (text !== filter[name]) dropStaleClick();
    changed({ [name]: text });
  };
  const onInput = (name, text) => {
    clearTimeout(typingTimer);
    // Trimming a space would remove it from under the cursor.
    if (text === text.trim())
      typingTimer = setTimeout(() => changed({ [name]: text }), text ? TYPING_PAUSE : 0);
  };
  const field = (name, label) =>
    html`<input
      type="search"
      name=${name}
      aria-label=${label}
      placeholder=${label}
      enterkeyhint="search"
      spellcheck="false"
      autocapitalize="off"
      .value=${filter[name]}
      @change=${({ target }) => commit(name, target.value.trim())}
      @input=${({ target }) => onInput(name, target.value)}
    />`;
  const labels = {
    search: searchLabel,
    kind: "Exact kind",
    fairnessKey: "Fairness key",
    orderingKey: "Ordering key",
  };
  return Object.entries(labels).map(([name, label]) => (name in filter ? field(name, label) : nothing));
}

/** Whether `change` differs from `filter`. A field that was emptied reports that again when it loses the focus. */
export const isChange = (filter, change) =>
  Object.entries(change).some(([name, value]) => filter[name] !== value);
