// One message: why it is where it is, why it was given up, what it carries.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { draw } from "../draw.js";
import { explained } from "../explanation.js";
import { age, duration, milliseconds, moment, since, some } from "../figures.js";
import { place } from "../place.js";
import { call } from "../server.js";
import { Body } from "./body.js";
import { preview } from "./bytes.js";

const DEAD_LETTER = "bbq-dead-letter-";

/** `MESSAGE_STATE_READY` is `ready`. */
export const stateName = (state = "") => state.replace("MESSAGE_STATE_", "").toLowerCase();

/** Whether the message was given up in another queue and is here because of that. */
export const isDeadLetter = ({ message }) => `${DEAD_LETTER}queue` in (message?.attributes ?? {});

/** The server's reasons. A consumer may have given another one in its own words. */
const REASONS = {
  max_attempts: "no attempt succeeded",
  nack: "a consumer gave it up",
  time_to_live: "no consumer took it in time",
};

/** Why it was given up. */
export function reasonOf({ message }) {
  const reason = message?.attributes?.[`${DEAD_LETTER}reason`] ?? "";
  return REASONS[reason] ?? reason;
}

/** The beginning of the body, in one line. */
export const bodyStart = ({ message }) => preview(message?.body);

/** The message that the reader looks at. */
export class OpenMessage {
  #queue;
  #peeked;
  #body;
  #explanation = null;
  #isThere = true;

  constructor(queue, peeked) {
    this.#queue = queue;
    this.#peeked = peeked;
    this.#body = new Body(peeked.message?.body);
  }

  get sequence() {
    return this.#peeked.sequence;
  }

  /** What the list has of it now; nothing if it is no longer there. */
  found(peeked) {
    this.#isThere = Boolean(peeked);
    this.#peeked = peeked ?? this.#peeked;
  }

  /** Asks the server why it is not delivered. */
  async explain(signal) {
    const request = { queue: this.#queue, sequence: this.sequence };
    this.#explanation = await call("AdminService/ExplainDelivery", request, signal).catch(() => null);
    draw();
  }

  /** `actions` are there if the reader may change messages. */
  template(actions) {
    const { sequence, state } = this.#peeked;
    return html`
      <div class="heading">
        <h2>Message ${sequence}</h2>
        <span class="hint">${this.#isThere ? stateName(state) : "no longer in this list"}</span>
      </div>
      ${explained(this.#explanation, isDeadLetter(this.#peeked))}
      ${isDeadLetter(this.#peeked) ? givenUp(this.#peeked) : nothing}
      ${actions && this.#isThere ? this.#buttons(actions) : nothing} ${this.#body.template()} ${facts(this.#peeked)}
    `;
  }

  #buttons(actions) {
    const one = { sequences: [this.sequence] };
    const button = (name, action) => html`<button type="button" @click=${() => actions[action](one)}>${name}</button>`;
    return html`<div class="actions">
      ${isDeadLetter(this.#peeked) ? button("Retry", "retry") : nothing}
      ${this.#peeked.state === "MESSAGE_STATE_DELAYED" ? button("Promote", "promote") : nothing}
      ${button("Delete", "delete")}
    </div>`;
  }
}

function facts({ attempt = 0, publishedAt, message = {} }) {
  const own = Object.entries(message.attributes ?? {}).filter(([name]) => !name.startsWith(DEAD_LETTER));
  const fact = (name, value) =>
    value
      ? html`<dt>${name}</dt>
          <dd><bdi>${value}</bdi></dd>`
      : nothing;
  return html`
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
    <h3>Facts</h3>
    <dl>
      ${fact("published", `${moment(publishedAt)}, ${age(since(publishedAt))} ago`)}
      ${fact("attempts", String(attempt))} ${fact("ordering key", message.orderingKey)}
      ${fact("priority", message.priority && String(message.priority))}
      ${fact("delay", message.delay && duration(milliseconds(message.delay)))}
      ${fact("time to live", message.timeToLive && duration(milliseconds(message.timeToLive)))}
      ${fact("deduplication id", message.deduplicationId)}
    </dl>
  `;
}

function givenUp(peeked) {
  const told = (name) => peeked.message.attributes[DEAD_LETTER + name];
  const source = told("queue");
  return html`<p class="died">
    Given up in <a href=${place.queue(source)}>${source}</a> after ${some(told("attempts") ?? 0, "attempt")}:
    <bdi>${reasonOf(peeked) || "no reason given"}</bdi>
  </p>`;
}
