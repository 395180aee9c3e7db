// The workers tab of a queue: who is connected, and who holds which lease, since when and until when.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission } from "../api.js";
import { age, count, plural, since, until } from "../format.js";
import { errorMessage, requestRender, table, workerName } from "../ui.js";
import { Workers, leasedJob } from "../workers.js";

const PAGE_SIZE = 200;

export class Consumers {
  #queue;
  #workers;
  /** Null until they are loaded. */
  #leases = null;
  #hasMore = false;
  #error = "";
  #poller = null;

  constructor(queue) {
    this.#queue = queue;
    this.#workers = new Workers(queue);
  }

  open() {
    if (!hasPermission("READ", this.#queue)) return;
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => 2000,
      onError,
    );
    this.#workers.open();
  }

  close() {
    this.#poller?.stop();
    this.#poller = null;
    this.#workers.close();
  }

  keys() {
    return {};
  }

  async #read(signal) {
    const response = await call(
      "AdminService/ListLeases",
      { queue: this.#queue, pageSize: PAGE_SIZE },
      signal,
    );
    this.#leases = response.leases ?? [];
    this.#hasMore = Boolean(response.nextPageToken);
    this.#error = "";
    requestRender();
  }

  template({ leased }) {
    if (!hasPermission("READ", this.#queue)) {
      return html`<p class="empty">
        Only a token with the read or manage permission on a queue can see its workers.
      </p>`;
    }
    const first = this.#hasMore ? `the first ${count(PAGE_SIZE)} of ${plural(leased, "message")}` : nothing;
    return html`
      <h2 class="bar">Connected <span class="hint">${this.#workers.summary}</span></h2>
      ${this.#workers.template()}
      <h2 class="bar">Leases <span class="hint">${first}</span></h2>
      ${this.#leasesTable()}
    `;
  }

  #leasesTable() {
    if (this.#error) return errorMessage(this.#error);
    if (!this.#leases) return html`<p class="empty">Loading…</p>`;
    if (!this.#leases.length) return html`<p class="empty">No message is leased.</p>`;
    return table("Leases", columns(this.#queue), this.#leases, (lease) => lease.sequence);
  }
}

const columns = (queue) => [
  { header: "job", class: "wraps", cell: (lease) => leasedJob(queue, lease) },
  { header: "worker", class: "wraps", cell: ({ consumerName }) => workerName(consumerName) },
  { header: "address", class: "wraps", cell: ({ peer }) => peer ?? nothing },
  { header: "attempt", class: "numeric", cell: ({ attempt }) => attempt },
  { header: "held for", class: "numeric", cell: ({ leasedAt }) => age(since(leasedAt)) },
  { header: "lease ends in", class: "numeric", cell: ({ expiresAt }) => age(until(expiresAt)) },
  {
    header: "requeued",
    cell: ({ viaReceive }) => (viaReceive ? "when the lease ends" : "when its connection ends"),
  },
];
