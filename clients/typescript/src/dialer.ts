// Establishes connections: it races all addresses of all nodes, and repeats that while anybody waits.
//
// Invariants:
// - New attempts start on a schedule, whether the earlier ones have failed or still hang. TCP's own
//   retransmissions back off too far to notice promptly that a server is back.
// - The first attempt that succeeds ends all others.

import { setMaxListeners } from "node:events";
import { isIP } from "node:net";

import { type Address, resolveHost } from "./address.js";
import type { Credentials } from "./credentials.js";
import { type BbqError, connectError } from "./error.js";
import { Http2Connection } from "./http2.js";
import { reconnectIntervalMs } from "./time.js";

/** How long an attempt runs alone before the next address is tried beside it (RFC 8305, section 5). */
const HEAD_START_MS = 300;
/** After this long without an attempt, nobody was waiting, and the next one begins a new outage. */
const OUTAGE_GAP_MS = 5_000;

/** Called with the error of each round of attempts that fails, and without one when a round succeeds. */
export type Waiter = (failure?: BbqError) => void;

export class Dialer {
  readonly #waiters = new Set<Waiter>();
  #attempts: AbortController | undefined;
  /** Runs until the next round is due. */
  #timer: NodeJS.Timeout | undefined;
  #outageSince = 0;
  #lastRoundAt = -Infinity;

  constructor(
    private readonly credentials: Credentials,
    /** The nodes, in the order in which to try them. */
    private readonly addresses: () => Address[],
    private readonly onConnected: (connection: Http2Connection) => void,
  ) {}

  /** Keeps trying to connect until the result is called. */
  wait(waiter: Waiter): () => void {
    this.#waiters.add(waiter);
    if (this.#timer === undefined) this.#startRound();
    return () => void this.#waiters.delete(waiter);
  }

  /** Ends all attempts. The next waiter starts a new one at once. */
  reset(): void {
    this.#attempts?.abort();
    clearTimeout(this.#timer);
    this.#attempts = this.#timer = undefined;
    this.#lastRoundAt = -Infinity;
  }

  #startRound(): void {
    this.#timer = undefined;
    if (this.#waiters.size === 0) return;
    const { signal } = (this.#attempts ??= new AbortController());
    setMaxListeners(Infinity, signal);
    const attempts = this.addresses().map((address) => () => this.#dial(address, signal));
    race(attempts, signal).then(
      (connection) => {
        if (signal.aborted) return connection.close();
        this.reset();
        this.onConnected(connection);
        for (const waiter of [...this.#waiters]) waiter();
      },
      (error: BbqError) => {
        if (signal.aborted) return;
        for (const waiter of [...this.#waiters]) waiter(error);
        if (!error.transient && this.#waiters.size === 0) this.reset();
      },
    );
    const now = performance.now();
    if (now - this.#lastRoundAt > OUTAGE_GAP_MS) this.#outageSince = now;
    this.#lastRoundAt = now;
    // The lower bound leaves a handshake the time for three round trips of 100 ms.
    const pauseMs = reconnectIntervalMs(now - this.#outageSince) * (0.7 + 0.25 * Math.random());
    this.#timer = setTimeout(() => this.#startRound(), pauseMs).unref();
  }

  /** Connects to one node. A name is resolved every time, because its addresses may have changed. */
  async #dial(address: Address, signal: AbortSignal): Promise<Http2Connection> {
    const open = (ip?: string) => Http2Connection.open(address, this.credentials, signal, ip);
    if ("path" in address.socket || isIP(address.socket.host) !== 0) return open();
    const ips = await resolveHost(address.socket.host).catch((cause: unknown) => {
      throw connectError(address.url, cause, "network");
    });
    const attempts = ips.map((ip) => () => open(ip));
    return race(attempts, signal);
  }
}

/**
 * Starts each attempt when the one before it has failed or has had its head start. Resolves to the first
 * connection, or rejects with the most telling error once all have failed.
 */
function race(attempts: (() => Promise<Http2Connection>)[], signal: AbortSignal): Promise<Http2Connection> {
  return new Promise((resolve, reject) => {
    const errors: BbqError[] = [];
    let [started, failed, isWon] = [0, 0, false];
    let timer: NodeJS.Timeout | undefined;
    const startNext = () => {
      clearTimeout(timer);
      if (signal.aborted) return reject(signal.reason);
      if (isWon || started === attempts.length) return;
      const index = started++;
      if (started < attempts.length) timer = setTimeout(startNext, HEAD_START_MS).unref();
      attempts[index]!().then(
        (connection) => {
          if (isWon) connection.close();
          isWon = true;
          resolve(connection);
        },
        (error: BbqError) => {
          errors[index] = error;
          failed += 1;
          if (failed < attempts.length || signal.aborted) return startNext();
          reject(errors.reduce((best, other) => (rank(other) > rank(best) ? other : best)));
        },
      );
    };
    startNext();
  });
}

/** A certificate error proves that a server is there. An unreachable network may only be the wrong family. */
function rank(error: BbqError): number {
  if (error.permanent || error.awaitsCredential) return 2;
  return /ENETUNREACH|EADDRNOTAVAIL|EAFNOSUPPORT/.test(error.message) ? 0 : 1;
}
