// What the server says about a delivery: a sentence, and what to do. Commands in backticks look like commands.

import { html, nothing } from "./vendor/lit-html/lit-html.js";

/** Dead letters wait for a person: that no consumer takes them is nothing to explain. */
const NO_CONSUMER = "BLOCKED_REASON_NO_CONSUMER";

export function explained(told, isDeadLetter = false) {
  if (!told?.explanation || (isDeadLetter && told.blockedReason === NO_CONSUMER)) return nothing;
  const parts = `${told.explanation} ${told.advice ?? ""}`.split("`");
  return html`<p class="explanation">${parts.map((part, at) => (at % 2 ? html`<code>${part}</code>` : part))}</p>`;
}
