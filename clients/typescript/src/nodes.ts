// The choice of connection: which node of a cluster gets the calls, and when a connection is replaced.
//
// Retries are left to connection.ts.
//
// Invariants:
// - A node stays in use until its connection is lost or replaced, or it has no leader.
// - A silent connection keeps its calls while a new one is raced against it. If it speaks first, nothing has
//   happened, so a frozen server or a congested link costs no call and no lease.

import { Code, ConnectError } from "@connectrpc/connect";
import type { createGrpcTransport } from "@connectrpc/connect-node";
import type { ClientHttp2Stream, OutgoingHttpHeaders } from "node:http2";

import { type Address, parseAddress } from "./address.js";
import type { Credentials } from "./credentials.js";
import { Dialer, type Waiter } from "./dialer.js";
import type { Http2Connection, Keepalive } from "./http2.js";

/** In ticks of 250 ms. Shorter in a cluster, to fail over. */
const KEEPALIVE: Keepalive = { ping: 8, silent: 12 };
const CLUSTER_KEEPALIVE: Keepalive = { ping: 1, silent: 5 };
/** The response header in which a node names the cluster's leader. It is empty if the node has none. */
const LEADER_HEADER = "bbq-leader";
/** The response header that lists all nodes, as comma-separated host:port. */
const NODES_HEADER = "bbq-nodes";
/** The maximum number of addresses taken from that header. */
const DISCOVERED_MAX = 16;

type SessionManager = NonNullable<Parameters<typeof createGrpcTransport>[0]["sessionManager"]>;

/** The connections to a server or cluster. It is also the session manager of Connect's transport. */
export class Nodes implements SessionManager {
  /** Connect checks each call's URL against this, whichever node gets the call. */
  readonly authority = "http://bbq";
  /** The profile's nodes, followed by the discovered ones. */
  #addresses: Address[];
  #nodesHeader = "";
  readonly #dialer: Dialer;
  /** The newest connection, and older ones that may still have running calls. */
  readonly #connections = new Set<Http2Connection>();
  #newest: Http2Connection | undefined;
  /** Set while a replacement for a silent connection is being dialed. */
  #endRace: (() => void) | undefined;

  constructor(
    private readonly configured: [Address, ...Address[]],
    credentials: Credentials,
  ) {
    this.#addresses = configured;
    this.#dialer = new Dialer(
      credentials,
      () => this.#dialingOrder(),
      (connection) => this.#adopt(connection),
    );
  }

  /** The connection for new calls, if there is one. */
  get current(): Http2Connection | undefined {
    return this.#newest?.isUsable ? this.#newest : undefined;
  }

  /** Keeps trying to connect until the result is called. Concurrent callers share the attempts. */
  connect(waiter: Waiter): () => void {
    return this.#dialer.wait(waiter);
  }

  /** Opens a stream, and learns about the cluster from its response. Throws if nothing can be sent. */
  open(
    connection: Http2Connection | undefined,
    path: string,
    headers: OutgoingHttpHeaders,
  ): ClientHttp2Stream {
    // Like a stream that the server refuses, this call is known to be unprocessed.
    if (!connection?.isUsable) throw new ConnectError("REFUSED_STREAM", Code.Unavailable);
    let stream: ClientHttp2Stream;
    try {
      stream = connection.request("POST", path, headers);
    } catch (error) {
      // The connection may have run out of stream ids.
      connection.retire();
      throw error;
    }
    return stream.once("response", ({ [NODES_HEADER]: nodes, [LEADER_HEADER]: leader }) => {
      if (typeof nodes === "string") this.#updateNodes(nodes);
      if (leader === "" && this.#addresses.length > 1) connection.retire();
    });
  }

  /** Opens a server stream, which keeps the process running. */
  async request(_method: string, path: string, headers: OutgoingHttpHeaders): Promise<ClientHttp2Stream> {
    const connection = this.current;
    const stream = this.open(connection, path, headers);
    connection?.holdProcess(stream);
    return stream;
  }

  /** Serves only Connect's keepalive, which is not used. */
  notifyResponseByteRead(): void {}

  /** Closes all connections and aborts their calls. */
  close(): void {
    this.#stopRacing();
    this.#dialer.reset();
    for (const connection of this.#connections) connection.close();
  }

  /** All nodes in order, starting after the one that was used last. */
  #dialingOrder(): Address[] {
    const next = this.#addresses.findIndex((one) => one.authority === this.#newest?.address.authority) + 1;
    return [...this.#addresses.slice(next), ...this.#addresses.slice(0, next)];
  }

  #adopt(connection: Http2Connection): void {
    this.#stopRacing();
    const previous = this.current;
    if (previous !== undefined && !previous.isSilent) return connection.close();
    this.#newest = connection;
    this.#connections.add(connection);
    connection.watch(
      () => (this.#addresses.length > 1 ? CLUSTER_KEEPALIVE : KEEPALIVE),
      () => this.#review(connection),
    );
    previous?.abandon();
  }

  /** Starts or ends the race against a silent connection. */
  #review(connection: Http2Connection): void {
    if (connection.isSilent && (connection.isIdle || !connection.isUsable)) connection.abandon();
    if (connection.isClosed) this.#connections.delete(connection);
    const { current } = this;
    if (current?.isSilent) this.#endRace ??= this.#dialer.wait(() => {});
    else if (this.#endRace !== undefined) {
      this.#stopRacing();
      if (current !== undefined) this.#dialer.reset();
    }
  }

  #stopRacing(): void {
    this.#endRace?.();
    this.#endRace = undefined;
  }

  /** Replaces the discovered nodes with those of a `bbq-nodes` header. */
  #updateNodes(header: string): void {
    if (header === this.#nodesHeader || !this.configured[0].isSecure) return;
    this.#nodesHeader = header;
    const addresses = [...this.configured];
    const isKnown = ({ authority }: Address) => addresses.some((known) => known.authority === authority);
    for (const entry of header.split(",").slice(0, DISCOVERED_MAX)) {
      try {
        const address = parseAddress(`https://${entry.trim()}`);
        if (!isKnown(address)) addresses.push(address);
      } catch {
        // The other entries are still of use.
      }
    }
    this.#addresses = addresses;
    for (const connection of this.#connections) if (!isKnown(connection.address)) connection.retire();
  }
}
