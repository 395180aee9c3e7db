// The details of one message: its state, dead-letter reason, body and metadata.
//
// Invariant: bodies and attributes are untrusted, and are only ever rendered as text.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call } from "../api.js";
import {
  age,
  dateTime,
  duration,
  enumName,
  milliseconds,
  oneLine,
  plural,
  shortId,
  since,
  size,
  until,
} from "../format.js";
import { routes } from "../navigation.js";
import { explanation, requestRender, workerName } from "../ui.js";

/** The states in which a message waits for a time. */
export const PROMOTABLE_STATES = ["MESSAGE_STATE_SCHEDULED", "MESSAGE_STATE_RETRYING"];

const DEAD_LETTER = "bbq-dead-letter-";

/** `MESSAGE_STATE_READY` is `ready`. */
export const stateName = (state) => enumName(state, "MESSAGE_STATE_").toLowerCase();

/** Whether the message was dead-lettered from another queue. */
export const isDeadLetter = ({ deadLetter }) => Boolean(deadLetter);

/** Whether the message is a dead letter, including one that is still pending in its own queue. */
export const canRetry = (peeked) => isDeadLetter(peeked) || peeked.state === "MESSAGE_STATE_DEAD";

/** A dead letter is "ready" only for a consumer of the dead-letter queue, which rarely has one. */
export const stateOf = (peeked) =>
  isDeadLetter(peeked) && peeked.state === "MESSAGE_STATE_READY" ? "dead letter" : stateName(peeked.state);

/** The attempts that the message has used: here, or else in the queue where it died. */
export const attemptsOf = ({ attempts, deadLetter }) => attempts || deadLetter?.attempts || 0;

/** Whether an ExplainDelivery response says only that there is no consumer, as is normal for dead letters. */
export const lacksConsumer = (response) => response?.blockedReason === "BLOCKED_REASON_NO_CONSUMER";

/** The server's dead-letter reasons. A consumer's own reason is shown as it is. */
const REASONS = {
  max_attempts: "no attempt succeeded",
  nack: "a consumer dead-lettered it",
  time_to_live: "its time to live expired",
};

export const reasonText = (reason) => (Object.hasOwn(REASONS, reason) ? REASONS[reason] : reason);

/** Why the message was dead-lettered, without the stack trace that may follow the first line. */
export const reasonOf = ({ deadLetter }) => oneLine(reasonText(deadLetter?.reason ?? "").split("\n")[0]);

/** The start of the body, on one line. */
export const bodyStart = ({ message }) => preview(message?.body);

/** How a list names a job: by its kind, then its ID. Either may be missing. */
export function jobName({ kind = "", id = "" } = {}) {
  if (!kind && !id) return nothing;
  const first = kind ? html`<bdi class="kind">${oneLine(kind)}</bdi> ` : nothing;
  return html`${first}<bdi title=${oneLine(id)}>${shortId(id)}</bdi>`;
}

/** The name of a job, as a link to its view if it has an ID. */
export const jobLink = (queue, job) =>
  job.id ? html`<a data-open href=${routes.job(queue, job.id)}>${jobName(job)}</a>` : jobName(job);

/** The message in the details pane. */
export class MessageDetails {
  #queue;
  #peeked;
  #body;
  #explanation = null;
  #isListed = true;

  constructor(queue, peeked) {
    this.#queue = queue;
    this.#peeked = peeked;
    this.#body = new Body(peeked.message?.body);
  }

  get sequence() {
    return this.#peeked.sequence;
  }

  /** Updates it from the reloaded list. `peeked` is undefined if the message is no longer listed. */
  update(peeked) {
    this.#isListed = Boolean(peeked);
    this.#peeked = peeked ?? this.#peeked;
  }

  /** Asks the server why it is not delivered. */
  async explain(signal) {
    const request = { queue: this.#queue, sequence: this.sequence };
    this.#explanation = await call("AdminService/ExplainDelivery", request, signal).catch(() => null);
    requestRender();
  }

  /** The message as `correctionButton` needs it; null unless it is a listed dead letter. */
  get deadLetter() {
    if (!this.#isListed || !canRetry(this.#peeked)) return null;
    const { sequence, message, state, deadLetter } = this.#peeked;
    const source = state === "MESSAGE_STATE_DEAD" ? this.#queue : deadLetter.sourceQueue;
    return { source, queue: this.#queue, sequence, id: message?.id, text: this.#body.text };
  }

  /** `actions` is false if the user may not change messages. `editButton` follows Retry. `close` closes the pane. */
  template(actions, editButton, close) {
    const { sequence, message, deadLetter } = this.#peeked;
    // The story of a dead letter is that of the queue where it died.
    const job = message?.id && routes.job(deadLetter?.sourceQueue ?? this.#queue, message.id);
    return html`
      <div class="heading">
        <h2>Message ${sequence}</h2>
        <span class="hint">${this.#isListed ? stateOf(this.#peeked) : "no longer in this list"}</span>
        <span class="gap"></span>
        <button type="button" @click=${close}>Close</button>
      </div>
      ${
        job
          ? html`<p class="job-link">
              Job <a href=${job}><bdi>${oneLine(message.id)}</bdi></a>
            </p>`
          : nothing
      }
      ${isDeadLetter(this.#peeked) && lacksConsumer(this.#explanation) ? nothing : explanation(this.#explanation)}
      ${isDeadLetter(this.#peeked) ? deadLetterInfo(this.#peeked) : nothing}
      ${actions && this.#isListed ? this.#buttons(actions, editButton) : nothing} ${this.#body.template()}
      ${metadata(this.#peeked)}
    `;
  }

  #buttons(actions, editButton) {
    const one = { sequences: [this.sequence] };
    const button = (label, action) => actions.button(label, action, one);
    return html`<div class="actions">
      ${canRetry(this.#peeked) ? button("Retry", "retry") : nothing} ${editButton}
      ${PROMOTABLE_STATES.includes(this.#peeked.state) ? button("Promote", "promote") : nothing}
      ${button("Delete", "delete")}
    </div>`;
  }
}

function failure({ error, consumerName, peer, failedAt, unhandled }) {
  const name = unhandled ? "Waits for another worker" : "Last failure";
  return html`<h3>
      ${name} <span class="hint">${workerName(consumerName || peer)}, ${age(since(failedAt))} ago</span>
    </h3>
    <pre class="trace" tabindex="0" aria-label=${name}>${error}</pre>`;
}

/** The errors before the last, oldest first. `headingLevel` is as for a `Body`. */
export function earlierErrorList({ earlierErrors = [] }, headingLevel = 3) {
  if (!earlierErrors.length) return nothing;
  return html`<h3 aria-level=${headingLevel}>Earlier errors</h3>
    <ol class="earlier-errors" aria-label="Earlier errors">
      ${earlierErrors.map(
        ({ error = "", failedAt }) =>
          html`<li>
            <time class="dimmed" datetime=${failedAt}>${dateTime(failedAt)}</time>
            <bdi>${oneLine(error) || "no reason given"}</bdi>
          </li>`,
      )}
    </ol>`;
}

function metadata(peeked) {
  const { publishedAt, readyAt, lastFailure, message = {} } = peeked;
  const own = Object.entries(message.attributes ?? {}).filter(([name]) => !name.startsWith(DEAD_LETTER));
  const field = (name, value) =>
    value
      ? html`<dt>${name}</dt>
          <dd><bdi>${value}</bdi></dd>`
      : nothing;
  return html`
    ${lastFailure ? failure(lastFailure) : nothing} ${earlierErrorList(peeked)}
    ${
      own.length
        ? html`<h3>Attributes</h3>
            <dl>
              ${own.sort().map(
                ([name, value]) =>
                  html`<dt><bdi>${name}</bdi></dt>
                    <dd><bdi>${value}</bdi></dd>`,
              )}
            </dl>`
        : nothing
    }
    <h3>Metadata</h3>
    <dl>
      ${field("kind", message.kind)}
      ${field("published", `${dateTime(publishedAt)}, ${age(since(publishedAt))} ago`)}
      ${field("ready", readyAt && until(readyAt) && `${dateTime(readyAt)}, in ${age(until(readyAt))}`)}
      ${field("attempts", String(attemptsOf(peeked)))} ${field("ordering key", message.orderingKey)}
      ${field("fairness key", message.fairnessKey)}
      ${field("priority", message.priority && String(message.priority))}
      ${field("delay", message.delay && duration(milliseconds(message.delay)))}
      ${field("deliver at", message.deliverAt && dateTime(message.deliverAt))}
      ${field("time to live", message.timeToLive && duration(milliseconds(message.timeToLive)))}
      ${field("deduplication id", message.deduplicationId)}
    </dl>
  `;
}

function deadLetterInfo(peeked) {
  const { sourceQueue, attempts = 0 } = peeked.deadLetter;
  return html`<p class="dead-letter">
    Dead-lettered in <a href=${routes.queue(sourceQueue, "failures")}>${sourceQueue}</a> after
    ${plural(attempts, "attempt")}:
    <bdi>${reasonOf(peeked) || "no reason given"}</bdi>
  </p>`;
}

/** A longer body is truncated until the user asks for all of it. */
const SHOWN_BYTES = 32 * 1024;

const FORMATS = { json: "JSON", text: "Text", hex: "Hex" };

/** A message body or a result, shown as JSON, text or hex. The initial format is the first that fits. */
export class Body {
  #name;
  #bytes;
  #text;
  #json;
  #format;
  #isExpanded = false;

  constructor(base64, name = "Body") {
    this.#name = name;
    this.#bytes = bytesOf(base64);
    this.#text = textOf(this.#bytes);
    this.#json = this.#text && /^\s*[{[]/.test(this.#text) ? prettyJson(this.#text) : null;
    this.#format = this.#json ? "json" : this.#text === null ? "hex" : "text";
  }

  /** Null unless the bytes are UTF-8. */
  get text() {
    return this.#text;
  }

  /** `headingLevel` is the level of the body's heading in the outline of the view. */
  template(headingLevel = 3) {
    const available = { json: this.#json !== null, text: this.#text !== null, hex: true };
    const length = this.#bytes.length;
    return html`
      <div class="heading">
        <h3 aria-level=${headingLevel}>${this.#name} <span class="hint">${size(length)}</span></h3>
        <div class="choice" role="group" aria-label=${`Show the ${this.#name.toLowerCase()} as`}>
          ${Object.entries(FORMATS).map(
            ([format, name]) =>
              html`<button
                type="button"
                aria-pressed=${format === this.#format}
                ?disabled=${!available[format]}
                @click=${() => this.#show(format)}
              >
                ${name}
              </button>`,
          )}
        </div>
      </div>
      ${
        length
          ? html`<pre class="body" tabindex="0" aria-label=${this.#name}>${this.#content()}</pre>`
          : html`<p class="hint">The body is empty.</p>`
      }
      ${
        length > SHOWN_BYTES && !this.#isExpanded
          ? html`<button type="button" @click=${() => ((this.#isExpanded = true), requestRender())}>
              These are the first ${size(SHOWN_BYTES)}. Show all
            </button>`
          : nothing
      }
    `;
  }

  #show(format) {
    this.#format = format;
    requestRender();
  }

  #content() {
    const end = this.#isExpanded ? undefined : SHOWN_BYTES;
    if (this.#format === "hex") return hexDump(this.#bytes.subarray(0, end));
    return (this.#format === "json" ? this.#json : this.#text).slice(0, end);
  }
}

const PREVIEW_BYTES = 150;
const HEX_ROW_BYTES = 16;

function bytesOf(base64 = "") {
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) bytes[index] = text.charCodeAt(index);
  return bytes;
}

/** The decoded length of base64, without decoding it. */
export const lengthOf = (base64 = "") =>
  (base64.length / 4) * 3 - (base64.endsWith("==") ? 2 : base64.endsWith("=") ? 1 : 0);

/** Decodes UTF-8; null if it is invalid. `isTruncated` allows a partial character at the end. */
function textOf(bytes, isTruncated = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isTruncated });
  } catch {
    return null;
  }
}

/** A body as text; null unless it is UTF-8. */
export const bodyText = (base64) => textOf(bytesOf(base64));

/** The first `bytesMax` bytes of a body, on one line. */
export function preview(base64 = "", bytesMax = PREVIEW_BYTES) {
  const start = bytesOf(base64.slice(0, (bytesMax / 3) * 4));
  const text = textOf(start, true);
  return text === null ? [...start.subarray(0, 24)].map(hexByte).join(" ") : oneLine(text);
}

/** Pretty-prints JSON; null if it is invalid. Works on tokens, so large numbers keep their precision. */
function prettyJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g);
  let [depth, result] = [0, ""];
  const line = () => `\n${"  ".repeat(depth)}`;
  tokens.forEach((token, index) => {
    const isEmpty = /[{[]/.test(tokens[index - 1]) && tokens[index - 1].length === 1;
    if (token === "}" || token === "]") {
      depth--;
      result += isEmpty ? token : line() + token;
    } else if (token === "{" || token === "[") {
      depth++;
      result += token + (/^[}\]]$/.test(tokens[index + 1]) ? "" : line());
    } else if (token === ",") {
      result += token + line();
    } else {
      result += token === ":" ? ": " : token;
    }
  });
  return result;
}

const hexByte = (byte) => byte.toString(16).padStart(2, "0");

/** A hex dump: offset, 16 bytes and their ASCII per row. */
function hexDump(bytes) {
  const rows = [];
  for (let from = 0; from < bytes.length; from += HEX_ROW_BYTES) {
    const row = [...bytes.subarray(from, from + HEX_ROW_BYTES)];
    const ascii = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    rows.push(
      `${from.toString(16).padStart(6, "0")}  ${row
        .map(hexByte)
        .join(" ")
        .padEnd(HEX_ROW_BYTES * 3 - 1)}  ${ascii}`,
    );
  }
  return rows.join("\n");
}
