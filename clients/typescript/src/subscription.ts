// Subscriptions: a stream of deliveries that survives reconnects.
//
// Invariants:
// - A delivery that was yielded stays leased across reconnects, until it is settled or reported as lost.
// - Closing requeues the deliveries that were not yielded, without counting an attempt.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Delivery } from "./delivery.js";
import { BbqError, leaseLost, invalidArgument } from "./error.js";
import type { Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import { Leases } from "./leases.js";
import type { Settler } from "./settler.js";
import { failures, RECEIPTS_MAX } from "./stub.js";
import { Backoff, duration, durationMs, waitUpTo } from "./time.js";
import { recordReceive } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";

/** The server's default for a `maxInFlight` of 0. */
const IN_FLIGHT_DEFAULT = 100;
/** A stream that lasted this long resets the backoff. */
const BACKOFF_RESET_AFTER_MS = 10_000;
/** This many consecutive failures are an outage rather than a restart. */
const OUTAGE_FAILURES = 5;
/** How long `close` waits for the server. Pending work continues until the client is closed. */
const CLOSE_TIMEOUT_MS = 5_000;

/** Options of `Client.subscribe`. */
export interface SubscribeOptions {
  /** The maximum number of unsettled messages: 1 to 10,000. Default: 100. */
  maxInFlight?: number;
  /** The maximum size of the unsettled messages. Default: 16 MiB. One message always fits. */
  maxInFlightBytes?: number;
  /**
   * How many messages you work on at once. If the process dies, only that many attempts count. Default: 1.
   */
  concurrency?: number;
  /** The lease duration: 1 s to 12 h. Default: the queue's setting. */
  leaseDurationMs?: number;
  /** The name that `bbq leases` shows, at most 128 bytes. */
  consumerName?: string;
  /** Whether leases are extended until their messages are settled. Default: true. */
  autoExtend?: boolean;
  /**
   * Ends the subscription immediately. The server requeues all unsettled messages, including yielded ones.
   */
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
  readonly #session = randomBytes(16).toString("hex");
  readonly #leases: Leases<Delivery>;
  /** Aborts the current stream and stops reopening it. */
  #stream = new AbortController();
  #isReading = false;
  #buffer: Delivery[] = [];
  /** The number of pending settlements that block further deliveries; see `#pause`. */
  #pauses = 0;
  /** "closing" waits for the server to requeue the buffer. "draining" waits for the remaining settlements. */
  #state: "open" | "closing" | "draining" | "ended" = "open";
  #error: BbqError | undefined;
  #waiters: (() => void)[] = [];
  /** @internal Ends the subscription immediately. The server requeues all unsettled messages. */
  readonly end = (): void => {
    this.#buffer = [];
    this.#end();
  };

  /** @internal Called once per outage of the server. */
  onOutage: (error: BbqError) => void = () => {};

  /** @internal The subscription is in `active` until it has ended. */
  constructor(settler: Settler, active: Set<Subscription>, options: SubscribeOptions) {
    checkShape("the subscribe options", options, SUBSCRIBE_OPTIONS);
    this.#settler = settler;
    this.#active = active;
    this.#options = options;
    // A response that arrives after the leases have expired is useless.
    const extend = (receipts: string[], lengthMs: number) =>
      settler.stub.withDeadline(lengthMs / 2).extend(settler.queue, receipts, lengthMs);
    const calls = {
      extend: (options.autoExtend ?? true) ? extend : undefined,
      lost: (delivery: Delivery, failure: Parameters<typeof leaseLost>[0]) => {
        delivery.lose(leaseLost(failure));
        this.#endIfIdle();
      },
    };
    this.#leases = new Leases(calls, options.leaseDurationMs);
    active.add(this);
    options.signal?.addEventListener("abort", this.end, { once: true });
    if (options.signal?.aborted) this.end();
    else void this.#read(this.#stream);
  }

  /** The next delivery, or done once the subscription is closed. Throws the error that ended it. */
  async next(): Promise<IteratorResult<Delivery>> {
    const next = await this.take();
    if (!next.done) recordReceive(next.value);
    return next;
  }

  /** @internal Like `next`, without the receive span: a worker records its own. */
  async take(): Promise<IteratorResult<Delivery>> {
    for (;;) {
      const delivery = this.#pauses === 0 ? this.#buffer.shift() : undefined;
      if (delivery !== undefined) {
        this.#notify();
        // An at-most-once delivery has no receipt and no lease that could expire.
        if (delivery.receipt === "" || !this.#leases.hasExpired(delivery.receipt))
          return { done: false, value: delivery };
        this.#leases.release(delivery.receipt);
        continue;
      }
      if (this.#error !== undefined) throw this.#error;
      if (this.#state !== "open") return { done: true, value: undefined };
      await this.#nextChange();
    }
  }

  /** Closes the subscription. `for await` calls this when the loop is left. */
  async return(): Promise<IteratorResult<Delivery>> {
    await this.close();
    return { done: true, value: undefined };
  }

  /**
   * Stops yielding, requeues the buffered messages, and waits up to 5 s for pending settlements. Messages
   * that were already yielded stay leased until you settle them or close the client.
   */
  async close(): Promise<void> {
    if (this.#state === "open") this.#close();
    const requeued = async () => {
      while (this.#state === "closing") await this.#nextChange();
    };
    await waitUpTo(Promise.all([requeued(), this.#settler.flush()]), CLOSE_TIMEOUT_MS);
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
    while (this.#state === "open") await this.#nextChange();
  }

  #close(): void {
    this.#state = "closing";
    const isIdle = this.#leases.size === 0;
    for (const { receipt } of this.#buffer) this.#leases.release(receipt);
    this.#buffer = this.#buffer.filter((delivery) => delivery.receipt === "");
    this.#notify();
    if (isIdle) this.#end();
    else if (this.#isReading) this.#replaceStream();
  }

  /**
   * Replaces the stream with a closing one, which keeps only the leases that the application holds. The
   * server requeues all others without counting an attempt. After nacks, it would redeliver them at once.
   */
  #replaceStream(): void {
    const previous = this.#stream;
    this.#stream = new AbortController();
    this.#isReading = false;
    void this.#read(this.#stream, previous).finally(() => previous.abort());
  }

  /** Reads and reopens the stream until `controller` aborts. Aborts `previous` once it has taken over. */
  async #read(controller: AbortController, previous?: AbortController): Promise<void> {
    const { connection, deadlineMs } = this.#settler.stub;
    const backoff = new Backoff();
    let failed = 0;
    while (!controller.signal.aborted) {
      const opened = performance.now();
      let error = new BbqError("UNAVAILABLE", "the server ended the subscription");
      try {
        const wasOpen = this.#state === "open";
        const request = this.#request();
        const stream = await connection.open(
          QueueService.method.subscribe,
          request,
          controller.signal,
          deadlineMs,
        );
        this.#leases.renew(request.receipts);
        previous?.abort();
        this.#isReading = true;
        failed = 0;
        if (!wasOpen) this.#onRequeued();
        else if (this.#state === "closing") this.#replaceStream();
        for await (const { deliveries, lost } of stream) {
          this.#leases.lose(failures(lost));
          if (controller === this.#stream) await this.#receive(deliveries);
        }
      } catch (reason) {
        error = BbqError.from(reason);
      }
      // Another reader has taken over, or the subscription has ended.
      if (controller !== this.#stream || controller.signal.aborted) return;
      this.#isReading = false;
      if (!shouldReopen(error)) {
        this.#error = error;
        this.#end();
        return;
      }
      failed += 1;
      if (failed === OUTAGE_FAILURES) this.onOutage(error);
      if (performance.now() - opened >= BACKOFF_RESET_AFTER_MS) backoff.reset();
      await sleep(backoff.delay(error), undefined, { signal: controller.signal }).catch(() => {});
    }
  }

  #request() {
    const options = this.#options;
    return {
      queue: this.#settler.queue,
      session: this.#session,
      receipts: this.#leases.receipts.slice(0, RECEIPTS_MAX),
      closing: this.#state !== "open",
      concurrency: options.concurrency ?? 1,
      consumerName: options.consumerName ?? "",
      maxInFlight: options.maxInFlight ?? 0,
      maxInFlightBytes: byteLimit(options.maxInFlightBytes),
      ...(options.leaseDurationMs === undefined ? {} : { leaseDuration: duration(options.leaseDurationMs) }),
    };
  }

  /** Buffers a response's deliveries. All their leases are tracked before the first one is yielded. */
  async #receive(deliveries: WireDelivery[]): Promise<void> {
    if (this.#state !== "open" || deliveries.length === 0) return;
    for (const wire of deliveries) {
      const delivery = new Delivery(wire, this.#settler, this.#release, this.#pause);
      if (wire.receipt !== "")
        this.#leases.hold(wire.receipt, delivery, wire.leaseRemaining && durationMs(wire.leaseRemaining));
      this.#buffer.push(delivery);
    }
    this.#notify();
    // Credit bounds leased messages only. At-most-once messages need backpressure on the stream instead.
    const limit = this.#options.maxInFlight || IN_FLIGHT_DEFAULT;
    while (this.#buffer.length > limit && this.#state === "open") await this.#nextChange();
  }

  readonly #release = (receipt: string): void => {
    this.#leases.release(receipt);
    this.#endIfIdle();
  };

  /**
   * Yields nothing until the settlement of a redelivery or last attempt completes. If the next message
   * crashed the process first, the finished message would use up attempts too.
   */
  readonly #pause = (settlement: Promise<void>): void => {
    const resume = () => {
      this.#pauses -= 1;
      this.#notify();
    };
    this.#pauses += 1;
    settlement.then(resume, resume);
  };

  /** The server has accepted the closing stream and requeued the buffered messages. */
  #onRequeued(): void {
    if (this.#state !== "closing") return;
    this.#state = "draining";
    this.#notify();
    this.#endIfIdle();
  }

  #endIfIdle(): void {
    if (this.#state === "draining" && this.#leases.size === 0) this.#end();
  }

  #end(): void {
    this.#state = "ended";
    this.#active.delete(this);
    this.#options.signal?.removeEventListener("abort", this.end);
    this.#stream.abort();
    this.#buffer = this.#buffer.filter((delivery) => delivery.receipt === "");
    const reason =
      this.#error ??
      new BbqError("CANCELLED", "the subscription was ended, and the server requeued the message");
    for (const delivery of this.#leases.clear()) delivery.lose(reason);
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
  if (error.permanent || PERMANENT_CODES.has(error.code)) return false;
  return error.code !== "RESOURCE_EXHAUSTED" || error.retryAfterMs !== undefined;
}
