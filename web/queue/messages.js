// The messages tab of a queue: browse, filter and select messages, and retry, promote or delete them.
//
// Invariant: the list holds only messages that were read with the current filter, which bulk actions use.
// A tick stays until the user removes it, so a button for ticked messages never turns into one for all messages.

import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission } from "../api.js";
import { age, count, oneLine, since } from "../format.js";
import { parseAttributes } from "../notation.js";
import { afterRender, dropStaleClick, errorMessage, requestRender } from "../ui.js";
import { Actions, hasFilter } from "./actions.js";
import { correctionButton } from "./correction.js";
import { NO_FILTER, filterFields, isChange } from "./filter.js";
import {
  MessageDetails,
  attemptsOf,
  bodyStart,
  canRetry,
  isDeadLetter,
  jobName,
  lengthOf,
  reasonOf,
  stateName,
  stateOf,
} from "./message.js";

const PAGE_SIZE = 50;
/** The list is reloaded periodically only while its bodies are smaller than this in total. */
const AUTO_RELOAD_BYTES_MAX = 256 * 1024;
const STATES = ["READY", "SCHEDULED", "RETRYING", "LEASED", "BLOCKED", "DEAD"].map(
  (state) => `MESSAGE_STATE_${state}`,
);

export class Messages {
  readAt = 0;
  #queue;
  #state = "";
  /** One `name=value` for each field of the attribute filter. */
  #attributeTexts = [];
  #attributes = {};
  #isDeadLetterQueue;
  #jobFilter = NO_FILTER;
  #loadTime = 0;
  /** Why the attribute filter is invalid. Nothing is listed meanwhile. */
  #filterError = "";
  #list = [];
  #nextPageToken = "";
  #selected = new Set();
  #details = null;
  #error = "";
  #poller = null;
  #changed;
  #actions;

  /** `changed` is called after an action has changed messages. */
  constructor({ name: queue, isDeadLetterQueue }, changed) {
    this.#queue = queue;
    this.#isDeadLetterQueue = isDeadLetterQueue;
    this.#changed = () => (this.refresh(), changed());
    this.#actions = new Actions(queue, () => {
      this.#selected.clear();
      this.#changed();
    });
  }

  open() {
    const onError = (error) => ((this.#error = error.message), (this.readAt ||= Date.now()), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      // A filter that matches little scans the whole queue.
      () => (this.#autoReloads ? Math.max(3000, 20 * this.#loadTime) : 3_600_000),
      onError,
    );
  }

  close() {
    this.#poller?.stop();
    this.#poller = null;
  }

  refresh() {
    this.#poller?.refresh();
  }

  /** Shortcuts act on the selection, or else on the open message; never on all that match a filter. */
  keys() {
    const key = (description, run) => ({
      description,
      run: () => this.#keyboardSelection && run(this.#keyboardSelection),
    });
    if (!hasPermission("MANAGE", this.#queue)) return {};
    return {
      x: {
        description: "select the message",
        run: () => this.#details && this.#toggle(this.#details.sequence),
      },
      r: key(
        "retry dead letters",
        (selection) => this.hasDeadLetters && this.#actions.run("retry", selection),
      ),
      f: key("promote scheduled and retrying messages", (selection) =>
        this.#actions.run("promote", selection),
      ),
      Delete: key("delete messages", (selection) => this.#actions.run("delete", selection)),
    };
  }

  get #keyboardSelection() {
    if (this.#selected.size) return this.#selection;
    return this.#details ? { sequences: [this.#details.sequence] } : null;
  }

  get #autoReloads() {
    const bytes = this.#list.reduce((sum, { message }) => sum + lengthOf(message?.body), 0);
    return this.#list.length <= PAGE_SIZE && bytes < AUTO_RELOAD_BYTES_MAX;
  }

  get #filter() {
    const hasAttributes = Object.keys(this.#attributes).length > 0;
    return {
      ...this.#jobFilter,
      ...this.#stateFilter,
      ...(hasAttributes && { attributes: this.#attributes }),
    };
  }

  /** The list calls a dead letter dead, although it is ready for a consumer of the dead-letter queue. */
  get #stateFilter() {
    const state = this.#state;
    if (this.#isDeadLetterQueue && state === "MESSAGE_STATE_DEAD") return { deadLetter: true };
    if (this.#isDeadLetterQueue && state === "MESSAGE_STATE_READY") return { state, deadLetter: false };
    return state ? { state } : {};
  }

  /** What the buttons above the list act on. */
  get #selection() {
    return { filter: this.#filter, sequences: this.#selected.size ? [...this.#selected] : undefined };
  }

  /** Whether the list contains dead letters. */
  get hasDeadLetters() {
    return this.#list.some(canRetry);
  }

  /** The queues that the listed dead letters came from. */
  get sources() {
    return this.#list.filter(isDeadLetter).map(({ deadLetter }) => deadLetter.sourceQueue);
  }

  /** Without a selection or filter, deleting is left to the "Delete all messages" button. */
  get #canDelete() {
    return this.#selected.size > 0 || hasFilter(this.#filter);
  }

  async #read(signal) {
    if (this.#filterError) return;
    const from = performance.now();
    const page = await this.#page("", signal);
    [this.#list, this.#nextPageToken] = [page.messages, page.nextPageToken];
    this.#loadTime = performance.now() - from;
    this.readAt = Date.now();
    this.#error = "";
    const open = this.#list.find((message) => message.sequence === this.#details?.sequence);
    this.#details?.update(open);
    requestRender();
    await this.#details?.explain(signal);
  }

  /** Reads the next non-empty page, if there is one. With a filter, the server may return empty pages. */
  async #page(pageToken, signal) {
    const selector = this.#filter;
    let messages = [];
    do {
      const request = { queue: this.#queue, selector, pageToken, pageSize: PAGE_SIZE };
      const page = await call("AdminService/PeekMessages", request, signal);
      messages = page.messages ?? [];
      pageToken = page.nextPageToken ?? "";
    } while (pageToken && !messages.length);
    return { messages, nextPageToken: pageToken };
  }

  async #loadMore() {
    try {
      const [filter, pageToken] = [JSON.stringify(this.#filter), this.#nextPageToken];
      const page = await this.#page(pageToken);
      // The page no longer continues the list if either has changed meanwhile.
      if (filter !== JSON.stringify(this.#filter) || pageToken !== this.#nextPageToken) return;
      [this.#list, this.#nextPageToken] = [[...this.#list, ...page.messages], page.nextPageToken];
    } catch (error) {
      this.#error = error.message;
    }
    requestRender();
  }

  #showDetails(peeked) {
    if (this.#details?.sequence === peeked.sequence) return;
    this.#details = new MessageDetails(this.#queue, peeked);
    requestRender();
    this.#details.explain();
  }

  #closeDetails() {
    // The focus first, because a row opens its details when it gets the focus.
    document.querySelector("tr[aria-current] [data-open]")?.focus();
    this.#details = null;
    requestRender();
  }

  #toggle(sequence) {
    if (!this.#selected.delete(sequence)) this.#selected.add(sequence);
    requestRender();
  }

  get #areAllSelected() {
    return this.#list.every(({ sequence }) => this.#selected.has(sequence));
  }

  #toggleAll() {
    this.#selected = new Set(this.#areAllSelected ? [] : this.#list.map((message) => message.sequence));
    requestRender();
  }

  #filterByState(state) {
    this.#state = state;
    this.#restart();
  }

  #filterByAttribute(index, text) {
    if (text === (this.#attributeTexts[index] ?? "")) return;
    dropStaleClick();
    this.#attributeTexts[index] = text;
    while (this.#attributeTexts.at(-1) === "") this.#attributeTexts.pop();
    try {
      [this.#attributes, this.#filterError] = [parseAttributes(this.#attributeTexts.join("\n")), ""];
    } catch (error) {
      this.#filterError = error.message;
    }
    this.#restart();
  }

  #filterJobsBy(change) {
    if (!isChange(this.#jobFilter, change)) return;
    this.#jobFilter = { ...this.#jobFilter, ...change };
    this.#restart();
  }

  /** Drops what was read with the previous filter. */
  #restart() {
    [this.#list, this.#nextPageToken] = [[], ""];
    this.#details = null;
    this.readAt = 0;
    this.#error = "";
    this.#selected.clear();
    this.refresh();
    requestRender();
  }

  template(stats) {
    const option = (state) =>
      html`<option value=${state} ?selected=${state === this.#state}>${stateName(state)}</option>`;
    const deadLetter = this.#details?.deadLetter;
    const editButton = deadLetter ? correctionButton(deadLetter, this.#changed) : nothing;
    const details = this.#details?.template(
      hasPermission("MANAGE", this.#queue) && this.#actions,
      editButton,
      () => this.#closeDetails(),
    );
    return html`
      <div class="bar">
        <select
          aria-label="State"
          .value=${this.#state}
          @change=${(event) => this.#filterByState(event.target.value)}
        >
          <option value="">every state</option>
          ${STATES.map(option)}
        </select>
        ${filterFields(this.#jobFilter, (change) => this.#filterJobsBy(change))}
        ${[...this.#attributeTexts, ""].map((text, index) => this.#attributeField(text, index))}
        ${hasPermission("MANAGE", this.#queue) ? this.#buttons(stats) : nothing}
        <span class="gap"></span>
        <button type="button" @click=${() => this.refresh()}>
          Reload${this.#autoReloads || !this.readAt ? nothing : ` (${age(Date.now() - this.readAt)} old)`}
        </button>
      </div>
      ${errorMessage(this.#filterError || this.#error)}
      <div class="split">
        <div class="list">${this.#table()}</div>
        ${details ? html`<section class="details" aria-label="Message">${details}</section>` : nothing}
      </div>
    `;
  }

  /** Each field has one attribute, because a value may contain commas. */
  #attributeField(text, index) {
    return html`<input
      type="search"
      name="attributes"
      aria-label=${index ? "Another attribute" : "Filter by attributes"}
      placeholder=${index ? "And another attribute" : "Attribute: name=value"}
      spellcheck="false"
      autocapitalize="off"
      .value=${text}
      @change=${({ target }) => this.#filterByAttribute(index, target.value)}
    />`;
  }

  #buttons(stats) {
    if (!this.#list.length && !this.#selected.size) return nothing;
    const which = this.#selected.size
      ? `${count(this.#selected.size)} selected`
      : hasFilter(this.#filter)
        ? "all that match"
        : "all";
    const buttons = [
      this.hasDeadLetters && ["Retry", "retry"],
      stats.scheduled + stats.retrying > 0 && ["Promote", "promote"],
      this.#canDelete && ["Delete", "delete"],
    ].filter(Boolean);
    const listed = new Set(this.#list.map(({ sequence }) => sequence));
    const unlisted = [...this.#selected].filter((sequence) => !listed.has(sequence)).length;
    const clear = () => (this.#selected.clear(), requestRender());
    return html`
      ${buttons.map(([verb, action]) => this.#actions.button(`${verb} ${which}`, action, this.#selection))}
      ${this.#selected.size ? html`<button type="button" @click=${clear}>Clear the selection</button>` : nothing}
      ${unlisted ? html`<span class="warning">${count(unlisted)} no longer in this list</span>` : nothing}
    `;
  }

  #table() {
    if (this.#filterError) return nothing;
    if (!this.#list.length) {
      if (!this.readAt) return html`<p class="empty">Loading…</p>`;
      return this.#error
        ? nothing
        : html`<p class="empty">
            ${hasFilter(this.#filter) ? "No message matches." : "The queue is empty."}
          </p>`;
    }
    const mayChange = hasPermission("MANAGE", this.#queue);
    const withReasons = this.#list.some(reasonOf);
    const withJobs = this.#list.some(({ message }) => message?.kind || message?.id);
    const withKeys = this.#list.some(({ message }) => message?.fairnessKey);
    const more = html`<button type="button" class="more" @click=${() => this.#loadMore()}>
      More messages
    </button>`;
    return html`
      <table class="messages">
        <caption class="visually-hidden">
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
                      .checked=${this.#areAllSelected}
                      @change=${() => this.#toggleAll()}
                    />
                  </th>`
                : nothing
            }
            <th class="numeric" scope="col">number</th>
            ${withJobs ? html`<th scope="col">job</th>` : nothing}
            <th scope="col">state</th>
            <th class="numeric medium" scope="col">attempts</th>
            <th class="numeric medium" scope="col">age</th>
            ${withKeys ? html`<th class="medium" scope="col">fairness key</th>` : nothing}
            ${withReasons ? html`<th class="medium" scope="col">dead-letter reason</th>` : nothing}
            <th scope="col">body</th>
          </tr>
        </thead>
        <tbody>
          ${repeat(
            this.#list,
            (message) => message.sequence,
            (message) => this.#row(message, { mayChange, withJobs, withKeys, withReasons }),
          )}
        </tbody>
      </table>
      ${this.#nextPageToken ? more : nothing}
    `;
  }

  #row(peeked, { mayChange, withJobs, withKeys, withReasons }) {
    const { sequence, publishedAt, message } = peeked;
    return html`<tr
      data-row
      aria-current=${this.#details?.sequence === sequence ? "true" : nothing}
      @focusin=${() => this.#showDetails(peeked)}
      @click=${({ currentTarget: row }) => {
        this.#showDetails(peeked);
        // On a narrow screen, the details may cover the row.
        afterRender(() => row.scrollIntoView({ block: "nearest" }));
      }}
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
      <th class="numeric" scope="row"><button type="button" data-open>${sequence}</button></th>
      ${withJobs ? html`<td class="key id">${jobName(message)}</td>` : nothing}
      <td>${stateOf(peeked)}</td>
      <td class="numeric medium">${attemptsOf(peeked)}</td>
      <td class="numeric medium">${age(since(publishedAt))}</td>
      ${withKeys ? html`<td class="key medium"><bdi>${oneLine(message?.fairnessKey ?? "")}</bdi></td>` : nothing}
      ${withReasons ? html`<td class="text medium"><bdi>${reasonOf(peeked)}</bdi></td>` : nothing}
      <td class="text"><bdi>${bodyStart(peeked)}</bdi></td>
    </tr>`;
  }
}
