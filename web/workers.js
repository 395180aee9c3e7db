// The connected workers, idle ones too, and what each holds: the view of all, and the list that a queue's
// tab shares with it.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { managesAny } from "./api.js";
import { age, count, oneLine, plural, since, size } from "./format.js";
import { Listing } from "./listing.js";
import { routes } from "./navigation.js";
import { dimmed, scrollContainer, table } from "./ui.js";

const TRANSPORTS = { h3: "HTTP/3", h2: "HTTP/2", h2c: "HTTP/2 without TLS", h1: "HTTP/1.1", web: "JSON" };

export const workerName = (name) => (name ? html`<bdi>${oneLine(name)}</bdi>` : dimmed("no name"));

/** The workers of one queue, or of all. */
export class Workers extends Listing {
  #columns;

  constructor(queue = "") {
    super({
      method: "AdminService/ListConsumers",
      request: { queue },
      field: "consumers",
      textOf: ({ consumerName = "", queue, peer = "" }) => `${consumerName} ${queue} ${peer}`,
    });
    this.#columns = COLUMNS.filter(({ header }) => !queue || header !== "queue");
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
    if (managesAny()) this.#workers.open();
  }

  close() {
    this.#workers.close();
  }

  keys() {
    return { Escape: { description: "show all workers again", run: () => this.#workers.filter("") } };
  }

  template() {
    if (!managesAny()) {
      return html`<header class="bar"><h1>Workers</h1></header>
        <p class="empty">Only a token with the manage permission on a queue can see its workers.</p>`;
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
          These are the workers of the queues that you may manage. One that polls with Receive is listed only
          while its call waits.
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

function messages({ leased = 0, sequences = [] }) {
  if (!leased) return nothing;
  return sequences.join(", ") + (leased > sequences.length ? ", …" : "");
}

const COLUMNS = [
  { header: "worker", class: "wraps", cell: ({ consumerName }) => workerName(consumerName) },
  {
    header: "queue",
    class: "wraps",
    cell: ({ queue }) => html`<a data-open href=${routes.queue(queue, "consumers")}>${queue}</a>`,
  },
  { header: "holds", cell: holds },
  { header: "messages", class: "wraps", cell: messages },
  {
    header: "transport",
    cell: ({ transport, viaReceive }) =>
      html`${TRANSPORTS[transport] ?? transport} ${viaReceive ? dimmed("(polling)") : nothing}`,
  },
  { header: "address", class: "wraps", cell: ({ peer }) => peer ?? nothing },
  { header: "connected for", class: "numeric", cell: ({ connectedAt }) => age(since(connectedAt)) },
];
