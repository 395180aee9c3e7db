// The nodes of a cluster, and how far each one's copy is.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { caller } from "./caller.js";
import { draw } from "./draw.js";
import { count, size } from "./figures.js";
import { Rounds } from "./rounds.js";
import { call } from "./server.js";

const ROLES = { NODE_ROLE_LEADER: "leader", NODE_ROLE_FOLLOWER: "follower", NODE_ROLE_LEARNER: "learner" };

export class ClusterView {
  title = "Cluster";
  readAt = 0;
  #cluster = {};
  #error = "";
  #rounds = null;

  open() {
    const refused = (error) => ((this.#error = error.message), draw());
    this.#rounds = new Rounds(
      (signal) => this.#read(signal),
      () => 2000,
      refused,
    );
  }

  close() {
    this.#rounds.end();
  }

  keys() {
    return {};
  }

  async #read(signal) {
    this.#cluster = await call("ClusterService/GetCluster", {}, signal);
    this.readAt = Date.now();
    this.#error = "";
    draw();
  }

  template() {
    return html`
      <header class="bar"><h1>Cluster</h1></header>
      ${this.#error ? html`<p class="refusal" role="alert">${this.#error}</p>` : this.readAt ? this.#nodes() : nothing}
      <p class="hint">The server you talk to runs BBQ ${caller.server.version}.</p>
    `;
  }

  #nodes() {
    const { nodes = [], commitIndex = 0 } = this.#cluster;
    if (!nodes.length) {
      return html`<p class="empty">
        This server is alone. <code>bbq cluster invite</code> shows how to add a second one.
      </p>`;
    }
    return html`<div class="frame">
      <table>
        <caption class="unseen">
          Nodes
        </caption>
        <thead>
          <tr>
            <th class="figure" scope="col">node</th>
            <th scope="col">address</th>
            <th scope="col">role</th>
            <th scope="col">reachable</th>
            <th class="figure" scope="col">entries behind</th>
            <th class="figure" scope="col">disk free</th>
          </tr>
        </thead>
        <tbody>
          ${nodes.map((node) => row(node, Number(commitIndex)))}
        </tbody>
      </table>
    </div>`;
  }
}

function disk({ diskFreeBytes = 0, diskLow }) {
  const free = size(Number(diskFreeBytes));
  if (diskLow) return html`<span class="alarm">${free}, nearly full</span>`;
  return Number(diskFreeBytes) ? free : "unknown";
}

const row = ({ id, address, role, reachable, matchIndex = 0, ...rest }, commitIndex) =>
  html`<tr>
    <th class="figure" scope="row">${id}</th>
    <td>${address}</td>
    <td>${ROLES[role]}</td>
    <td>${reachable ? "yes" : html`<span class="alarm">no</span>`}</td>
    <td class="figure">${count(Math.max(0, commitIndex - Number(matchIndex)))}</td>
    <td class="figure">${disk(rest)}</td>
  </tr>`;
