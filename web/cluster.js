// The cluster view: each node's role, reachability, replication lag and free disk space.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { Poller, call, session } from "./api.js";
import { count, size } from "./format.js";
import { errorMessage, requestRender, scrollContainer, table } from "./ui.js";

const ROLES = { NODE_ROLE_LEADER: "leader", NODE_ROLE_FOLLOWER: "follower", NODE_ROLE_LEARNER: "learner" };

export class ClusterView {
  title = "Cluster";
  readAt = 0;
  #cluster = {};
  #error = "";
  #poller = null;

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => 2000,
      onError,
    );
  }

  close() {
    this.#poller.stop();
  }

  keys() {
    return {};
  }

  async #read(signal) {
    this.#cluster = await call("ClusterService/GetCluster", {}, signal);
    this.readAt = Date.now();
    this.#error = "";
    requestRender();
  }

  template() {
    return html`
      <header class="bar"><h1>Cluster</h1></header>
      ${errorMessage(this.#error)} ${this.readAt && !this.#error ? this.#nodes() : nothing}
      <p class="hint">This server runs BBQ ${session.server.version}.</p>
    `;
  }

  #nodes() {
    const { nodes = [], commitIndex = 0, inconsistency } = this.#cluster;
    if (!nodes.length) {
      return html`<p class="empty">
        This server is standalone. The setting <code>cluster.peers</code> forms a cluster.
      </p>`;
    }
    return html`
      ${inconsistency ? html`<p class="alarm">${inconsistency}</p>` : ""}
      ${scrollContainer(table("Nodes", columns(Number(commitIndex)), nodes))}
    `;
  }
}

function disk({ diskFreeBytes = 0, diskLow }) {
  const free = size(Number(diskFreeBytes));
  if (diskLow) return html`<span class="alarm">${free}, nearly full</span>`;
  return Number(diskFreeBytes) ? free : "unknown";
}

const columns = (commitIndex) => [
  { header: "node", cell: ({ id }) => id },
  { header: "address", class: "wraps", cell: ({ address }) => address },
  { header: "role", cell: ({ role }) => ROLES[role] ?? "unknown" },
  { header: "reachable", cell: ({ reachable }) => (reachable ? "yes" : html`<span class="alarm">no</span>`) },
  {
    header: "entries behind",
    class: "numeric",
    cell: ({ matchIndex = 0 }) => count(Math.max(0, commitIndex - Number(matchIndex))),
  },
  { header: "disk free", class: "numeric", cell: disk },
];
