// Subscriptions: a stream of deliveries that survives reconnects.
//
// Invariants:
// - The subscription's session owns the leases. Only closing gives them up, never a lost connection.
// - The session is not ended while one of its settlements is pending, even if `close` has stopped waiting.
//   Otherwise the server could redeliver the message before the settlement arrives.
// - Deliveries are yielded in order, and never one whose lease is lost or in doubt.
// - An at-most-once message that has arrived is yielded, or counted in a warning. It cannot be returned.
// - A prefetched message that has been returned is never yielded, and its lease is no longer extended.

import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { basename } from "node:path";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";

import { Delivery } from "./delivery.js";
import { BbqError, leaseLost, invalidArgument, type ReceiptFailure } from "./error.js";
import type { Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { QueueService, type SubscribeResponse } from "./gen/bbq/v1/queue_service_pb.js";
import { Leases } from "./leases.js";
import type { Settler } from "./settler.js";
import { failures, RECEIPTS_MAX } from "./stub.js";
import { Backoff, duration, durationMs, reconnectIntervalMs, waitUpTo } from "./time.js";
import { recordReceive } from "./tracing.js";
import { checkShape, type Shape, truncate } from "./validation.js";

/** The server's default for a `maxInFlight` of 0. */
const IN_FLIGHT_DEFAULT = 100;
/** How many messages the server may send to a worker beyond `maxInFlight`. It chooses the number. */
const PREFETCH_MAX = 1_000;
/** Prefetched messages are returned once the oldest has waited this long for a handler. */
const PREFETCH_WAIT_MS = 50;
/** A stream that lasted this long resets the backoff. */
const BACKOFF_RESET_AFTER_MS = 1_000;
/** The server waits this long for a session whose stream broke. Until then, retries come fast. */
const SESSION_WAIT_MS = 3_000;
const FAST_RETRY_MS = 250;
/** How long `close` waits for pending settlements, and then for the server to end the session. */
const CLOSE_TIMEOUT_MS = 2_000;
/** The server's limit on a consumer's name. */
const NAME_BYTES_MAX = 128;

/** Options of `Client.subscribe`. */
export interface SubscribeOptions {
  /** The maximum number of unsettled messages: 1 to 10,000. Default: 100. */
  maxInFlight?: number;
  /** The maximum size of the unsettled messages. Default: 16 MiB. One message always fits. */
  maxInFlightBytes?: number;
  /** How many messages you work on at once. Default: 1. */
  concurrency?: number;
  /** The lease duration: 1 s to 12 h. Default: the queue's setting. */
  leaseDurationMs?: number;
  /** The name that `bbq leases` shows, at most 128 bytes. Default: `PROGRAM@HOST:PID`. */
  consumerName?: string;
  /** Whether leases are extended until their messages are settled. Default: true. */
  autoExtend?: boolean;
  /** Closes the subscription when it aborts. */
  signal?: AbortSignal;
}

/** The runtime types of `SubscribeOptions`. */
export const SUBSCRIBE_OPTIONS: Shape<SubscribeOptions> = {
  maxInFlight: "a number",
  maxInFlightBytes: "a number",
  concurrency: "a number",
  leaseDurationMs: "a number",
  consumerName: "a string",
  autoExtend: "a boolean",
  signal: "an AbortSignal",
};

/** A worker that lets the server prefetch. */
export interface Prefetcher {
  /** How many more messages it can hold within its concurrency. */
  room(): number;
}

/**
 * An async iterator over a queue's deliveries: `for await (const job of client.subscribe("jobs"))`.
 *
 * After a lost connection or a server restart it reopens its stream and keeps its leases. It throws
 * permanent errors, such as a missing queue or permission. Leaving the loop closes the subscription.
 */
export class Subscription implements AsyncIterableIterator<Delivery>, AsyncDisposable {
  readonly #settler: Settler;
  readonly #active: Set<Subscription>;
  readonly #options: SubscribeOptions;
  readonly #prefetcher: Prefetcher | undefined;
  readonly #session = randomBytes(16).toString("hex");
  readonly #leases: Leases<Delivery>;
  /** The first is the current reader's. The others end when the server hands the session to its stream. */
  readonly #streams: AbortController[] = [];
  #isOpen = false;
  #isUnreachable = false;
  #buffer: Delivery[] = [];
  #returnTimer: NodeJS.Timeout | undefined;
  /** Set once no more leased messages are taken or yielded. */
  #isClosing = false;
  /** Set once at-most-once messages are not yielded either. */
  #isStopped = false;
  /** Whether an at-most-once message has arrived. */
  #isAtMostOnce = false;
  /** The number of open streams that may carry deliveries. */
  #delivering = 0;
  /** Set once the server has accepted a closing stream. What is left of the others is then bounded. */
  #isFlowStopped = false;
  /** Set by closing: when no settlement is pending any more, and when the session has then ended. */
  #leaving: { flushed: Promise<void>; ended: Promise<void> } | undefined;
  /** Set once only the leases of pending settlements are left. */
  #hasReturnedUnsettled = false;
  #error: BbqError | undefined;
  #waiters: (() => void)[] = [];
  readonly #onAbort = () => void this.close();

  /** @internal Called once per outage of the server. */
  onOutage: (error: BbqError) => void = () => {};

  /** @internal If set, at-most-once messages are yielded after `close` too, until the owner discards them. */
  outlivesClose = false;

  /** @internal The subscription is in `active` until it is closed. */
  constructor(
    settler: Settler,
    active: Set<Subscription>,
    options: SubscribeOptions,
    prefetcher?: Prefetcher,
  ) {
    checkShape("the subscribe options", options, SUBSCRIBE_OPTIONS);
    this.#settler = settler;
    this.#active = active;
    this.#options = options;
    this.#prefetcher = prefetcher;
    const extend = (receipts: string[], lengthMs: number) =>
      settler.stub.withDeadline(lengthMs).extend(settler.queue, receipts, lengthMs);
    this.#leases = new Leases({
      autoExtend: options.autoExtend ?? true,
      extend,
      answered: (lost) => this.#onAnswer(lost),
      expired: (delivery) => delivery.isStarted && delivery.lose(leaseLost()),
    });
    active.add(this);
    options.signal?.addEventListener("abort", this.#onAbort);
    if (options.signal?.aborted) this.#onAbort();
    else void this.#read();
  }

  /** The next delivery, or done once the subscription is closed. Throws the error that ended it. */
  async next(): Promise<IteratorResult<Delivery>> {
    const next = await this.take();
    if (!next.done) recordReceive(next.value);
    return next;
  }

  /** @internal Like `next`, without the receive span: a worker records its own. */
  async take(): Promise<IteratorResult<Delivery>> {
    while (!this.#isStopped) {
      // Handlers that never wait for I/O starve the timer, and would hold up the nack too.
      if (this.#returnOverdue()) {
        await nextTurn();
        continue;
      }
      const delivery = this.#buffer[0];
      // An at-most-once delivery has no receipt and no lease.
      if (delivery !== undefined && (delivery.receipt === "" || this.#leases.confirm(delivery.receipt))) {
        this.#buffer.shift();
        delivery.isStarted = true;
        this.#notify();
        return { done: false, value: delivery };
      }
      if (this.#error !== undefined || (this.#isClosing && !this.#awaitsAtMostOnce)) break;
      await this.#nextChange();
    }
    if (this.#error !== undefined) throw this.#error;
    return { done: true, value: undefined };
  }

  /** Closes the subscription. `for await` calls this when the loop is left. */
  async return(): Promise<IteratorResult<Delivery>> {
    const closed = this.close();
    // An exception looks like `break` here. Not waiting lets an uncaught one end the process before the
    // session has ended. The server then sees a crash, so a poison message uses up its attempts.
    if ([...this.#leases.held.values()].every(({ item }) => item.settled)) await closed;
    return { done: true, value: undefined };
  }

  /**
   * Sends the pending acks and nacks, then returns all other messages without counting an attempt, including
   * those that were yielded. Each of the two steps takes at most 2 s. At-most-once messages cannot be
   * returned: they are yielded until then, and a warning gives the number of those that are left.
   *
   * Acks and nacks that are still pending after the wait keep their leases, until they have an outcome or the
   * client is closed.
   */
  close(): Promise<void> {
    return this.closeAfter(CLOSE_TIMEOUT_MS);
  }

  /** @internal Like `close`, but waits up to `flushTimeoutMs` for the pending settlements. */
  async closeAfter(flushTimeoutMs: number): Promise<void> {
    await this.#leave(flushTimeoutMs);
    if (!this.outlivesClose) this.discard();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** @internal The error that ended the subscription, if any. */
  get error(): BbqError | undefined {
    return this.#error;
  }

  /** @internal Waits until the subscription is closed or has failed. */
  async waitUntilClosed(): Promise<void> {
    while (!this.#isClosing) await this.#nextChange();
  }

  /** @internal Returns the buffered messages and takes no new ones, but keeps the leases of those yielded. */
  drain(): void {
    if (this.#isClosing) return;
    this.#stopLeasing();
    void this.#read();
  }

  /** @internal Yields nothing more. */
  stop(): void {
    this.#isStopped = true;
    this.#notify();
  }

  /** @internal Drops and reports the at-most-once messages that a closed subscription has left. */
  discard(): void {
    this.stop();
    const { length } = this.#buffer.splice(0);
    if (length === 0) return;
    const loss = `${length} at-most-once messages that were received but not handled`;
    console.error(`bbq: closing the subscription of ${this.#settler.queue} discarded ${loss}`);
  }

  get #awaitsAtMostOnce(): boolean {
    return this.#isAtMostOnce && this.#delivering > 0;
  }

  /** Returns the prefetched messages if the oldest has waited too long. True if there were any. */
  #returnOverdue(): boolean {
    if (this.#prefetcher === undefined || this.#untilOverdueMs() > 0) return false;
    const excess = this.#buffer.splice(Math.max(this.#prefetcher.room(), 0));
    const receipts: string[] = [];
    for (const delivery of excess) {
      if (delivery.receipt === "") this.#buffer.push(delivery);
      else receipts.push(delivery.receipt);
      delivery.abandon();
    }
    if (receipts.length === 0) return false;
    const { stub, queue } = this.#settler;
    const failed = (error: BbqError) => {
      const messages = `${receipts.length} prefetched messages of ${queue}`;
      if (!this.#isClosing) console.error(`bbq: cannot return ${messages}: ${error.message}`);
    };
    // Not batched by the settler, where it would wait for the acks in flight.
    const nacked = stub.nack(queue, receipts, { unstarted: true }).then(() => {}, failed);
    void this.#settler.track(nacked, receipts);
    this.#notify();
    return true;
  }

  /** How much longer the oldest leased message may wait. Infinity if none is buffered. */
  #untilOverdueMs(): number {
    const oldest = this.#isAtMostOnce ? this.#buffer.find(({ receipt }) => receipt !== "") : this.#buffer[0];
    return oldest === undefined ? Infinity : oldest.receivedAt + PREFETCH_WAIT_MS - performance.now();
  }

  /** Keeps one timer running while leased messages are buffered. */
  #scheduleReturn(): void {
    if (this.#prefetcher === undefined || this.#returnTimer !== undefined) return;
    const leftMs = this.#untilOverdueMs();
    if (leftMs === Infinity) return;
    const onTimer = () => {
      this.#returnTimer = undefined;
      this.#returnOverdue();
      this.#scheduleReturn();
    };
    this.#returnTimer = setTimeout(onTimer, leftMs > 0 ? Math.ceil(leftMs) : PREFETCH_WAIT_MS).unref();
  }

  #stopLeasing(): void {
    this.#isClosing = true;
    for (const { receipt } of this.#buffer) this.#leases.held.delete(receipt);
    this.#buffer = this.#buffer.filter((delivery) => delivery.receipt === "");
    this.#notify();
  }

  /** Starts to end the session, and waits for a bounded time. The rest continues in the background. */
  async #leave(flushTimeoutMs: number): Promise<void> {
    if (this.#leaving === undefined) {
      this.#stopLeasing();
      this.#options.signal?.removeEventListener("abort", this.#onAbort);
      const flushed = this.#flush();
      this.#leaving = { flushed, ended: flushed.then(() => this.#endSession()) };
    }
    const { flushed, ended } = this.#leaving;
    if (await waitUpTo(flushed, flushTimeoutMs)) return ended;
    if (!this.#hasReturnedUnsettled) {
      this.#hasReturnedUnsettled = true;
      this.#giveUpLeases(this.#settler.pendingByReceipt());
      void this.#read();
    }
    if (!this.#isUnreachable) await waitUpTo(ended, CLOSE_TIMEOUT_MS);
  }

  /** Waits for the pending settlements, and for those of held messages that start meanwhile. */
  async #flush(): Promise<void> {
    // The timer is the turn of the event loop that `return` relies on.
    await sleep(0);
    await this.#settler.flush();
    for (;;) {
      // Whoever retries a failed settlement runs first.
      await nextTurn();
      const pending = this.#settler.pendingByReceipt();
      const needed = [...this.#leases.held.keys()].flatMap((receipt) => pending.get(receipt) ?? []);
      if (needed.length === 0) return;
      await Promise.allSettled(needed);
    }
  }

  /** Aborts the work on all held messages but those in `kept`. The next stream returns them. */
  #giveUpLeases(kept?: ReadonlyMap<string, unknown>): void {
    const reason = this.#error ?? new BbqError("CANCELLED", "the subscription was closed");
    for (const [receipt, { item }] of this.#leases.held) {
      if (kept?.has(receipt)) continue;
      item.lose(reason);
      this.#leases.held.delete(receipt);
    }
  }

  /** Ends the session, with a closing stream that lists no receipts. */
  async #endSession(): Promise<void> {
    this.#giveUpLeases();
    if (!this.#isUnreachable) await waitUpTo(this.#readToEnd(), CLOSE_TIMEOUT_MS);
    if (this.#awaitsAtMostOnce) this.#warnOfTransit("the stream did not end in time");
    for (const stream of this.#streams) stream.abort();
    // At-most-once messages may have arrived since `close` stopped waiting.
    if (this.#isStopped) this.discard();
    this.#active.delete(this);
    this.#notify();
  }

  async #readToEnd(): Promise<void> {
    await this.#read();
    while (this.#awaitsAtMostOnce) await this.#nextChange();
  }

  #warnOfTransit(why: string): void {
    console.error(`bbq: at-most-once messages of ${this.#settler.queue} in transit may be lost: ${why}`);
  }

  /** Reads and reopens the stream, until the session has ended or another reader has taken over. */
  async #read(): Promise<void> {
    const stream = new AbortController();
    // An open stream is left for the server to end: a cancel looks like a crash.
    if (!this.#isOpen) this.#streams[0]?.abort();
    this.#streams.unshift(stream);
    this.#isOpen = false;
    let outage: { since: number; backoff: Backoff; isReported?: boolean } | undefined;
    while (!stream.signal.aborted) {
      const openedAt = performance.now();
      const failure = await this.#readStream(stream.signal).catch(BbqError.from);
      if (stream !== this.#streams[0] || stream.signal.aborted) return;
      if (failure === undefined && this.#isClosing && this.#leases.held.size === 0) return;
      const error = failure ?? new BbqError("UNAVAILABLE", "the server ended the subscription");
      const now = performance.now();
      if (outage === undefined || (this.#isOpen && now - openedAt >= BACKOFF_RESET_AFTER_MS))
        outage = { since: now, backoff: new Backoff(0) };
      this.#isOpen = false;
      this.#isUnreachable = error.unprocessed && error.reason === undefined;
      if (!shouldReopen(error)) {
        if (!this.#isClosing) this.#error = error;
        // Not `close`, because buffered at-most-once messages are yielded before the error.
        if (this.#leaving === undefined) void this.#leave(CLOSE_TIMEOUT_MS);
        return;
      }
      const isAwaited = now < outage.since + SESSION_WAIT_MS;
      if (!isAwaited && !outage.isReported && !error.awaitsCredential) this.onOutage(error);
      outage.isReported = !isAwaited;
      const pauseMaxMs = isAwaited ? FAST_RETRY_MS : reconnectIntervalMs(now - outage.since);
      const delay = outage.backoff.delay(error, pauseMaxMs);
      await sleep(delay, undefined, { signal: stream.signal }).catch(() => {});
    }
  }

  async #readStream(signal: AbortSignal): Promise<undefined> {
    const { connection, timeout } = this.#settler.stub;
    const [request, sentAt] = [this.#request(), performance.now()];
    const responses = await connection.open(QueueService.method.subscribe, request, signal, timeout.ms);
    [this.#isOpen, this.#isUnreachable] = [true, false];
    for (const receipt of request.receipts) this.#leases.renew(receipt, sentAt);
    // The server has renewed them by the queue's current setting, which may be shorter.
    if (request.receipts.length > 0) this.#leases.extendBy(sentAt);
    if (request.closing) {
      this.#isFlowStopped = true;
      this.#notify();
      return void (await this.#readResponses(responses, signal));
    }
    this.#delivering += 1;
    try {
      await this.#readResponses(responses, signal);
    } catch (reason) {
      const error = BbqError.from(reason);
      // An error with a reason is the server's own, and follows all of its messages.
      if (this.#isAtMostOnce && !error.reason && !signal.aborted) this.#warnOfTransit(error.message);
      throw error;
    } finally {
      this.#delivering -= 1;
      this.#notify();
    }
  }

  async #readResponses(responses: AsyncIterable<SubscribeResponse>, signal: AbortSignal): Promise<void> {
    for await (const { deliveries, lost } of responses) {
      this.#leases.heardAt = performance.now();
      for (const wire of deliveries) if (wire.receipt === "" || !this.#isClosing) this.#receive(wire);
      this.#onAnswer(failures(lost));
      this.#scheduleReturn();
      while (this.#isBufferFull && !this.#isFlowStopped && !signal.aborted) await this.#nextChange();
    }
  }

  /** Credit bounds leased messages only. At-most-once messages need backpressure on the stream instead. */
  get #isBufferFull(): boolean {
    const prefetch = this.#buffer.at(-1)?.receipt === "" ? 0 : this.#prefetchMax;
    return this.#buffer.length > (this.#options.maxInFlight || IN_FLIGHT_DEFAULT) + prefetch;
  }

  get #prefetchMax(): number {
    return this.#prefetcher === undefined ? 0 : PREFETCH_MAX;
  }

  #request() {
    const options = this.#options;
    return {
      queue: this.#settler.queue,
      session: this.#session,
      receipts: [...this.#leases.held.keys()].slice(0, RECEIPTS_MAX),
      closing: this.#isClosing,
      concurrency: options.concurrency ?? 1,
      consumerName: options.consumerName ?? defaultConsumerName(),
      maxInFlight: options.maxInFlight ?? 0,
      maxPrefetch: this.#prefetchMax,
      maxInFlightBytes: byteLimit(options.maxInFlightBytes),
      ...(options.leaseDurationMs === undefined ? {} : { leaseDuration: duration(options.leaseDurationMs) }),
    };
  }

  #receive(wire: WireDelivery): void {
    const { receipt, leaseDuration: length, leaseRemaining: remaining } = wire;
    const delivery = new Delivery(wire, this.#settler, this.#leases);
    const expiry = delivery.leaseExpiresAt;
    delivery.receivedAt = this.#leases.heardAt;
    if (receipt === "") this.#isAtMostOnce = true;
    else this.#leases.hold(receipt, delivery, durationMs(length), durationMs(remaining), expiry);
    this.#buffer.push(delivery);
  }

  /** Drops the deliveries whose leases the server reports as lost, and lets the others be yielded. */
  #onAnswer(lost: ReceiptFailure[]): void {
    for (const { receipt, reason } of lost) {
      const delivery = this.#leases.held.get(receipt)?.item;
      this.#leases.held.delete(receipt);
      if (delivery?.isStarted) delivery.lose(leaseLost(reason));
      else if (delivery !== undefined) {
        this.#buffer.splice(this.#buffer.indexOf(delivery), 1);
        // Refunds the attempt, unless another consumer has the message by now.
        if (reason === "EXPIRED" || reason === "TIMED_OUT")
          this.#settler.settle(receipt, { unstarted: true }).catch(() => {});
      }
    }
    this.#notify();
  }

  #nextChange(): Promise<void> {
    return new Promise((resolve) => this.#waiters.push(resolve));
  }

  #notify(): void {
    const waiters = this.#waiters;
    this.#waiters = [];
    for (const resolve of waiters) resolve();
  }
}

/** `PROGRAM@HOST:PID`, where the program is the script's base name. Long parts are cut. */
export function defaultConsumerName(): string {
  const suffix = `@${truncate(hostname(), NAME_BYTES_MAX / 2)}:${process.pid}`;
  const program = basename(process.argv[1] || process.execPath);
  return truncate(program, NAME_BYTES_MAX - Buffer.byteLength(suffix)) + suffix;
}

function byteLimit(count = 0): bigint {
  if (!Number.isInteger(count)) throw invalidArgument(`maxInFlightBytes is ${count}; it must be an integer`);
  return BigInt(count);
}

/** The codes with which reopening the stream would fail again. */
const PERMANENT_CODES = new Set([
  "NOT_FOUND",
  "PERMISSION_DENIED",
  "UNAUTHENTICATED",
  "INVALID_ARGUMENT",
  "FAILED_PRECONDITION",
  "UNIMPLEMENTED",
]);

/** Whether opening the stream again may help. */
function shouldReopen(error: BbqError): boolean {
  if (error.awaitsCredential) return true;
  if (error.permanent || PERMANENT_CODES.has(error.code)) return false;
  return error.code !== "RESOURCE_EXHAUSTED" || error.retryAfterMs !== undefined;
}
