// The queue list: the chart of all queues, and the live statistics of each, with filters and sorting.
//
// A queue such as `mails.dead` has no row of its own: its messages are the dead letters in the row of `mails`.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, managesAny, readsAny } from "../api.js";
import { Chart } from "../chart.js";
import { age, count, plural, rate, since } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { createQueue } from "../queue/lifecycle.js";
import {
  afterRender,
  dimmed,
  errorMessage,
  requestRender,
  scrollContainer,
  scrollPosition,
  scrollTo,
  sparkline,
  virtualRows,
  visibleRange,
} from "../ui.js";
import {
  Catalog,
  deadLetterQueueOf,
  depthOf,
  isDeadLetterQueue,
  isShared,
  namesakeSourceOf,
} from "./catalog.js";

const countColumn = (name) => ({
  value: (queue) => queue.stats[name] ?? 0,
  cell: (queue) => zero(queue.stats[name]),
});

/** Zeros are dimmed, because there are many. */
const zero = (number, format = count) => (number ? format(number) : dimmed("0"));

const rateColumn = (name) => ({
  value: (queue) => queue[name] ?? 0,
  cell: (queue) =>
    html`${sparkline(queue.samples[name])} ${queue[name] === undefined ? "" : zero(queue[name], rate)}`,
});

/** Messages are ready but no consumer is connected. That is normal for a dead-letter queue. */
const lacksConsumer = (queue, queues) =>
  queue.stats.ready > 0 && queue.stats.consumers === 0 && !isDeadLetterQueue(queue, queues);

/** Whether the queue, or any of its kinds or keys, is paused. */
const isPaused = (queue) => Boolean(queue.stats.isPaused || queue.stats.pausedGroups);

const isCircuitOpen = (queue) => Boolean(queue.stats.isCircuitOpen);

const link = ({ name, settings }) =>
  html`<a
    data-open
    href=${routes.queue(name)}
    title=${[name, settings?.description].filter(Boolean).join("\n")}
    >${name}</a
  >`;

function badges(queue, queues) {
  const failing = isFailing(queue, queues) ? html`<span class="badge failing">failing</span>` : nothing;
  return [
    isPaused(queue)
      ? html`<span class="badge">${queue.stats.isPaused ? "paused" : "partly paused"}</span>`
      : nothing,
    isCircuitOpen(queue) ? html`<span class="badge open">circuit open</span>` : failing,
  ];
}

/** A queue's dead letters: its part of its dead-letter queue, plus those waiting to be moved. */
function ownDeadLetters(queue, queues) {
  const target = deadLetterQueueOf(queue, queues);
  const moved =
    target && isShared(target, queues) ? (target.sources?.counts.get(queue.name) ?? 0) : depthOf(target);
  return (queue.stats.deadLetterPending ?? 0) + moved;
}

/** A shared dead-letter queue has a row of its own, which shows the sum of its sources' dead letters. */
const deadLetters = (queue, queues) =>
  ownDeadLetters(queue, queues) + (isShared(queue, queues) ? depthOf(queue) : 0);

const isFailing = (queue, queues) =>
  queue.stats.retrying > 0 || isCircuitOpen(queue) || ownDeadLetters(queue, queues) > 0;

/** The queue whose row stands for this one, if any. One with failures of its own keeps its row. */
function foldedInto(queue, queues) {
  const source = namesakeSourceOf(queue, queues);
  return source && !isShared(queue, queues) && !isFailing(queue, queues) ? source : null;
}

/**
 * The table's columns. `value` is the sort key, and `cell` renders a queue. A column that `needs` a medium or
 * wide screen is left out on a narrower one.
 */
const columns = (queues) => ({
  name: {
    header: "queue",
    isText: true,
    value: (queue) => queue.name,
    cell: (queue) => html`<div class="name">${[link(queue), ...badges(queue, queues)]}</div>`,
  },
  ready: { header: "ready", ...countColumn("ready") },
  leased: { header: "leased", needs: "medium", ...countColumn("leased") },
  scheduled: { header: "scheduled", needs: "wide", ...countColumn("scheduled") },
  retrying: { header: "retrying", needs: "medium", ...countColumn("retrying") },
  blocked: { header: "blocked", needs: "wide", ...countColumn("blocked") },
  dead: {
    header: html`dead <span class="medium">letters</span>`,
    value: (queue) => deadLetters(queue, queues),
    cell: (queue) => {
      const number = deadLetters(queue, queues);
      const target = deadLetterQueueOf(queue, queues);
      if (!number) return zero(0);
      if (!target) return count(number);
      const isPart = (foldedInto(target, queues) || isShared(target, queues)) && readsAny();
      const href = isPart ? routes.queue(queue.name, "failures") : routes.queue(target.name);
      return html`<a class="dead" href=${href} title=${`in ${target.name}`}>${count(number)}</a>`;
    },
  },
  oldest: {
    header: "oldest",
    needs: "medium",
    title: "The age of the oldest message that is ready, blocked or retrying",
    value: (queue) => (queue.oldest ? since(queue.oldest) : 0),
    cell: (queue) => (queue.oldest ? age(since(queue.oldest)) : nothing),
  },
  published: { header: "published/s", needs: "wide", ...rateColumn("published") },
  acked: { header: "acked/s", needs: "wide", ...rateColumn("acked") },
  consumers: {
    header: "workers",
    value: (queue) => queue.stats.consumers ?? 0,
    cell: (queue) =>
      lacksConsumer(queue, queues)
        ? html`<span class="alarm" title="Messages are ready, but no consumer is connected">0</span>`
        : zero(queue.stats.consumers),
  },
});

/** A rare filter is offered only while a queue matches it. `needs` is as for a column. */
const FILTERS = {
  all: { name: "All", has: () => true },
  failing: { name: "Failing", has: isFailing, isAlarm: true },
  noConsumer: { name: "No worker", has: lacksConsumer, isAlarm: true },
  circuitOpen: { name: "Circuit open", has: isCircuitOpen, isAlarm: true, isRare: true },
  dead: { name: "Dead letters", needs: "medium", has: (queue, queues) => deadLetters(queue, queues) > 0 },
  paused: { name: "Paused", has: isPaused, isRare: true },
};

/** With more queues than this, the list is sorted at most once per RESORT_INTERVAL milliseconds. */
const LARGE_LIST = 5000;
const RESORT_INTERVAL = 5000;

export class QueuesView {
  title = "Queues";
  #catalog = new Catalog();
  #chart = new Chart();
  #columns = columns(this.#catalog.queues);
  #text = "";
  #kind = "all";
  #sort = { column: "name", isDescending: false };
  #shown = [];
  #counts = {};
  #sortedAt = 0;
  #error = "";
  #pollers = [];
  #loadTime = 0;
  #scrollPosition = 0;
  /** The name of the queue that the user came back from. */
  #lastQueue = "";

  /** `before` is the previous view. */
  open(before) {
    this.#lastQueue = before?.name ?? "";
    afterRender(() => (scrollTo(this.#scrollPosition), requestRender()));
    const onError = (error) => ((this.#error = error.message), requestRender());
    const onUpdate = () => this.#onUpdate();
    this.#chart.open();
    this.#pollers = [
      new Poller(
        (signal) => this.#catalog.watch(this.#prefix, signal, onUpdate),
        () => 1000,
        onError,
      ),
      new Poller(
        (signal) => this.#list(signal, onUpdate),
        () => Math.max(10_000, 20 * this.#loadTime),
        onError,
      ),
      new Poller(
        (signal) => this.#catalog.countSources(signal, onUpdate),
        () => 1000,
        onError,
      ),
      new Poller(
        (signal) => this.#refresh(signal),
        () => 1000,
        onError,
      ),
    ];
  }

  close() {
    this.#scrollPosition = scrollPosition();
    this.#pollers.forEach((poller) => poller.stop());
    this.#chart.close();
  }

  /** The element to focus: the link of the queue that the user came back from. */
  focused() {
    return this.#lastQueue ? document.querySelector(`a[href="${routes.queue(this.#lastQueue)}"]`) : null;
  }

  get readAt() {
    return this.#catalog.readAt;
  }

  keys() {
    return {
      Escape: { description: "show all queues again", run: () => this.#setFilter({ text: "", kind: "all" }) },
    };
  }

  /** The server filters by prefix only. That is used when the live report cannot cover all queues. */
  get #prefix() {
    return this.#catalog.isTruncated ? this.#text.trim() : "";
  }

  async #list(signal, onUpdate) {
    const from = performance.now();
    await this.#catalog.list("", signal, onUpdate);
    this.#loadTime = performance.now() - from;
    this.#filterAndSort();
    requestRender();
  }

  async #refresh(signal) {
    const [from, to] = visibleRange(this.#shown.length);
    const names = this.#shown.slice(from, to).flatMap((queue) => {
      const target = deadLetterQueueOf(queue, this.#catalog.queues);
      return target && foldedInto(target, this.#catalog.queues) ? [queue.name, target.name] : [queue.name];
    });
    const next = async () => {
      for (let name = names.pop(); name; name = names.pop()) {
        await this.#catalog.refresh(name, signal).catch((error) => {
          if (error.code !== "not_found") throw error;
        });
      }
    };
    // Two requests at a time.
    await Promise.all([next(), next()]);
  }

  #onUpdate() {
    this.#error = "";
    const isDue = this.#catalog.queues.size < LARGE_LIST || Date.now() - this.#sortedAt > RESORT_INTERVAL;
    if (isDue) this.#filterAndSort();
    requestRender();
  }

  /** Changes the filter or the sort order. */
  #setFilter({ text = this.#text, kind = this.#kind, sort = this.#sort }) {
    const hadPrefix = this.#prefix;
    const hasChanged = text !== this.#text || kind !== this.#kind || sort !== this.#sort;
    [this.#text, this.#kind, this.#sort] = [text, kind, sort];
    this.#filterAndSort();
    if (hasChanged) scrollTo(0);
    if (hadPrefix !== this.#prefix) this.#pollers[0].refresh();
    requestRender();
  }

  #filterAndSort() {
    const { queues } = this.#catalog;
    const text = this.#text.trim().toLowerCase();
    const matches = (queue) => queue?.name.toLowerCase().includes(text);
    // A folded queue shows if the text finds it but not its source.
    const found = [...queues.values()].filter(
      (queue) => matches(queue) && !matches(foldedInto(queue, queues)),
    );
    const { value } = this.#columns[this.#sort.column];
    const sign = this.#sort.isDescending ? -1 : 1;
    const byName = (a, b) => (a.name < b.name ? -1 : 1);
    const keyed = found
      .filter((queue) => FILTERS[this.#kind].has(queue, queues))
      .map((queue) => [value(queue), queue]);
    keyed.sort(([a, one], [b, other]) => (a < b ? -sign : a > b ? sign : byName(one, other)));
    this.#shown = keyed.map(([, queue]) => queue);
    this.#counts = Object.fromEntries(
      Object.entries(FILTERS).map(([kind, { has }]) => [
        kind,
        found.filter((queue) => has(queue, queues)).length,
      ]),
    );
    this.#sortedAt = Date.now();
  }

  /** Whether queues beyond the live report are still loading. */
  get #isLoading() {
    return this.#catalog.isTruncated && !this.#catalog.isComplete;
  }

  #sortBy(column) {
    const isDescending =
      this.#sort.column === column ? !this.#sort.isDescending : !this.#columns[column].isText;
    this.#setFilter({ sort: { column, isDescending } });
  }

  #openFirst() {
    if (this.#shown[0]) navigate(routes.queue(this.#shown[0].name));
  }

  template() {
    const total = (kind) => {
      const number = this.#counts[kind] ?? 0;
      if (this.#catalog.isComplete) return count(number);
      return number ? `${count(number)}+` : "…";
    };
    const all = Object.entries(this.#columns);
    const filters = Object.entries(FILTERS).filter(
      ([kind, { isRare }]) => !isRare || this.#counts[kind] || kind === this.#kind,
    );
    return html`
      <header class="bar">
        <h1>Queues</h1>
        <input
          type="search"
          aria-label="Filter by name"
          placeholder="Filter by name"
          spellcheck="false"
          .value=${this.#text}
          @input=${(event) => this.#setFilter({ text: event.target.value })}
          @keydown=${(event) => event.key === "Enter" && this.#openFirst()}
        />
        <div class="choice" role="group" aria-label="Which queues">
          ${filters.map(
            ([kind, { name, isAlarm, needs = "" }]) =>
              html`<button
                type="button"
                aria-pressed=${kind === this.#kind}
                class=${isAlarm && this.#counts[kind] ? "alarm" : needs}
                @click=${() => this.#setFilter({ kind })}
              >
                ${name}
                <span>${total(kind)}</span>
              </button>`,
          )}
        </div>
        <span class="gap"></span>
        ${
          managesAny()
            ? html`<button type="button" @click=${() => createQueue(() => this.#pollers[1].refresh())}>
                Create a queue
              </button>`
            : nothing
        }
      </header>
      ${
        this.#isLoading
          ? html`<p class="hint">Loading all queues: ${count(this.#catalog.queues.size)} so far.</p>`
          : nothing
      }
      ${errorMessage(this.#error)}
      ${scrollContainer(html`
        ${this.#text || this.#kind !== "all" ? nothing : this.#chart.template()}
        <table class="queues" aria-rowcount=${this.#shown.length + 1}>
          <caption class="visually-hidden">
            ${plural(this.#shown.length, "queue")}
          </caption>
          <thead>
            <tr>
              ${all.map(([name, column]) => this.#header(name, column))}
            </tr>
          </thead>
          <tbody>
            ${virtualRows(
              this.#shown,
              all.length,
              (queue) => queue.name,
              (queue, number) =>
                html` <tr data-row aria-rowindex=${number}>
                  ${all.map(([, column]) =>
                    column.isText
                      ? html`<th scope="row">${column.cell(queue)}</th>`
                      : html`<td class=${column.needs ?? nothing}>${column.cell(queue)}</td>`,
                  )}
                </tr>`,
            )}
          </tbody>
        </table>
        ${this.#shown.length ? nothing : this.#emptyState()}
      `)}
    `;
  }

  #header(name, { header, title, isText, needs = "" }) {
    const isSorted = this.#sort.column === name;
    const order = this.#sort.isDescending ? "descending" : "ascending";
    return html`<th
      scope="col"
      class=${isText ? "" : `numeric ${needs}`}
      aria-sort=${isSorted ? order : "none"}
      title=${title ?? nothing}
    >
      <button type="button" @click=${() => this.#sortBy(name)}>${header}</button>
    </th>`;
  }

  #emptyState() {
    if (!this.#catalog.readAt || this.#isLoading) return html`<p class="empty">Loading…</p>`;
    if (this.#text || this.#kind !== "all")
      return html`<p class="empty">No queue matches. Escape shows all.</p>`;
    return html`<p class="empty">There are no queues that this token may see.</p>`;
  }
}
