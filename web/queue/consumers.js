// Who holds which message, since when, and until when.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { draw } from "../draw.js";
import { age, count, since, some, until } from "../figures.js";
import { Rounds } from "../rounds.js";
import { call } from "../server.js";

const PAGE = 200;

export class Consumers {
  readAt = 0;
  #queue;
  #leases = [];
  #hasMore = false;
  #error = "";
  #rounds = null;

  constructor(queue) {
    this.#queue = queue;
  }

  open() {
    const refused = (error) => ((this.#error = error.message), draw());
    this.#rounds = new Rounds(
      (signal) => this.#read(signal),
      () => 2000,
      refused,
    );
  }

  close() {
    this.#rounds?.end();
    this.#rounds = null;
  }

  keys() {
    return {};
  }

  async #read(signal) {
    const answer = await call("AdminService/ListLeases", { queue: this.#queue, pageSize: PAGE }, signal);
    this.#leases = answer.leases ?? [];
    this.#hasMore = Boolean(answer.nextPageToken);
    this.readAt = Date.now();
    this.#error = "";
    draw();
  }

  template({ consumers, leased }) {
    if (this.#error) return html`<p class="refusal" role="alert">${this.#error}</p>`;
    if (!this.readAt) return html`<p class="empty">Reading…</p>`;
    const connected = `${some(consumers, "consumer")} connected`;
    if (!this.#leases.length) return html`<p class="empty">${connected}. Nobody holds a message.</p>`;
    return html`
      <p class="hint">
        ${connected}, ${some(leased, "message")} leased${this.#hasMore ? `; these are the first ${count(PAGE)}` : ""}.
      </p>
      <div class="frame">
        <table>
          <caption class="unseen">
            Who holds which message
          </caption>
          <thead>
            <tr>
              <th class="figure" scope="col">message</th>
              <th scope="col">consumer</th>
              <th scope="col">address</th>
              <th class="figure" scope="col">attempt</th>
              <th class="figure" scope="col">held for</th>
              <th class="figure" scope="col">lease ends in</th>
              <th scope="col">given back</th>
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
    <th class="figure" scope="row">${lease.sequence}</th>
    <td>${lease.consumerName ? html`<bdi>${lease.consumerName}</bdi>` : html`<span class="zero">no name</span>`}</td>
    <td>${lease.peer} ${lease.transport ? html`<span class="hint">${lease.transport}</span>` : nothing}</td>
    <td class="figure">${lease.attempt}</td>
    <td class="figure">${age(since(lease.leasedAt))}</td>
    <td class="figure">${age(until(lease.expiresAt))}</td>
    <td>${lease.viaReceive ? "when the lease ends" : "when its connection ends"}</td>
  </tr>`;
