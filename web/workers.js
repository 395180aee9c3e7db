// The connected workers, idle ones too, and what each holds: the view of all, and the list that a queue's
// tab shares with it.
//
// Only ListLeases names the jobs, and it covers one queue. A load makes a bounded number of these calls, for the
// first busy workers that pass the filter.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { call, readsAny } from "./api.js";
import { age, count, plural, since, size } from "./format.js";
import { Listing, loadPages } from "./listing.js";
import { routes } from "./navigation.js";
import { jobLink } from "./queue/message.js";
import { dimmed, scrollContainer, table, workerName } from "./ui.js";

/** The limits on ListLeases calls in one load: in total, and for one queue. */
const LEASE_CALLS_MAX = 20;
const LEASE_PAGES_MAX = 4;
const LEASE_PAGE_SIZE = 500;
/** A row shows this many jobs, those held longest. */
const JOBS_MAX = 3;

const TRANSPORTS = { h3: "HTTP/3", h2: "HTTP/2", h2c: "HTTP/2 without TLS", h1: "HTTP/1.1", web: "JSON" };

/** The workers of one queue, or of all. */
export class Workers extends Listing {
  #columns;

  constructor(queue = "") {
    super({
      load: (signal) => this.#load(queue, signal),
      textOf: ({ consumerName = "", queue, peer = "" }) => `${consumerName} ${queue} ${peer}`,
    });
    this.#columns = COLUMNS.filter(({ header }) => !queue || header !== "queue");
  }

  async #load(queue, signal) {
    const consumers = await loadPages("AdminService/ListConsumers", { queue }, "consumers", signal);
    const workers = consumers.map((consumer) => ({ ...consumer, leases: [] }));
    const busy = this.matching(workers).filter(({ leased }) => leased);
    assignLeases(workers, await loadLeases(new Set(busy.map(({ queue }) => queue)), signal));
    return workers;
  }

  filter(text) {
    super.filter(text);
    if (this.matching(this.items).some(({ leased, leases }) => leased && !leases.length)) this.refresh();
  }

  /** `3 workers, 1 idle` */
  get summary() {
    const idle = this.items.filter(({ leased }) => !leased).length;
    return this.items.length ? `${plural(this.items.length, "worker")}, ${count(idle)} idle` : "";
  }

  template() {
    return super.template((workers) => table("Workers", this.#columns, workers), "No worker is connected.");
  }
}

export class WorkersView {
  title = "Workers";
  #workers = new Workers();

  get readAt() {
    return this.#workers.readAt;
  }

  open() {
    if (readsAny()) this.#workers.open();
  }

  close() {
    this.#workers.close();
  }

  keys() {
    return { Escape: { description: "show all workers again", run: () => this.#workers.filter("") } };
  }

  template() {
    if (!readsAny()) {
      return html`<header class="bar"><h1>Workers</h1></header>
        <p class="empty">Only a token with the read or manage permission on a queue can see its workers.</p>`;
    }
    return html`
      <header class="bar">
        <h1>Workers</h1>
        ${this.#workers.filterField("Filter by name, queue or address")}
        <span class="hint">${this.#workers.summary}</span>
      </header>
      ${scrollContainer(html`
        ${this.#workers.template()}
        <p class="hint">
          These are the workers of the queues that you may read. One that polls with Receive is listed only
          while its call waits. Jobs are named for up to ${LEASE_CALLS_MAX} queues; filter to see those of
          others.
        </p>
      `)}
    `;
  }
}

function holds({ leased, maxInFlight = 0, leasedBytes = 0, throttled }) {
  if (!leased) return throttled ? "throttled" : dimmed("idle");
  const note = size(leasedBytes) + (throttled ? ", throttled" : "");
  return html`${count(leased)} of ${count(maxInFlight)} ${dimmed(`(${note})`)}`;
}

/** The first leases of the first queues, oldest first, each with its `queue`. */
async function loadLeases(queues, signal) {
  const leases = [];
  let calls = 0;
  for (const queue of queues) {
    let pageToken = "";
    for (let pages = 0; pages < LEASE_PAGES_MAX && calls < LEASE_CALLS_MAX; pages++) {
      calls++;
      const request = { queue, pageToken, pageSize: LEASE_PAGE_SIZE };
      const page = await call("AdminService/ListLeases", request, signal).catch((error) => {
        // The queue may have been deleted since its workers were listed.
        if (error.code !== "not_found") throw error;
        return {};
      });
      leases.push(...(page.leases ?? []).map((lease) => ({ ...lease, queue })));
      pageToken = page.nextPageToken;
      if (!pageToken) break;
    }
  }
  return leases.sort((one, other) => Date.parse(one.leasedAt) - Date.parse(other.leasedAt));
}

/**
 * Adds each lease to its worker. `sequences` has at most 10 entries and is soon outdated, so any other lease
 * goes by name and address, unless several workers share both.
 */
function assignLeases(workers, leases) {
  const keyOf = ({ queue, consumerName, viaReceive }, detail) =>
    JSON.stringify([queue, consumerName, viaReceive, detail]);
  const [bySequence, byAddress] = [new Map(), new Map()];
  for (const worker of workers) {
    for (const sequence of worker.sequences ?? []) bySequence.set(keyOf(worker, sequence), worker);
    const address = keyOf(worker, worker.peer);
    byAddress.set(address, byAddress.has(address) ? null : worker);
  }
  for (const lease of leases) {
    const holder = bySequence.get(keyOf(lease, lease.sequence)) ?? byAddress.get(keyOf(lease, lease.peer));
    holder?.leases.push(lease);
  }
}

/** A leased message by its kind and ID, or by its number if it has neither. */
export const leasedJob = (queue, lease) =>
  lease.kind || lease.id ? jobLink(queue, lease) : `message ${lease.sequence}`;

function jobs({ queue, leased, leases }) {
  if (!leased) return nothing;
  if (!leases.length) return dimmed(plural(leased, "message"));
  const line = (lease) =>
    html`<div>${leasedJob(queue, lease)} ${dimmed(`for ${age(since(lease.leasedAt))}`)}</div>`;
  const shown = leases.slice(0, JOBS_MAX);
  const rest = leased - shown.length;
  return html`${shown.map(line)} ${rest > 0 ? dimmed(`and ${count(rest)} more`) : nothing}`;
}

const COLUMNS = [
  { header: "worker", class: "wraps", cell: ({ consumerName }) => workerName(consumerName) },
  {
    header: "queue",
    class: "wraps",
    cell: ({ queue }) => html`<a data-open href=${routes.queue(queue, "consumers")}>${queue}</a>`,
  },
  { header: "holds", cell: holds },
  { header: "jobs", class: "wraps", cell: jobs },
  {
    header: "transport",
    cell: ({ transport, viaReceive }) =>
      html`${TRANSPORTS[transport] ?? transport} ${viaReceive ? dimmed("(polling)") : nothing}`,
  },
  { header: "address", class: "wraps", cell: ({ peer }) => peer ?? nothing },
  { header: "connected for", class: "numeric", cell: ({ connectedAt }) => age(since(connectedAt)) },
];
