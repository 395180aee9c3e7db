// The messages of a queue: look through them, and retry, delete or promote one, some, or all that match a filter.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { may } from "../caller.js";
import { draw } from "../draw.js";
import { age, count, since } from "../figures.js";
import { failed } from "../notice.js";
import { Rounds } from "../rounds.js";
import { call } from "../server.js";
import { parsed } from "./attributes.js";
import { lengthOf } from "./bytes.js";
import { Actions } from "./actions.js";
import { isLimited } from "./changes.js";
import { OpenMessage, bodyStart, isDeadLetter, reasonOf, stateName } from "./message.js";

const PAGE = 50;
/** The list is read again and again only if that is cheap. */
const CHEAP_BYTES = 256 * 1024;
const STATES = ["READY", "DELAYED", "LEASED", "BLOCKED", "DEAD"].map((state) => `MESSAGE_STATE_${state}`);

export class Messages {
  readAt = 0;
  #queue;
  #state = "";
  #text = "";
  #attributes = {};
  /** Whether the text could be read. If not, nothing may be changed by it. */
  #isFilter = true;
  #list = [];
  #next = "";
  #selected = new Set();
  #open = null;
  #error = "";
  #rounds = null;
  #actions;

  /** `changed` hears when messages were changed. */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#actions = new Actions(queue, () => {
      this.#selected.clear();
      this.again();
      changed();
    });
  }

  open() {
    const refused = (error) => ((this.#error = error.message), (this.readAt ||= Date.now()), draw());
    this.#rounds = new Rounds(
      (signal) => this.#read(signal),
      () => (this.#isCheap ? 3000 : 3_600_000),
      refused,
    );
  }

  close() {
    this.#rounds?.end();
    this.#rounds = null;
  }

  /** Reads the list anew. */
  again() {
    this.#rounds?.again();
  }

  /** A key changes what is selected, or else the open message. All that match takes a button, and a question. */
  keys() {
    const key = (does, act) => ({ does, act: () => this.#chosenByKey && act(this.#chosenByKey) });
    if (!may("MANAGE", this.#queue)) return {};
    return {
      x: { does: "select the message", act: () => this.#open && this.#toggle(this.#open.sequence) },
      r: key("retry dead letters", (chosen) => this.hasDeadLetters && this.#actions.retry(chosen)),
      f: key("promote delayed messages", (chosen) => this.#actions.promote(chosen)),
      Delete: key("delete messages", (chosen) => this.#actions.delete(chosen)),
    };
  }

  get #chosenByKey() {
    if (this.#selected.size) return this.#chosen;
    return this.#open ? { sequences: [this.#open.sequence] } : null;
  }

  get #isCheap() {
    const bytes = this.#list.reduce((sum, { message }) => sum + lengthOf(message?.body), 0);
    return this.#list.length <= PAGE && bytes < CHEAP_BYTES;
  }

  get #filter() {
    const hasAttributes = Object.keys(this.#attributes).length > 0;
    return { ...(this.#state && { state: this.#state }), ...(hasAttributes && { attributes: this.#attributes }) };
  }

  /** What the buttons above the list are about. */
  get #chosen() {
    return this.#selected.size ? { sequences: [...this.#selected] } : { filter: this.#filter };
  }

  /** Whether the queue takes what others gave up. */
  get hasDeadLetters() {
    return this.#list.some(isDeadLetter);
  }

  /** Without a choice, everything is removed by the button for that. */
  get #canDelete() {
    return this.#selected.size > 0 || isLimited(this.#filter);
  }

  async #read(signal) {
    this.#list = await this.#page("", signal);
    const there = new Set(this.#list.map((message) => message.sequence));
    this.#selected.forEach((sequence) => there.has(sequence) || this.#selected.delete(sequence));
    this.readAt = Date.now();
    this.#error = "";
    const open = this.#list.find((message) => message.sequence === this.#open?.sequence);
    this.#open?.found(open);
    draw();
    await this.#open?.explain(signal);
  }

  /** A page with at least one message, if there is one: a filter may leave pages empty. */
  async #page(pageToken, signal) {
    let messages = [];
    do {
      const request = { queue: this.#queue, ...this.#filter, pageToken, pageSize: PAGE };
      const page = await call("AdminService/PeekMessages", request, signal);
      messages = page.messages ?? [];
      pageToken = page.nextPageToken ?? "";
    } while (pageToken && !messages.length);
    this.#next = pageToken;
    return messages;
  }

  async #more() {
    try {
      this.#list = [...this.#list, ...(await this.#page(this.#next))];
    } catch (error) {
      failed("No more messages could be read", error);
    }
    draw();
  }

  #look(peeked) {
    if (this.#open?.sequence === peeked.sequence) return;
    this.#open = new OpenMessage(this.#queue, peeked);
    draw();
    this.#open.explain();
  }

  #toggle(sequence) {
    if (!this.#selected.delete(sequence)) this.#selected.add(sequence);
    draw();
  }

  #toggleAll() {
    const isAll = this.#selected.size === this.#list.length;
    this.#selected = new Set(isAll ? [] : this.#list.map((message) => message.sequence));
    draw();
  }

  #filterBy({ state = this.#state, text = this.#text }) {
    if (state === this.#state && text === this.#text) return undefined;
    [this.#state, this.#text] = [state, text];
    try {
      this.#attributes = parsed(text);
      this.#isFilter = true;
    } catch (error) {
      this.#isFilter = false;
      this.#error = error.message;
      return draw();
    }
    this.#error = "";
    this.#selected.clear();
    this.again();
    draw();
  }

  template(stats) {
    return html`
      <div class="bar">
        <select
          aria-label="State"
          .value=${this.#state}
          @change=${(event) => this.#filterBy({ state: event.target.value })}
        >
          <option value="">every state</option>
          ${STATES.map((state) => html`<option value=${state} ?selected=${state === this.#state}>${stateName(state)}</option>`)}
        </select>
        <input
          type="search"
          aria-label="Filter by attributes"
          placeholder="Filter: name=value, name=value"
          spellcheck="false"
          .value=${this.#text}
          @change=${(event) => this.#filterBy({ text: event.target.value })}
        />
        ${may("MANAGE", this.#queue) && this.#isFilter ? this.#buttons(stats) : nothing}
        <span class="gap"></span>
        <button type="button" @click=${() => this.again()}>
          Read again${this.#isCheap || !this.readAt ? nothing : ` (${age(Date.now() - this.readAt)} old)`}
        </button>
      </div>
      ${this.#error ? html`<p class="refusal" role="alert">${this.#error}</p>` : nothing}
      <div class="split">
        <div class="frame">${this.#table()}</div>
        ${this.#open ? html`<section class="details" aria-label="Message">${this.#open.template(may("MANAGE", this.#queue) && this.#actions)}</section>` : nothing}
      </div>
    `;
  }

  #buttons(stats) {
    const which = this.#selected.size
      ? `${count(this.#selected.size)} selected`
      : isLimited(this.#filter)
        ? "all that match"
        : "all";
    const buttons = [
      this.hasDeadLetters && ["Retry", "retry"],
      stats.delayed && ["Promote", "promote"],
      this.#canDelete && ["Delete", "delete"],
    ].filter(Boolean);
    return buttons.map(
      ([verb, action]) =>
        html`<button type="button" @click=${() => this.#actions[action](this.#chosen)}>${verb} ${which}</button>`,
    );
  }

  #table() {
    if (!this.#list.length) {
      if (!this.readAt) return html`<p class="empty">Reading…</p>`;
      return this.#error
        ? nothing
        : html`<p class="empty">${isLimited(this.#filter) ? "No message matches." : "The queue is empty."}</p>`;
    }
    const mayChange = may("MANAGE", this.#queue);
    const withReasons = this.#list.some(reasonOf);
    const head = ["state", "attempt", "age", ...(withReasons ? ["given up because"] : []), "body"];
    return html`
      <table class="messages">
        <caption class="unseen">
          Messages
        </caption>
        <thead>
          <tr>
            ${
              mayChange
                ? html`<th class="select" scope="col">
                    <input
                      type="checkbox"
                      aria-label="Select all"
                      .checked=${this.#selected.size === this.#list.length}
                      @change=${() => this.#toggleAll()}
                    />
                  </th>`
                : nothing
            }
            <th class="figure" scope="col">number</th>
            ${head.map((name) => html`<th scope="col" class=${name === "attempt" || name === "age" ? "figure" : ""}>${name}</th>`)}
          </tr>
        </thead>
        <tbody>
          ${repeat(
            this.#list,
            (message) => message.sequence,
            (message) => this.#row(message, mayChange, withReasons),
          )}
        </tbody>
      </table>
      ${this.#next ? html`<button type="button" class="more" @click=${() => this.#more()}>More messages</button>` : nothing}
    `;
  }

  #row(peeked, mayChange, withReasons) {
    const { sequence, state, attempt = 0, publishedAt } = peeked;
    return html`<tr
      data-row
      aria-current=${this.#open?.sequence === sequence ? "true" : nothing}
      @focusin=${() => this.#look(peeked)}
      @click=${() => this.#look(peeked)}
    >
      ${
        mayChange
          ? html`<td class="select">
              <input
                type="checkbox"
                aria-label=${`Select message ${sequence}`}
                .checked=${this.#selected.has(sequence)}
                @change=${() => this.#toggle(sequence)}
              />
            </td>`
          : nothing
      }
      <th class="figure" scope="row"><button type="button" data-open>${sequence}</button></th>
      <td>${stateName(state)}</td>
      <td class="figure">${attempt}</td>
      <td class="figure">${age(since(publishedAt))}</td>
      ${withReasons ? html`<td class="text"><bdi>${reasonOf(peeked)}</bdi></td>` : nothing}
      <td class="text"><bdi>${bodyStart(peeked)}</bdi></td>
    </tr>`;
  }
}
