// The consumers tab of a queue: which consumer holds which lease, since when and until when.

import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call } from "../api.js";
import { age, count, plural, since, until } from "../format.js";
import { dimmed, errorMessage, requestRender } from "../ui.js";

const PAGE_SIZE = 200;

export class Consumers {
  readAt = 0;
  #queue;
  #leases = [];
  #hasMore = false;
  #error = "";
  #poller = null;

  constructor(queue) {
    this.#queue = queue;
  }

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => 2000,
      onError,
    );
  }

  close() {
    this.#poller?.stop();
    this.#poller = null;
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
    this.readAt = Date.now();
    this.#error = "";
    requestRender();
  }

  template({ consumers, leased }) {
    if (this.#error) return errorMessage(this.#error);
    if (!this.readAt) return html`<p class="empty">Loading…</p>`;
    const connected = `${plural(consumers, "consumer")} connected`;
    if (!this.#leases.length) return html`<p class="empty">${connected}. No message is leased.</p>`;
    return html`
      <p class="hint">
        ${connected}, ${plural(leased, "message")}
        leased${this.#hasMore ? `; these are the first ${count(PAGE_SIZE)}` : ""}.
      </p>
      <div class="frame">
        <table>
          <caption class="visually-hidden">
            Leases
          </caption>
          <thead>
            <tr>
              <th class="numeric" scope="col">message</th>
              <th scope="col">consumer</th>
              <th scope="col">address</th>
              <th class="numeric" scope="col">attempt</th>
              <th class="numeric" scope="col">held for</th>
              <th class="numeric" scope="col">lease ends in</th>
              <th scope="col">requeued</th>
            </tr>
          </thead>
          <tbody>
            ${repeat(this.#leases, (lease) => lease.sequence, row)}
          </tbody>
        </table>
      </div>
    `;
  }
}

const row = (lease) =>
  html`<tr>
    <th class="numeric" scope="row">${lease.sequence}</th>
    <td>${lease.consumerName ? html`<bdi>${lease.consumerName}</bdi>` : dimmed("no name")}</td>
    <td>${lease.peer} ${lease.transport ? html`<span class="hint">${lease.transport}</span>` : nothing}</td>
    <td class="numeric">${lease.attempt}</td>
    <td class="numeric">${age(since(lease.leasedAt))}</td>
    <td class="numeric">${age(until(lease.expiresAt))}</td>
    <td>${lease.viaReceive ? "when the lease ends" : "when its connection ends"}</td>
  </tr>`;
