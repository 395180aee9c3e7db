// The messages tab of a queue: browse, filter and select messages, and retry, promote or delete them.
//
// Invariant: the list holds only messages that were read with the current filter, which bulk actions use.

import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission } from "../api.js";
import { age, count, oneLine, parseAttributes, since } from "../format.js";
import { afterRender, errorMessage, requestRender, showError } from "../ui.js";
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
  #text = "";
  #attributes = {};
  #jobFilter = NO_FILTER;
  #loadTime = 0;
  /** Whether the filter text is valid. If not, the bulk action buttons are hidden. */
  #isFilterValid = true;
  #list = [];
  #nextPageToken = "";
  #selected = new Set();
  #details = null;
  #error = "";
  #poller = null;
  #changed;
  #actions;

  /** `changed` is called after an action has changed messages. */
  constructor(queue, changed) {
    this.#queue = queue;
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
      r: key("retry dead letters", (selection) => this.hasDeadLetters && this.#actions.retry(selection)),
      f: key("promote scheduled and retrying messages", (selection) => this.#actions.promote(selection)),
      Delete: key("delete messages", (selection) => this.#actions.delete(selection)),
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
      ...(this.#state && { state: this.#state }),
      ...(hasAttributes && { attributes: this.#attributes }),
    };
  }

  /** What the buttons above the list act on. */
  get #selection() {
    return this.#selected.size ? { sequences: [...this.#selected] } : { filter: this.#filter };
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
    const from = performance.now();
    const page = await this.#page("", signal);
    [this.#list, this.#nextPageToken] = [page.messages, page.nextPageToken];
    this.#loadTime = performance.now() - from;
    const listed = new Set(this.#list.map((message) => message.sequence));
    this.#selected.forEach((sequence) => listed.has(sequence) || this.#selected.delete(sequence));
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
      showError("Loading more messages failed", error);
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

  #toggleAll() {
    const isAll = this.#selected.size === this.#list.length;
    this.#selected = new Set(isAll ? [] : this.#list.map((message) => message.sequence));
    requestRender();
  }

  #filterBy({ state = this.#state, text = this.#text }) {
    if (state === this.#state && text === this.#text) return undefined;
    [this.#state, this.#text] = [state, text];
    try {
      this.#attributes = parseAttributes(text);
      this.#isFilterValid = true;
    } catch (error) {
      this.#isFilterValid = false;
      this.#error = error.message;
      return requestRender();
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
    this.#list = [];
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
          @change=${(event) => this.#filterBy({ state: event.target.value })}
        >
          <option value="">every state</option>
          ${STATES.map(option)}
        </select>
        ${filterFields(this.#jobFilter, (change) => this.#filterJobsBy(change))}
        <input
          type="search"
          name="attributes"
          aria-label="Filter by attributes"
          placeholder="Attributes: name=value, …"
          spellcheck="false"
          .value=${this.#text}
          @change=${(event) => this.#filterBy({ text: event.target.value })}
        />
        ${hasPermission("MANAGE", this.#queue) && this.#isFilterValid ? this.#buttons(stats) : nothing}
        <span class="gap"></span>
        <button type="button" @click=${() => this.refresh()}>
          Reload${this.#autoReloads || !this.readAt ? nothing : ` (${age(Date.now() - this.readAt)} old)`}
        </button>
      </div>
      ${errorMessage(this.#error)}
      <div class="split">
        <div class="list">${this.#table()}</div>
        ${details ? html`<section class="details" aria-label="Message">${details}</section>` : nothing}
      </div>
    `;
  }

  #buttons(stats) {
    if (!this.#list.length) return nothing;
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
    return buttons.map(
      ([verb, action]) =>
        html`<button type="button" @click=${() => this.#actions[action](this.#selection)}>
          ${verb} ${which}
        </button>`,
    );
  }

  #table() {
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
                      .checked=${this.#selected.size === this.#list.length}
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
