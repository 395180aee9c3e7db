// The HTTP/2 sessions to a server or to the nodes of a cluster, and the choice of node.
//
// Retries are left to connection.ts.
//
// Invariant: a node stays in use until its connection is lost, it stops responding, or it has no leader.

import { Code, ConnectError } from "@connectrpc/connect";
import { type createGrpcTransport, Http2SessionManager } from "@connectrpc/connect-node";
import type { Http2Session, SecureClientSessionOptions } from "node:http2";
import { connect as connectSocket, isIP, type Socket } from "node:net";
import { connect as connectSecurely } from "node:tls";

import { BbqError, connectError } from "./error.js";
import { type Certificates, certificateSource, type Profile } from "./profile.js";
import { waitUpTo } from "./time.js";

/** The keepalive counts silent ticks, not time, so a blocked event loop does not blame the server. */
const TICK_MS = 250;
/** The silent ticks before a ping, and before the connection is dropped. Fewer in a cluster, to fail over. */
const KEEPALIVE = { ping: 12, drop: 40 };
const CLUSTER_KEEPALIVE = { ping: 1, drop: 5 };
/** How long a node may take to connect before the next one is tried in parallel. */
const HEAD_START_MS = 300;
/** Flow-control windows, in bytes. */
const STREAM_WINDOW = 4 * 1024 * 1024;
const CONNECTION_WINDOW = 32 * 1024 * 1024;
/** Megabytes that Node.js may buffer per session before it refuses new streams. Its default is 10. */
const SESSION_MEMORY_MAX = 256;
/** Per connection attempt. */
const CONNECT_TIMEOUT_MS = 5_000;
/** The response header in which a node names the cluster's leader. It is empty if the node has none. */
const LEADER_HEADER = "bbq-leader";
/** The response header that lists all nodes, as comma-separated host:port. */
const NODES_HEADER = "bbq-nodes";
/** The maximum number of addresses taken from that header. */
const DISCOVERED_MAX = 16;

type SessionManager = NonNullable<Parameters<typeof createGrpcTransport>[0]["sessionManager"]>;

/** One address and its connection. */
interface Node {
  url: string;
  sessions: Http2SessionManager;
  /** The most recent session. */
  session?: Http2Session;
}

/** Connect's session manager, extended to several nodes. */
export class Nodes implements SessionManager {
  /** Connect checks each call's URL against this, whichever node gets the call. */
  readonly authority: string;
  readonly #profile: Profile;
  readonly #certificates: Certificates;
  /** The profile's nodes, followed by the discovered ones. */
  #all: Node[];
  readonly #configuredCount: number;
  #nodesHeader = "";
  /** Removed nodes that may still have running calls. */
  #replaced: Node[] = [];
  #current: Node;
  /** The node to try first when the current one is lost. */
  #next: Node;
  #attempt: Promise<BbqError | undefined> | undefined;
  #isClosed = false;
  readonly #prepared = new WeakSet<Http2Session>();

  constructor(profile: Profile) {
    this.#profile = profile;
    this.#certificates = certificateSource(profile);
    const [first, ...others] = endpoints(profile, this.#certificates);
    this.#current = this.#next = nodeAt(first);
    this.#all = [this.#current, ...others.map(nodeAt)];
    this.#configuredCount = this.#all.length;
    this.authority = this.#current.sessions.authority;
  }

  /** Connects if necessary; concurrent callers share one attempt. Resolves to the error if it fails. */
  connect(): Promise<BbqError | undefined> {
    const isLost = ["closed", "error"].includes(this.#current.sessions.state());
    this.#attempt ??= this.#connectAny(this.#startingAt(isLost ? this.#next : this.#current))
      .then(
        (node) => this.#use(node),
        (error: BbqError) => error,
      )
      .finally(() => (this.#attempt = undefined));
    return this.#attempt;
  }

  async request(...args: Parameters<SessionManager["request"]>): ReturnType<SessionManager["request"]> {
    const node = this.#current;
    const stream = await node.sessions.request(...args);
    stream.once("response", ({ [NODES_HEADER]: header, [LEADER_HEADER]: leader }) => {
      if (typeof header === "string") this.#updateNodes(header);
      if (leader === "") this.#failOver(node);
    });
    const { session } = stream;
    if (session !== undefined && !this.#prepared.has(session)) {
      this.#prepared.add(session);
      node.session = session;
      this.#prepare(session);
    }
    return stream;
  }

  /** Serves only Connect's keepalive, which is off. */
  notifyResponseByteRead(): void {}

  /** Enlarges the window, so that a slow stream cannot block the others, and starts the keepalive. */
  #prepare(session: Http2Session): void {
    session.setLocalWindowSize(CONNECTION_WINDOW);
    // connect-node drops its listener when it replaces a session, so an error would end the process.
    session.on("error", () => {});
    let [bytesRead, silentTicks] = [0, 0];
    const timer = setInterval(() => {
      if (session.destroyed) return clearInterval(timer);
      silentTicks = session.socket.bytesRead === bytesRead ? silentTicks + 1 : 0;
      bytesRead = session.socket.bytesRead;
      // After a GOAWAY a session cannot ping, and depends on the server's pings.
      const { ping, drop } = this.#all.length > 1 && !session.closed ? CLUSTER_KEEPALIVE : KEEPALIVE;
      if (silentTicks >= drop) session.destroy(new ConnectError("the server is silent", Code.Unavailable));
      else if (silentTicks === ping) session.ping(() => {});
    }, TICK_MS).unref();
  }

  /** Closes all connections and aborts their calls. */
  close(): void {
    this.#isClosed = true;
    for (const { sessions } of [...this.#all, ...this.#replaced]) sessions.abort();
  }

  /** Tries the nodes in order, each with a head start over the next. Fails with the first node's error. */
  async #connectAny([first = this.#current, ...others]: Node[]): Promise<Node> {
    const attempt = connected(first);
    if (others.length === 0) return attempt;
    try {
      if (await waitUpTo(attempt, HEAD_START_MS)) return await attempt;
    } catch {
      if (this.#isClosed) return attempt;
    }
    return Promise.any([attempt, this.#connectAny(others)]).catch(() => attempt);
  }

  #use(node: Node): undefined {
    const [, next = node] = this.#startingAt(node);
    this.#current = node;
    this.#next = next;
  }

  /** Moves on to the next node, unless an earlier failure already has. */
  #failOver(node: Node): void {
    if (node === this.#current) this.#current = this.#next;
  }

  /** Replaces the discovered nodes with those of a `bbq-nodes` header. */
  #updateNodes(header: string): void {
    if (header === this.#nodesHeader || this.#isClosed || !this.#profile.url.startsWith("https:")) return;
    this.#nodesHeader = header;
    const all = this.#all.slice(0, this.#configuredCount);
    for (const address of header.split(",").slice(0, DISCOVERED_MAX)) {
      const discovered = this.#nodeAt(`https://${address.trim()}`);
      const isKnown = ({ sessions }: Node) => sessions.authority === discovered?.sessions.authority;
      if (discovered !== undefined && !all.some(isKnown)) all.push(this.#all.find(isKnown) ?? discovered);
    }
    const removed = this.#all.filter((node) => !all.includes(node));
    for (const { session } of removed) session?.close();
    this.#replaced = [...this.#replaced, ...removed].filter(({ session }) => session?.destroyed === false);
    this.#all = all;
  }

  /** A cluster node; undefined if the URL is invalid. */
  #nodeAt(url: string): Node | undefined {
    try {
      return nodeAt(endpoints({ ...this.#profile, url }, this.#certificates)[0]);
    } catch {
      return undefined;
    }
  }

  /** All nodes in order, starting with this one. */
  #startingAt(node: Node): Node[] {
    const index = this.#all.indexOf(node);
    return [...this.#all.slice(index), ...this.#all.slice(0, index)];
  }
}

function nodeAt({ url, baseUrl, options }: Endpoint): Node {
  return { url, sessions: new Http2SessionManager(baseUrl, {}, options) };
}

async function connected(node: Node): Promise<Node> {
  if ((await node.sessions.connect()) === "error") throw connectError(node.url, node.sessions.error());
  return node;
}

/** One validated address of a profile. */
interface Endpoint {
  /** As written in the profile. */
  url: string;
  baseUrl: string;
  options: SecureClientSessionOptions;
}

/** Parses all of a profile's addresses. Throws PROFILE if one is unusable. */
function endpoints(profile: Profile, certificates: Certificates): [Endpoint, ...Endpoint[]] {
  const parse = (url: string) => ({ url, ...endpoint({ ...profile, url }, certificates) });
  const [first = "", ...others] = profile.url.split(",").map((url) => url.trim());
  return [parse(first), ...others.map(parse)];
}

function endpoint(profile: Profile, certificates: Certificates): Omit<Endpoint, "url"> {
  const invalid = (problem: string) => new BbqError("PROFILE", `the profile for ${profile.url}: ${problem}`);
  if (profile.transport === "http3")
    throw invalid('Node.js has no HTTP/3; use transport = "auto" or "http2"');
  if ((profile.clientCertificate === undefined) !== (profile.clientKey === undefined)) {
    throw invalid("it needs both `client_certificate` and `client_key`, or neither");
  }
  if (/[^\x21-\x7e]/.test(profile.token ?? ""))
    throw invalid("`token` has characters other than printable ASCII");
  const options: SecureClientSessionOptions = {
    settings: { initialWindowSize: STREAM_WINDOW, enablePush: false },
    maxSessionMemory: SESSION_MEMORY_MAX,
  };
  if (profile.url.startsWith("unix:")) {
    const path = profile.url.replace(/^unix:(\/\/)?/, "");
    return {
      baseUrl: "http://localhost",
      options: { ...options, createConnection: () => withConnectTimeout(connectSocket(path)) },
    };
  }
  const url = URL.canParse(profile.url) ? new URL(profile.url) : undefined;
  if (url === undefined || !["https:", "http:"].includes(url.protocol)) {
    throw invalid("`url` must be https://host:port, http://127.0.0.1:port or unix:/path");
  }
  const loopback = /^(localhost|127\.\d+\.\d+\.\d+|\[::1\])$/.test(url.hostname);
  if (url.protocol === "http:" && !loopback)
    throw invalid("http would send everything in the clear; it is for loopback only");
  // `URL` drops an explicit 80 or 443, which must not turn into the default of 6789.
  const port = url.port || (/:(80|443)\/?$/.exec(profile.url)?.[1] ?? "6789");
  const baseUrl = `${url.protocol}//${url.hostname}:${port}`;
  const address = { host: url.hostname.replace(/^\[|\]$/g, ""), port: Number(port) };
  if (url.protocol === "http:")
    return {
      baseUrl,
      options: { ...options, createConnection: () => withConnectTimeout(connectSocket(address)) },
    };
  const secure = () => ({
    ...address,
    ...(isIP(address.host) === 0 ? { servername: address.host } : {}),
    secureContext: certificates(),
    ALPNProtocols: ["h2"],
  });
  return {
    baseUrl,
    options: {
      ...options,
      createConnection: () => withConnectTimeout(connectSecurely(secure()), "secureConnect"),
    },
  };
}

/** Destroys the socket unless it connects within CONNECT_TIMEOUT_MS. */
function withConnectTimeout(socket: Socket, connected: "connect" | "secureConnect" = "connect"): Socket {
  const onTimeout = () => socket.destroy(new Error(`no response within ${CONNECT_TIMEOUT_MS / 1_000} s`));
  const timer = setTimeout(onTimeout, CONNECT_TIMEOUT_MS);
  socket.once(connected, () => clearTimeout(timer));
  socket.once("close", () => clearTimeout(timer));
  return socket;
}
