// The jobs tab of a queue: finds a message by its ID, and lists the outcomes of those that finished last.
//
// ListOutcomes has no selector, so the tab filters a bounded number of the latest outcomes itself.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission } from "../api.js";
import { age, dateTime, oneLine, plural, since } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { errorMessage, requestRender, table } from "../ui.js";
import { NO_FILTER, filterFields, isChange, isFiltered } from "./filter.js";
import { runTime, stateBadge } from "./job.js";
import { jobLink, reasonText } from "./message.js";

/** The number of outcomes shown at first, and added by the "more" button. */
const ROWS_STEP = 50;
/** With a filter, the tab reads up to this many outcomes for each row that it may show. */
const SCANNED_PER_ROW = 20;
const PAGE_SIZE_MAX = 1000;
/** The list shows this many characters of an error. The job's view has all of it. */
const ERROR_LENGTH_MAX = 120;

export class Jobs {
  #queue;
  /** Null until they are loaded. */
  #outcomes = null;
  #rowsMax = ROWS_STEP;
  #filter = NO_FILTER;
  #scanned = 0;
  #hasMore = false;
  #error = "";
  #poller = null;

  constructor(queue) {
    this.#queue = queue;
  }

  open() {
    if (!hasPermission("MANAGE", this.#queue)) return;
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      // A longer list is reloaded less often.
      () => (3000 * Math.max(this.#rowsMax, this.#scanned)) / ROWS_STEP,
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

  keys() {
    return {};
  }

  async #read(signal) {
    const outcomes = [];
    const scannedMax = this.#rowsMax * (isFiltered(this.#filter) ? SCANNED_PER_ROW : 1);
    let scanned = 0;
    let pageToken = "";
    // A page may be short without being the last.
    do {
      const pageSize = Math.min(PAGE_SIZE_MAX, scannedMax - scanned);
      const request = { queue: this.#queue, pageSize, pageToken };
      const page = await call("AdminService/ListOutcomes", request, signal);
      scanned += page.outcomes?.length ?? 0;
      outcomes.push(...(page.outcomes ?? []).filter((outcome) => matches(outcome, this.#filter)));
      pageToken = page.nextPageToken ?? "";
    } while (pageToken && scanned < scannedMax && outcomes.length < this.#rowsMax);
    this.#outcomes = outcomes.slice(0, this.#rowsMax);
    this.#scanned = scanned;
    this.#hasMore = pageToken !== "" || outcomes.length > this.#rowsMax;
    this.#error = "";
    requestRender();
  }

  #filterBy(change) {
    if (!isChange(this.#filter, change)) return;
    this.#filter = { ...this.#filter, ...change };
    this.#outcomes = null;
    this.#rowsMax = ROWS_STEP;
    this.refresh();
    requestRender();
  }

  #find(event) {
    event.preventDefault();
    navigate(routes.job(this.#queue, new FormData(event.target).get("id")));
  }

  template() {
    const label = "Find a job by its ID";
    return html`
      <form class="bar find" @submit=${(event) => this.#find(event)}>
        <input
          type="search"
          name="id"
          aria-label=${label}
          placeholder=${label}
          required
          spellcheck="false"
          autocapitalize="off"
        />
        <button type="submit">Find</button>
      </form>
      <h2 class="bar">Recent outcomes</h2>
      ${hasPermission("MANAGE", this.#queue) ? this.#filterBar() : nothing} ${this.#list()}
    `;
  }

  #filterBar() {
    const isSearched = this.#outcomes && isFiltered(this.#filter);
    return html`<div class="bar">
      ${filterFields(this.#filter, (change) => this.#filterBy(change), "Search IDs and errors")}
      <span class="hint"
        >${isSearched ? `Searched the latest ${plural(this.#scanned, "outcome")}` : nothing}</span
      >
    </div>`;
  }

  #list() {
    if (!hasPermission("MANAGE", this.#queue)) {
      return html`<p class="empty">
        Only a token with the manage permission on a queue can see its jobs. With the publish permission, it
        can find those that it has published.
      </p>`;
    }
    if (this.#error) return errorMessage(this.#error);
    if (!this.#outcomes) return html`<p class="empty">Loading…</p>`;
    if (!this.#scanned) {
      return html`<p class="empty">
        No job has finished recently. A job is a message that was published with an ID.
      </p>`;
    }
    const more = () => ((this.#rowsMax += ROWS_STEP), this.refresh());
    return html`
      <div class="compact">
        ${this.#outcomes.length ? table("Outcomes", columns(this.#queue), this.#outcomes, ({ sequence }) => sequence) : html`<p class="empty">No outcome matches.</p>`}
      </div>
      ${this.#hasMore ? html`<button type="button" class="more" @click=${more}>More outcomes</button>` : nothing}
    `;
  }
}

function matches({ kind, id = "", lastError = "" }, filter) {
  if (filter.kind && kind !== filter.kind) return false;
  return [id, lastError].some((text) => text.toLowerCase().includes(filter.search.toLowerCase()));
}

function errorStart({ lastError }) {
  if (!lastError) return nothing;
  const line = oneLine(reasonText(lastError).split("\n")[0]);
  return html`<bdi>${line.length > ERROR_LENGTH_MAX ? `${line.slice(0, ERROR_LENGTH_MAX)}…` : line}</bdi>`;
}

const columns = (queue) => [
  { header: "job", class: "wraps", cell: (status) => jobLink(queue, status) },
  { header: "outcome", class: "unlabelled", cell: stateBadge },
  {
    header: "finished",
    class: "numeric unlabelled",
    cell: ({ finishedAt: at }) =>
      at ? html`<time datetime=${at} title=${dateTime(at)}>${age(since(at))} ago</time>` : nothing,
  },
  { header: "ran for", class: "numeric", cell: (status) => runTime(status) || nothing },
  { header: "attempts", class: "numeric", cell: ({ attempts }) => attempts ?? nothing },
  { header: "last error", class: "wraps unlabelled own-line", cell: errorStart },
];
