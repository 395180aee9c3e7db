// The filter by kind and text that the lists of messages, failures and outcomes share.
//
// A filter is `{ kind, search }`, as in a MessageSelector. Typed text counts once it is committed, because
// each change starts a scan on the server.

import { html } from "../vendor/lit-html/lit-html.js";
import { oneLine } from "../format.js";

export const NO_FILTER = { kind: "", search: "" };

export const isFiltered = ({ kind, search }) => Boolean(kind || search);

/** The filter in words, as clauses that follow "messages". */
export const conditionsOf = ({ kind, search }) =>
  [
    kind && `of the kind “${oneLine(kind)}”`,
    search && `whose error, body or key contains “${oneLine(search)}”`,
  ].filter(Boolean);

/** The two input fields. `changed` receives the part of the filter that the user has committed. */
export function filterFields(filter, changed, searchLabel = "Search errors and bodies") {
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
      @change=${({ target }) => changed({ [name]: target.value.trim() })}
      @input=${({ target }) => target.value || changed({ [name]: "" })}
    />`;
  return html`${field("search", searchLabel)} ${field("kind", "Exact kind")}`;
}

/** Whether `change` differs from `filter`. A field that was emptied reports that again when it loses the focus. */
export const isChange = (filter, change) =>
  Object.entries(change).some(([name, value]) => filter[name] !== value);
