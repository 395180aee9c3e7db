// One HTTP/2 connection: its handshake, its streams and its keepalive.
//
// Invariants:
// - Any received byte counts as life, even part of a TLS record.
// - Silence is counted in timer ticks, not in time, so a blocked event loop does not blame the server.
// - The connection does not keep the process running. Whoever waits for it does.

import { Code, ConnectError } from "@connectrpc/connect";
import { X509Certificate } from "node:crypto";
import http2, { type ClientHttp2Session, type ClientHttp2Stream, type OutgoingHttpHeaders } from "node:http2";
import { connect as connectSocket, isIP, type Socket } from "node:net";
import { connect as connectSecurely, type ConnectionOptions, type TLSSocket } from "node:tls";

import type { Address } from "./address.js";
import type { Credentials } from "./credentials.js";
import { connectError, type ConnectFailure } from "./error.js";
import { Pacer } from "./pacer.js";

const TICK_MS = 250;

/** The ticks of silence before a ping, and before the connection counts as silent. */
export interface Keepalive {
  ping: number;
  silent: number;
}

/** After a GOAWAY a session cannot ping, and depends on the server's pings. */
const GOING_AWAY: Keepalive = { ping: 0, silent: 40 };
/** A ping may take four of the latest round trips, but no more than this many ticks. */
const PING_TICKS_MAX = 20;
/** The ticks of silence after which a connection is closed, even without a replacement. */
const SILENT_TICKS_MAX = 120;
/** From the first packet to the server's SETTINGS. */
export const HANDSHAKE_TIMEOUT_MS = 5_000;
/** The connection's flow-control window, in bytes. It is large so that a slow stream blocks no other. */
const CONNECTION_WINDOW = 32 * 1024 * 1024;

const SESSION_OPTIONS = {
  settings: { initialWindowSize: 4 * 1024 * 1024, enablePush: false },
  // Megabytes that Node.js may buffer before it refuses new streams. Its default is 10.
  maxSessionMemory: 256,
  // The pacer sends one per chunk.
  maxOutstandingPings: 4_096,
};

/** The TLS alerts with which a server refuses a client's certificate, as Node's error codes. */
const CLIENT_CERTIFICATE_ALERT = /ALERT_.*(CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)/;

export class Http2Connection {
  readonly pacer = new Pacer((done) => this.#ping(done));
  #streams = 0;
  #holds = 0;
  #isRetired = false;
  #bytesRead: number;
  #silentTicks = 0;
  #patienceTicks = Infinity;
  #roundTripMs = 0;

  private constructor(
    readonly address: Address,
    private readonly session: ClientHttp2Session,
    /** The socket below TLS. */
    private readonly socket: Socket,
  ) {
    this.#bytesRead = socket.bytesRead;
    session.setLocalWindowSize(CONNECTION_WINDOW);
    session.on("goaway", () => this.retire());
  }

  /**
   * Connects to `address`, at `ip` if it has a name. Resolves once the server has sent its SETTINGS, which
   * proves that it runs and accepts the client's certificate.
   */
  static open(address: Address, credentials: Credentials, signal: AbortSignal, ip?: string) {
    return new Promise<Http2Connection>((resolve, reject) => {
      const target = address.socket;
      const socket = connectSocket(ip === undefined ? target : { ...target, host: ip }).unref();
      let secure: TLSSocket | undefined;
      let session: ClientHttp2Session | undefined;
      let isOver = false;
      const end = () => {
        isOver = true;
        clearTimeout(timer);
        signal.removeEventListener("abort", onClose);
      };
      // Stays registered, because an error without a listener would end the process.
      const fail = (cause: Error & { code?: string }) => {
        if (isOver) return;
        end();
        let failure: ConnectFailure = "network";
        if (secure?.authorizationError) failure = "server certificate";
        else if (CLIENT_CERTIFICATE_ALERT.test(cause.code ?? "")) failure = "client certificate";
        reject(credentials.review(connectError(address.url, cause, failure)));
        for (const layer of [session, secure, socket]) layer?.destroy();
      };
      const onClose = () => fail(new Error("the connection was closed during the handshake"));
      const onTimeout = () => fail(new Error(`no response within ${HANDSHAKE_TIMEOUT_MS / 1_000} s`));
      const timer = setTimeout(onTimeout, HANDSHAKE_TIMEOUT_MS).unref();
      signal.addEventListener("abort", onClose);
      const startHttp2 = () => {
        const origin = `${address.isSecure ? "https" : "http"}://${address.authority}`;
        const opened = http2.connect(origin, {
          ...SESSION_OPTIONS,
          createConnection: () => secure ?? socket,
        });
        session = opened.on("error", fail).on("close", onClose);
        opened.once("remoteSettings", () => {
          if (isOver || opened.destroyed) return;
          end();
          resolve(new Http2Connection(address, opened, socket));
        });
      };
      socket.on("error", fail).once("connect", () => {
        socket.setNoDelay();
        if (!address.isSecure || "path" in target) return startHttp2();
        const secureContext = credentials.secureContext();
        secure = connectSecurely({ socket, secureContext, ALPNProtocols: ["h2"], ...identity(target.host) });
        secure.on("error", fail).once("secureConnect", startHttp2);
      });
    });
  }

  /** Whether it takes new calls. */
  get isUsable(): boolean {
    return !this.#isRetired && !this.session.closed && !this.session.destroyed;
  }

  get isClosed(): boolean {
    return this.session.destroyed;
  }

  get isIdle(): boolean {
    return this.#streams === 0;
  }

  /** Whether a ping is overdue, and nothing else has arrived either. */
  get isSilent(): boolean {
    return this.#silentTicks >= this.#patienceTicks && this.socket.bytesRead === this.#bytesRead;
  }

  /** Starts the keepalive. `review` is called after every tick, the last time when `isClosed` is true. */
  watch(keepalive: () => Keepalive, review: () => void): void {
    const timer = setInterval(() => {
      if (!this.isClosed) this.#tick(this.session.closed ? GOING_AWAY : keepalive());
      if (this.isClosed) clearInterval(timer);
      review();
    }, TICK_MS).unref();
  }

  /** Opens a stream. Throws if the connection is closed. */
  request(method: string, path: string, headers: OutgoingHttpHeaders): ClientHttp2Stream {
    // Node.js would leave out the brackets of an IPv6 literal.
    const pseudo = { ":method": method, ":path": path, ":authority": this.address.authority };
    const stream = this.session.request({ ...headers, ...pseudo });
    this.#streams += 1;
    return stream.once("close", () => {
      this.#streams -= 1;
      if (this.#isRetired && this.isIdle) this.close();
    });
  }

  /** Keeps the process running until the stream closes. */
  holdProcess(stream: ClientHttp2Stream): void {
    this.#holds += 1;
    this.socket.ref();
    stream.once("close", () => {
      this.#holds -= 1;
      if (this.#holds === 0) this.socket.unref();
    });
  }

  /** Takes no new calls, and closes when the running ones are done. */
  retire(): void {
    this.#isRetired = true;
    // Deferred, because a session must not be destroyed while it parses a frame.
    if (this.isIdle) setImmediate(() => this.close());
  }

  /** Closes because of silence. The running calls fail as UNAVAILABLE. */
  abandon(): void {
    this.close(new ConnectError("the server is silent", Code.Unavailable));
  }

  close(reason = new ConnectError("the connection was closed", Code.Unavailable)): void {
    this.session.destroy(reason, http2.constants.NGHTTP2_CANCEL);
    // The session closes its socket gracefully, which a silent peer can hold up for many minutes.
    if (this.#silentTicks >= this.#patienceTicks) this.socket.destroy();
  }

  #tick({ ping, silent }: Keepalive): void {
    this.#silentTicks = this.socket.bytesRead === this.#bytesRead ? this.#silentTicks + 1 : 0;
    this.#bytesRead = this.socket.bytesRead;
    const pingTicks = Math.min(Math.ceil((4 * this.#roundTripMs) / TICK_MS), PING_TICKS_MAX);
    this.#patienceTicks = Math.max(silent, ping + pingTicks);
    if (this.#silentTicks >= SILENT_TICKS_MAX) this.abandon();
    else if (this.#silentTicks === ping) this.#ping(() => {});
  }

  #ping(done: (roundTripMs?: number) => void): void {
    if (this.session.destroyed) return queueMicrotask(done);
    this.session.ping((error, roundTripMs) => {
      if (error !== null) return done();
      this.#roundTripMs = roundTripMs;
      done(roundTripMs);
    });
  }
}

/** The TLS options that check the server's certificate against `host`. */
function identity(host: string): ConnectionOptions {
  if (isIP(host) === 0) return { servername: host };
  // The built-in check of some versions of Node.js takes an IPv6 literal for a name.
  return {
    checkServerIdentity: (_, { raw, subjectaltname }) =>
      new X509Certificate(raw).checkIP(host) === undefined
        ? new Error(`${host} is not among the names of the certificate (${subjectaltname})`)
        : undefined,
  };
}
