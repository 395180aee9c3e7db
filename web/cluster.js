// The cluster view: how many failures the cluster tolerates, and each node's role, health, lag and disk space.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { Poller, call, isStale, session } from "./api.js";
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
    const { nodes = [], commitIndex = 0, inconsistency, tolerance = "", toleratedFailures } = this.#cluster;
    if (!nodes.length) {
      return html`<p class="empty">
        This server is standalone. The setting <code>cluster.peers</code> forms a cluster.
      </p>`;
    }
    if (isStale(this.readAt)) {
      return html`
        <p class="banner failing">
          This node doesn't answer, so the state of the cluster is unknown. Open another node's page.
        </p>
        ${scrollContainer(table("Nodes", STALE_COLUMNS, nodes))}
      `;
    }
    const summary = inconsistency || tolerance;
    return html`
      <p class=${inconsistency || !toleratedFailures ? "banner failing" : "explanation"}>
        ${summary.replace(/^./, (letter) => letter.toUpperCase())}.
      </p>
      ${scrollContainer(table("Nodes", columns(Number(commitIndex)), nodes))}
    `;
  }
}

function disk({ diskFreeBytes = 0, diskLow, diskStalled }) {
  const free = size(Number(diskFreeBytes));
  if (diskStalled) return html`<span class="alarm">${free}, stalled</span>`;
  if (diskLow) return html`<span class="alarm">${free}, nearly full</span>`;
  return Number(diskFreeBytes) ? free : "unknown";
}

const NAME_COLUMNS = [
  { header: "node", cell: ({ id }) => id },
  { header: "address", class: "wraps", cell: ({ address }) => address },
];

const STALE_COLUMNS = [...NAME_COLUMNS, { header: "reachable", cell: () => "unknown" }];

const columns = (commitIndex) => [
  ...NAME_COLUMNS,
  { header: "role", cell: ({ role }) => ROLES[role] ?? "unknown" },
  { header: "reachable", cell: ({ reachable }) => (reachable ? "yes" : html`<span class="alarm">no</span>`) },
  {
    header: "entries behind",
    class: "numeric",
    cell: ({ matchIndex = 0 }) => count(Math.max(0, commitIndex - Number(matchIndex))),
  },
  { header: "disk free", class: "numeric", cell: disk },
];
