// Subscriptions: messages as they come.
//
// It decides when a stream is opened again, and what the server is told that this consumer still has.
//
// Always true: messages in the application's hands stay leased, whatever becomes of the stream, until they are settled or the server
// says that they are lost. What it did not hand out goes back to the server as if nobody had had it.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Backoff } from "./backoff.js";
import type { Client } from "./client.js";
import type { Connection } from "./connection.js";
import { Delivery } from "./delivery.js";
import { BbqError, leaseLost, unsendable } from "./error.js";
import type { Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import { Leases } from "./leases.js";
import { failures } from "./receipts.js";
import type { Settler } from "./settler.js";
import { duration, durationMs, within } from "./time.js";
import { handedOver } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";

/** What the server takes for 0. */
const IN_FLIGHT_DEFAULT = 100;
/** The most receipts that a stream may begin with. */
const RECEIPTS_MAX = 10_000;
/** A stream that lasted so long was a success: the next one is opened without a long wait. */
const STEADY_MS = 10_000;
/** So many failures in a row are more than a restart. */
const AWAY_AFTER = 5;
/** How long `close` waits for the server. What it did not answer by then goes on until the client is closed. */
const CLOSE_MS = 5_000;

/** What a subscription may differ in from the defaults. */
export interface SubscribeOptions {
  /** The most messages held unsettled: 1 to 10,000, 100 by default. */
  maxInFlight?: number;
  /** The most bytes held unsettled; 16 MiB by default. One message always fits. */
  maxInFlightBytes?: number;
  /** How many messages you work on at once, 1 by default: if the process dies, the attempt counts for no more than these. */
  concurrency?: number;
  /** How long each lease lasts: 1 s to 12 h; what the queue says by default. */
  leaseDurationMs?: number;
  /** What `bbq leases` shows; at most 128 bytes. */
  consumerName?: string;
  /** Whether leases are extended at half their time until their delivery is settled; true by default. */
  autoExtend?: boolean;
  /** Ends the subscription at once: the server gives back all that is unsettled, also what you work on. */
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

/** What a subscription stands on. */
export interface Ground {
  client: Client;
  connection: Connection;
  settler: Settler;
  /** Has all subscriptions that are not over. */
  open: Set<Subscription>;
  deadlineMs: number;
}

/**
 * Messages as they come, each leased to this subscription: `for await (const job of client.subscribe("jobs"))`.
 *
 * It goes on when the connection is lost or the server restarts, and keeps what it has. The loop throws what can't pass by itself: the
 * queue is not there, or the token may not consume from it. Leaving the loop closes the subscription.
 */
export class Subscription implements AsyncIterableIterator<Delivery>, AsyncDisposable {
  readonly #ground: Ground;
  readonly #options: SubscribeOptions;
  readonly #session = randomBytes(16).toString("hex");
  readonly #leases: Leases<Delivery>;
  /** Ends the stream that is read, and its successors. */
  #stream = new AbortController();
  #isReading = false;
  #waiting: Delivery[] = [];
  /** The settlements that hold back what waits. */
  #pauses = 0;
  #state: "open" | "closing" | "returned" | "ended" = "open";
  #error: BbqError | undefined;
  #changed: (() => void)[] = [];
  /** @internal Ends it at once: the server gives back all that is unsettled. */
  readonly end = (): void => {
    this.#waiting = [];
    this.#end();
  };

  /** @internal Told once, each time that the server is away for longer than a moment. */
  waits: (error: BbqError) => void = () => {};

  /** @internal */
  constructor(ground: Ground, options: SubscribeOptions) {
    checkShape("the subscribe options", options, SUBSCRIBE_OPTIONS);
    this.#ground = ground;
    this.#options = options;
    const { client, settler } = ground;
    // An answer that takes longer than what is left of the leases is worth nothing.
    const extend = (receipts: string[], lengthMs: number) =>
      client.withDeadline(lengthMs / 2).extend(settler.queue, receipts, lengthMs);
    const calls = {
      extend: (options.autoExtend ?? true) ? extend : undefined,
      lost: (delivery: Delivery, failure: Parameters<typeof leaseLost>[0]) => {
        delivery.lose(leaseLost(failure));
        this.#endIfIdle();
      },
    };
    this.#leases = new Leases(calls, options.leaseDurationMs);
    ground.open.add(this);
    options.signal?.addEventListener("abort", this.end, { once: true });
    if (options.signal?.aborted) this.end();
    else void this.#read(this.#stream);
  }

  /** The next message; done when the subscription was closed. Throws the error that ended it. */
  async next(): Promise<IteratorResult<Delivery>> {
    const next = await this.take();
    if (!next.done) handedOver(next.value);
    return next;
  }

  /** @internal The same for a worker, whose handler has a span of its own. */
  async take(): Promise<IteratorResult<Delivery>> {
    for (;;) {
      const delivery = this.#pauses === 0 ? this.#waiting.shift() : undefined;
      if (delivery !== undefined) {
        this.#notify();
        // Without a receipt it was settled when it was sent, and nobody else gets it.
        if (delivery.receipt === "" || !this.#leases.isOver(delivery.receipt)) return { done: false, value: delivery };
        this.#leases.release(delivery.receipt);
        continue;
      }
      if (this.#error !== undefined) throw this.#error;
      if (this.#state !== "open") return { done: true, value: undefined };
      await this.#change();
    }
  }

  /** Closes the subscription; a loop that is left calls this. */
  async return(): Promise<IteratorResult<Delivery>> {
    await this.close();
    return { done: true, value: undefined };
  }

  /**
   * Takes no more messages, gives back those that were not handed out, and waits for settlements on their way. Messages in your hands
   * stay leased until you settle them or close the client.
   */
  async close(): Promise<void> {
    if (this.#state === "open") this.#close();
    const returned = async () => {
      while (this.#state === "closing") await this.#change();
    };
    await within(Promise.all([returned(), this.#ground.settler.flush()]), CLOSE_MS);
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** @internal What ended it, if it was an error. */
  get error(): BbqError | undefined {
    return this.#error;
  }

  /** @internal Waits until nothing comes any more: it was closed, or failed. */
  async over(): Promise<void> {
    while (this.#state === "open") await this.#change();
  }

  #close(): void {
    this.#state = "closing";
    const isIdle = this.#leases.size === 0;
    for (const { receipt } of this.#waiting) this.#leases.release(receipt);
    this.#waiting = this.#waiting.filter((delivery) => delivery.receipt === "");
    this.#notify();
    if (isIdle) this.#end();
    else if (this.#isReading) this.#handOver();
  }

  /**
   * Lets another stream take over what is in the application's hands. All else goes back, also what is under way, and no attempt counts.
   * Nacks could not do that: the server would send the messages again at once.
   */
  #handOver(): void {
    const before = this.#stream;
    this.#stream = new AbortController();
    this.#isReading = false;
    void this.#read(this.#stream, before).finally(() => before.abort());
  }

  /** Reads a stream, and opens it again when it is lost, until it is aborted. Ends the one before once it has taken over. */
  async #read(own: AbortController, before?: AbortController): Promise<void> {
    const { connection, deadlineMs } = this.#ground;
    const backoff = new Backoff();
    let failed = 0;
    while (!own.signal.aborted) {
      const opened = performance.now();
      let error = new BbqError("UNAVAILABLE", "the server ended the subscription");
      try {
        const wasOpen = this.#state === "open";
        const request = this.#request();
        const stream = await connection.open(QueueService.method.subscribe, request, own.signal, deadlineMs);
        this.#leases.renew(request.receipts);
        before?.abort();
        this.#isReading = true;
        failed = 0;
        if (!wasOpen) this.#handedOver();
        else if (this.#state === "closing") this.#handOver();
        for await (const { deliveries, lost } of stream) {
          this.#leases.lose(failures(lost));
          if (own === this.#stream) await this.#take(deliveries);
        }
      } catch (reason) {
        error = BbqError.from(reason);
      }
      // Its successor reads on.
      if (own !== this.#stream || own.signal.aborted) return;
      this.#isReading = false;
      if (!reopens(error)) {
        this.#error = error;
        this.#end();
        return;
      }
      failed += 1;
      if (failed === AWAY_AFTER) this.waits(error);
      if (performance.now() - opened >= STEADY_MS) backoff.reset();
      await sleep(backoff.delay(error), undefined, { signal: own.signal }).catch(() => {});
    }
  }

  #request() {
    const options = this.#options;
    return {
      queue: this.#ground.settler.queue,
      session: this.#session,
      receipts: this.#leases.receipts.slice(0, RECEIPTS_MAX),
      closing: this.#state !== "open",
      concurrency: options.concurrency ?? 1,
      consumerName: options.consumerName ?? "",
      maxInFlight: options.maxInFlight ?? 0,
      maxInFlightBytes: bytes(options.maxInFlightBytes),
      ...(options.leaseDurationMs === undefined ? {} : { leaseDuration: duration(options.leaseDurationMs) }),
    };
  }

  /** Hands out what came. All are leased by now, so all are held before the first is handed out. */
  async #take(deliveries: WireDelivery[]): Promise<void> {
    if (this.#state !== "open" || deliveries.length === 0) return;
    const { client, settler } = this.#ground;
    for (const wire of deliveries) {
      const delivery = new Delivery(wire, client, settler, this.#release, this.#pause);
      if (wire.receipt !== "") this.#leases.hold(wire.receipt, delivery, wire.leaseRemaining && durationMs(wire.leaseRemaining));
      this.#waiting.push(delivery);
    }
    this.#notify();
    // Credit bounds what is leased; what is gone once it is sent waits here instead.
    const bound = this.#options.maxInFlight || IN_FLIGHT_DEFAULT;
    while (this.#waiting.length > bound && this.#state === "open") await this.#change();
  }

  readonly #release = (receipt: string): void => {
    this.#leases.release(receipt);
    this.#endIfIdle();
  };

  /** If the next message crashed the process first, the attempt would count for a message that is done, again and again. */
  readonly #pause = (settlement: Promise<void>): void => {
    const resume = () => {
      this.#pauses -= 1;
      this.#notify();
    };
    this.#pauses += 1;
    settlement.then(resume, resume);
  };

  /** The server has given back what was not in the application's hands. */
  #handedOver(): void {
    if (this.#state !== "closing") return;
    this.#state = "returned";
    this.#notify();
    this.#endIfIdle();
  }

  #endIfIdle(): void {
    if (this.#state === "returned" && this.#leases.size === 0) this.#end();
  }

  #end(): void {
    this.#state = "ended";
    this.#ground.open.delete(this);
    this.#options.signal?.removeEventListener("abort", this.end);
    this.#stream.abort();
    this.#waiting = this.#waiting.filter((delivery) => delivery.receipt === "");
    const why = this.#error ?? new BbqError("CANCELLED", "the subscription was ended, and the server gave the message back");
    for (const delivery of this.#leases.clear()) delivery.lose(why);
    this.#notify();
  }

  #change(): Promise<void> {
    return new Promise((resolve) => this.#changed.push(resolve));
  }

  #notify(): void {
    const changed = this.#changed;
    this.#changed = [];
    for (const resolve of changed) resolve();
  }
}

function bytes(count = 0): bigint {
  if (!Number.isInteger(count)) throw unsendable(`${count} is no number of bytes`);
  return BigInt(count);
}

/** What the server says of a subscription that it will say again. */
const HOPELESS = new Set(["NOT_FOUND", "PERMISSION_DENIED", "UNAUTHENTICATED", "INVALID_ARGUMENT", "FAILED_PRECONDITION", "UNIMPLEMENTED"]);

/** Whether opening the stream again may help. */
function reopens(error: BbqError): boolean {
  if (error.final || HOPELESS.has(error.code)) return false;
  return error.code !== "RESOURCE_EXHAUSTED" || error.retryAfterMs !== undefined;
}
