// The failures of all queues: one row for each queue and error, which leads to that queue's failures tab.
//
// ListFailures reads the messages of one queue, so the view scans rarely, and a bounded number of queues.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { getQueue, hasPermission, readsAny, session } from "./api.js";
import { age, count, since } from "./format.js";
import { Listing } from "./listing.js";
import { routes } from "./navigation.js";
import {
  RESCAN_INTERVAL,
  Scan,
  failedAt,
  sizeOf,
  summaryOf,
  tasksOf,
  unhandledText,
} from "./queue/failures.js";
import { NO_FILTER, filterFields, isChange } from "./queue/filter.js";
import { Catalog, deadLetterQueueOf, depthOf, isDeadLetterQueue } from "./queues/catalog.js";
import { dimmed, requestRender, scrollContainer, table } from "./ui.js";

const QUEUES_MAX = 100;

const ORDERS = {
  "Most first": (one, other) => sizeOf(other) - sizeOf(one),
  "Latest first": (one, other) => lastFailedAt(other) - lastFailedAt(one),
};

export class FailuresView {
  title = "Failures";
  /** The view shows the age of its scan itself. */
  readAt = 0;
  /** Whether the scan left out queues, messages or errors. */
  #isPartial = false;
  #filter = NO_FILTER;
  #order = "Most first";
  #groups = new Listing({
    load: (signal) => this.#scan(signal),
    interval: RESCAN_INTERVAL,
    compare: (one, other) => ORDERS[this.#order](one, other),
  });

  open() {
    if (readsAny()) this.#groups.open();
  }

  close() {
    this.#groups.close();
  }

  keys() {
    return { Escape: { description: "show all failures again", run: () => this.#filterBy(NO_FILTER) } };
  }

  #filterBy(change) {
    if (!isChange(this.#filter, change)) return;
    this.#filter = { ...this.#filter, ...change };
    this.#groups.restart();
  }

  #sortBy(order) {
    this.#order = order;
    this.#groups.items.sort(ORDERS[order]);
    requestRender();
  }

  async #scan(signal) {
    const names = await candidates(signal);
    const groups = [];
    let [isPartial, scanned] = [false, 0];
    for (const queue of names) {
      if (scanned === QUEUES_MAX) {
        isPartial = true;
        break;
      }
      try {
        if (!session.permissions.has(queue)) await getQueue(queue, signal);
        if (!hasPermission("READ", queue)) continue;
        scanned++;
        const scan = await new Scan(queue, this.#filter).advance(signal);
        groups.push(...scan.groups.map((group) => ({ ...group, queue, filter: scan.filter })));
        isPartial ||= scan.hasMore;
      } catch (error) {
        // The queue may have been deleted since it was listed.
        if (error.code !== "not_found") throw error;
      }
    }
    this.#isPartial = isPartial;
    return groups;
  }

  template() {
    if (!readsAny()) {
      return html`<header class="bar"><h1>Failures</h1></header>
        <p class="empty">
          Only a token with the read or manage permission on a queue can see its failures.
        </p>`;
    }
    const { readAt } = this.#groups;
    return html`
      <header class="bar">
        <h1>Failures</h1>
        ${filterFields(this.#filter, (change) => this.#filterBy(change))}
        <div class="choice" role="group" aria-label="Order">
          ${Object.keys(ORDERS).map(
            (order) =>
              html`<button
                type="button"
                aria-pressed=${order === this.#order}
                @click=${() => this.#sortBy(order)}
              >
                ${order}
              </button>`,
          )}
        </div>
        <span class="gap"></span>
        <span class="hint">${readAt ? `Scanned ${age(Date.now() - readAt)} ago` : nothing}</span>
        <button type="button" @click=${() => this.#groups.refresh()}>Reload</button>
      </header>
      ${scrollContainer(html`
        <div class="compact">
          ${this.#groups.template(
            (groups) => table("Failures", COLUMNS, groups, ({ queue, id }) => `${queue} ${id}`),
            "No waiting retries or dead letters were found.",
          )}
        </div>
        ${
          this.#isPartial
            ? html`<p class="hint">
                This is a part only: the scan covers ${count(QUEUES_MAX)} queues at most, and the first
                failures of each. A queue's own page scans further.
              </p>`
            : nothing
        }
      `)}
    `;
  }
}

/**
 * The names of the queues that may have failed messages, the likeliest first. Any queue with messages may,
 * because a retry whose backoff has ended counts as ready.
 */
async function candidates(signal) {
  const catalog = new Catalog();
  await catalog.list("", signal, () => {});
  const { queues } = catalog;
  const found = [];
  for (const queue of queues.values()) {
    if (!queue.settings) continue;
    const failed =
      queue.stats.retrying + queue.stats.deadLetterPending + depthOf(deadLetterQueueOf(queue, queues));
    // The messages of a dead-letter queue are found through their source.
    const mayHaveMore = depthOf(queue) > 0 && !isDeadLetterQueue(queue, queues);
    if (failed || mayHaveMore) found.push({ name: queue.name, failed });
  }
  return found.sort((one, other) => other.failed - one.failed).map(({ name }) => name);
}

const lastFailedAt = ({ examples: [latest = {}] }) => failedAt(latest);

const countOf = (number, tone) => (number ? html`<span class=${tone}>${count(number)}</span>` : dimmed("0"));

const COLUMNS = [
  {
    header: "error",
    class: "wraps",
    cell: (group) =>
      html`<a data-open href=${routes.failure(group.queue, group.id, group.filter)}
          ><bdi>${summaryOf(group)}</bdi></a
        >${group.unhandled ? html` <div class="warning">${unhandledText(group.unhandled)}</div>` : nothing}`,
  },
  { header: "task", class: "wraps own-line", cell: (group) => tasksOf(group, group.filter) },
  { header: "queue", class: "wraps own-line", cell: ({ queue }) => queue },
  { header: "retrying", class: "numeric", cell: ({ retrying }) => countOf(retrying, "warning") },
  { header: "dead", class: "numeric", cell: ({ dead }) => countOf(dead, "alarm") },
  {
    header: "last",
    class: "numeric",
    cell: ({ examples: [latest] }) =>
      latest?.failure?.failedAt ? `${age(since(latest.failure.failedAt))} ago` : nothing,
  },
];
