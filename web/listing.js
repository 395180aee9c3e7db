// A list that the server pages: all of it is loaded and kept current, filtered here, and shown in part.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { Poller, call } from "./api.js";
import { count } from "./format.js";
import { errorMessage, requestRender } from "./ui.js";

const PAGE_SIZE = 1000;
/** The number of rows shown at first, and added by the "more" button. */
const ROWS_STEP = 100;

export async function loadPages(method, request, field, signal) {
  let [pageToken, items] = ["", []];
  do {
    const page = await call(method, { ...request, pageToken, pageSize: PAGE_SIZE }, signal);
    items = items.concat(page[field] ?? []);
    pageToken = page.nextPageToken ?? "";
  } while (pageToken);
  return items;
}

export class Listing {
  readAt = 0;
  items = [];
  #source;
  #text = "";
  #rowsMax = ROWS_STEP;
  #error = "";
  #poller = null;
  #loadTime = 0;

  /**
   * The RPC `method` with `request` returns the items in `field`. The filter searches `textOf(item)`, and
   * `compare` may change the server's order. A list that takes more than one RPC has `load(signal)` instead.
   * `interval` is the least time between two loads, in milliseconds.
   */
  constructor({
    method = "",
    request = {},
    field = "",
    load,
    textOf = () => "",
    compare = () => 0,
    interval = 2000,
  }) {
    load ??= (signal) => loadPages(method, request, field, signal);
    this.#source = { load, textOf, compare, interval };
  }

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      // A long list is reloaded less often.
      () => Math.max(this.#source.interval, 20 * this.#loadTime),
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

  /** Like `refresh`, for when the loaded items no longer apply. */
  restart() {
    [this.items, this.readAt, this.#error] = [[], 0, ""];
    this.refresh();
    requestRender();
  }

  async #read(signal) {
    const { load, compare } = this.#source;
    const from = performance.now();
    this.items = (await load(signal)).sort(compare);
    this.#loadTime = performance.now() - from;
    this.readAt = Date.now();
    this.#error = "";
    requestRender();
  }

  filter(text) {
    this.#text = text;
    this.#rowsMax = ROWS_STEP;
    requestRender();
  }

  /** Those of `items` that pass the filter. */
  matching(items) {
    const text = this.#text.trim().toLowerCase();
    return items.filter((item) => this.#source.textOf(item).toLowerCase().includes(text));
  }

  filterField(label) {
    return html`<input
      type="search"
      aria-label=${label}
      placeholder=${label}
      spellcheck="false"
      .value=${this.#text}
      @input=${(event) => this.filter(event.target.value)}
    />`;
  }

  /** `table(items)` renders the items that match. `empty` is the text for a list without any. */
  template(table, empty) {
    if (this.#error) return errorMessage(this.#error);
    if (!this.readAt) return html`<p class="empty">Loading…</p>`;
    if (!this.items.length) return html`<p class="empty">${empty}</p>`;
    const found = this.matching(this.items);
    if (!found.length) return html`<p class="empty">Nothing matches the filter.</p>`;
    const more = () => ((this.#rowsMax += ROWS_STEP), requestRender());
    return html`
      ${table(found.slice(0, this.#rowsMax))}
      ${
        found.length > this.#rowsMax
          ? html`<button type="button" class="more" @click=${more}>
              These are ${count(this.#rowsMax)} of ${count(found.length)}. Show more
            </button>`
          : nothing
      }
    `;
  }
}
