// The jobs tab of a queue: finds a message by its ID, and lists the outcomes of those that finished last.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission } from "../api.js";
import { age, dateTime, oneLine, plural, since } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { withoutWrapping } from "../notation.js";
import { errorMessage, requestRender, table } from "../ui.js";
import { filterFields, isChange } from "./filter.js";
import { runTime, stateBadge } from "./job.js";
import { jobLink, reasonText } from "./message.js";

/** The number of outcomes shown at first, and added by the "more" button. */
const ROWS_STEP = 50;
const PAGE_SIZE_MAX = 1000;
/** The list shows this many characters of an error. The job's view has all of it. */
const ERROR_LENGTH_MAX = 120;

const FINAL_STATES = ["succeeded", "dead", "cancelled", "expired", "dropped", "replaced"];
/** `since` and `until` are the values of their inputs, in the browser's time zone. */
const NO_FILTER = { kind: "", search: "", state: "", since: "", until: "" };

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
    if (!hasPermission("READ", this.#queue)) return;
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
    const conditions = conditionsOf(this.#filter);
    let scanned = 0;
    let pageToken = "";
    // A page may be short without being the last.
    do {
      const pageSize = Math.min(PAGE_SIZE_MAX, this.#rowsMax - outcomes.length);
      const request = { queue: this.#queue, pageSize, pageToken, ...conditions };
      const page = await call("AdminService/ListOutcomes", request, signal);
      scanned += page.scanned ?? 0;
      outcomes.push(...(page.outcomes ?? []));
      pageToken = page.nextPageToken ?? "";
    } while (pageToken && outcomes.length < this.#rowsMax);
    this.#outcomes = outcomes;
    this.#scanned = scanned;
    this.#hasMore = pageToken !== "";
    this.#error = "";
    requestRender();
  }

  get #isFiltered() {
    return Object.values(this.#filter).some(Boolean);
  }

  #filterBy(change) {
    if (!isChange(this.#filter, change)) return;
    this.#filter = { ...this.#filter, ...change };
    this.#outcomes = null;
    this.#rowsMax = ROWS_STEP;
    this.refresh();
    requestRender();
  }

  /** An ID may really have spaces or quotes around it, so the text as typed comes first. */
  async #find(event) {
    event.preventDefault();
    const typed = new FormData(event.target).get("id");
    const bare = withoutWrapping(typed) || typed;
    const exists = (id) => call("QueueService/GetMessage", { queue: this.#queue, id }).catch(() => null);
    const id = bare === typed || (await exists(typed)) ? typed : bare;
    if (event.target.isConnected) navigate(routes.job(this.#queue, id));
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
      ${hasPermission("READ", this.#queue) ? this.#filterBar() : nothing} ${this.#list()}
    `;
  }

  #filterBar() {
    const isSearched = this.#outcomes && this.#isFiltered;
    const time = (name, label) =>
      html`<label class="hint"
        >${label}
        <input
          type="datetime-local"
          .value=${this.#filter[name]}
          @change=${({ target }) => this.#filterBy({ [name]: target.value })}
      /></label>`;
    return html`<div class="bar">
      ${filterFields(this.#filter, (change) => this.#filterBy(change), "Search IDs and errors")}
      <select aria-label="Outcome" @change=${({ target }) => this.#filterBy({ state: target.value })}>
        <option value="">every outcome</option>
        ${FINAL_STATES.map((state) => html`<option ?selected=${state === this.#filter.state}>${state}</option>`)}
      </select>
      ${time("since", "from")} ${time("until", "before")}
      <span class="hint">${isSearched ? `Searched ${plural(this.#scanned, "outcome")}` : nothing}</span>
    </div>`;
  }

  #list() {
    if (!hasPermission("READ", this.#queue)) {
      return html`<p class="empty">
        Only a token with the read or manage permission on a queue can see its jobs. With the publish
        permission, it can find those that it has published.
      </p>`;
    }
    if (this.#error) return errorMessage(this.#error);
    if (!this.#outcomes) return html`<p class="empty">Loading…</p>`;
    if (!this.#outcomes.length && !this.#isFiltered) {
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

/** The filter as fields of a ListOutcomesRequest. */
function conditionsOf({ kind, search, state, since, until }) {
  const time = (text) => (text ? new Date(text).toJSON() : undefined);
  return {
    kind,
    search,
    state: `JOB_STATE_${state.toUpperCase() || "UNSPECIFIED"}`,
    since: time(since),
    until: time(until),
  };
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
