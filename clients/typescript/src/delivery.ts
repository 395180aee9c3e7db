// Deliveries: received messages that can be acked, nacked or extended.
//
// Invariant: a delivery is settled once. Later acks and nacks report the outcome of the first.

import { timestampDate } from "@bufbuild/protobuf/wkt";

import { type BbqError, deadlineExceeded, ReceiptError, withCallerStack } from "./error.js";
import type { Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { parseJson } from "./json.js";
import { type Publishable, type Published, type Target, wireMessages } from "./message.js";
import { checkNack, type Nack, type QueueStub } from "./stub.js";
import { waitUpTo } from "./time.js";
import { settle, type Span } from "./tracing.js";
import { checkArgumentCount } from "./validation.js";

const UTF8 = new TextDecoder();

/** Where a delivery's settlement goes: into a session's heartbeat, a call of its own, or a test's record. */
export interface Settler {
  readonly queue: string;
  readonly stub: Pick<QueueStub, "extend" | "transact" | "timeoutMs">;
  /** Acks, or nacks if there is a `nack`. Rejects with a `ReceiptError` if the receipt is stale. */
  settle(receipt: string, nack: Nack | undefined, span: Span): Promise<void>;
  /** Stops renewing the delivery's lease. */
  release(delivery: Delivery): void;
}

/** Settles each delivery with an Ack or Nack call. */
export function directSettler(stub: QueueStub, queue: string): Settler {
  return {
    queue,
    stub,
    async settle(receipt, nack, span) {
      const call = () => (nack ? stub.nack(queue, [receipt], nack) : stub.ack(queue, [receipt]));
      const [failure] = await span.run(call);
      if (failure !== undefined) throw new ReceiptError(failure);
    },
    release() {},
  };
}

/**
 * A message that is leased to this consumer until it is settled or the lease expires.
 *
 * A subscription extends the lease indefinitely unless `autoExtend` is false, so settle every delivery.
 * A delivery from an at-most-once queue is already settled, and acking it does nothing.
 */
export class Delivery {
  readonly body: Uint8Array;
  readonly attributes: Readonly<Record<string, string>>;
  readonly orderingKey: string;
  /** The key by which an `unordered` queue shares out deliveries; empty if none. */
  readonly fairnessKey: string;
  readonly priority: number;
  readonly deduplicationId: string;
  /** The opaque token that settles this delivery, from any client. Empty in an at-most-once queue. */
  readonly receipt: string;
  /** The message's sequence number in its queue. */
  readonly sequence: bigint;
  /** The attempt number, from 1. A snooze, a shutdown and an unstarted delivery do not count. */
  readonly attempt: number;
  /** Whether this is the last attempt that the queue's `maxAttempts` allows. */
  readonly lastAttempt: boolean;
  /** When the message was published, by the server's clock. */
  readonly publishedAt: Date | undefined;
  /** When the lease was due to expire at delivery, by the server's clock. */
  readonly leaseExpiresAt: Date | undefined;
  /** Set if the message may start only once it is acked. */
  readonly #acksFirst: WireDelivery | undefined;
  /** The latest settlement, even if it has failed. */
  #settlement: Promise<void> | undefined;
  #isSettled = false;
  #aborter: AbortController | undefined;
  #cancelled: BbqError | undefined;
  /** @internal Called when `signal` aborts. */
  onCancel: ((reason: BbqError) => void) | undefined;

  /** @internal */
  constructor(
    wire: WireDelivery,
    private readonly settler: Settler,
  ) {
    this.body = wire.message?.body ?? new Uint8Array();
    this.attributes = wire.message?.attributes ?? {};
    this.orderingKey = wire.message?.orderingKey ?? "";
    this.fairnessKey = wire.message?.fairnessKey ?? "";
    this.priority = wire.message?.priority ?? 0;
    this.deduplicationId = wire.message?.deduplicationId ?? "";
    this.receipt = wire.receipt;
    this.sequence = wire.sequence;
    this.attempt = wire.attempt;
    this.lastAttempt = wire.lastAttempt;
    this.publishedAt = wire.publishedAt && timestampDate(wire.publishedAt);
    this.leaseExpiresAt = wire.leaseExpiresAt && timestampDate(wire.leaseExpiresAt);
    this.#acksFirst = wire.ackFirst ? wire : undefined;
  }

  /** The name of the message's queue. */
  get queue(): string {
    return this.settler.queue;
  }

  /** The body as UTF-8. */
  text(): string {
    return UTF8.decode(this.body);
  }

  /**
   * The body as JSON. `T` is not checked, unless you pass a `parse` that does: `job.json(Order.parse)`.
   * Throws `Permanent` if the body is not JSON or `parse` throws, so a worker dead-letters the message.
   */
  json<T = unknown>(parse?: (value: unknown) => T): T {
    return parseJson(this.body, parse);
  }

  /**
   * Aborts when work on the message should stop: the lease was lost, or the worker's grace period has ended.
   * Pass it to long operations: `fetch(url, { signal: job.signal })`. After an abort, returning does not ack.
   */
  get signal(): AbortSignal {
    if (this.#aborter === undefined) {
      this.#aborter = new AbortController();
      if (this.#cancelled !== undefined) this.#aborter.abort(this.#cancelled);
    }
    return this.#aborter.signal;
  }

  /**
   * Removes the message from the queue. Rejects with a `ReceiptError` if the message was redelivered or
   * dead-lettered. If the promise is not awaited, the ack is still sent, and a failure is ignored.
   *
   * Only the first settlement counts: a later one has the same outcome. After a failure other than a
   * rejected receipt, the delivery can be settled again. A subscription keeps sending an ack or nack whose
   * deadline has passed.
   */
  ack(): Promise<void> {
    return this.#settle("ack", (span) =>
      this.#withDeadline(this.settler.settle(this.receipt, undefined, span)),
    );
  }

  /** Requeues the message after `delayMs`, by default the queue's backoff. See `ack`. */
  nack(options: Nack = {}): Promise<void> {
    checkNack(options);
    return this.#settle("nack", (span) =>
      this.#withDeadline(this.settler.settle(this.receipt, options, span)),
    );
  }

  /** @internal Acks or nacks for a worker, which waits without a deadline and needs no stack. */
  settleForWorker(nack: Nack | undefined): Promise<void> {
    return this.#settle(nack ? "nack" : "ack", (span) => this.settler.settle(this.receipt, nack, span));
  }

  /** @internal Whether the message is from an at-most-once queue, and must go through `ackBeforeStart`. */
  get needsAckFirst(): boolean {
    return this.#acksFirst !== undefined;
  }

  /** @internal Acks the message. Returns the delivery to process, or undefined if the ack has failed. */
  async ackBeforeStart(): Promise<Delivery | undefined> {
    try {
      await this.settleForWorker(undefined);
    } catch (error) {
      const what = `at-most-once message ${this.sequence} of ${this.queue}`;
      console.error(`bbq: ${what} is skipped, because its ack failed: ${(error as Error).message}`);
      return undefined;
    }
    const acked = { ...this.#acksFirst!, receipt: "", ackFirst: false };
    delete acked.leaseExpiresAt;
    return new Delivery(acked, this.settler);
  }

  /** Requeues the message after `delayMs`, without counting the attempt. See `ack`. */
  snooze(delayMs: number): Promise<void> {
    return this.nack({ snooze: true, delayMs });
  }

  /** Dead-letters the message immediately, without further attempts. See `ack`. */
  deadLetter(reason = ""): Promise<void> {
    return this.nack({ deadLetter: true, reason });
  }

  /** Atomically acks this message and publishes others. Throws at once for an invalid message. See `ack`. */
  ackAndPublish(to: Target, messages: Publishable | Publishable[]): Promise<void> {
    checkArgumentCount(arguments, 2);
    return this.#ackAndPublish(to, messages, () => {});
  }

  /**
   * Like `ackAndPublish`, to a topic. Each result's `routed` lists the queues that got that message. There
   * are no results if the delivery was already settled.
   */
  ackAndPublishToTopic(
    topic: string,
    routingKey: string,
    messages: Publishable | Publishable[],
  ): Promise<Published[]> {
    checkArgumentCount(arguments, 3);
    let results: Published[] = [];
    const settled = this.#ackAndPublish({ topic, routingKey }, messages, (all) => (results = all));
    const published = settled.then(() => results);
    published.catch(() => {});
    return published;
  }

  #ackAndPublish(
    to: Target,
    messages: Publishable | Publishable[],
    onResults: (results: Published[]) => void,
  ): Promise<void> {
    const batch = Array.isArray(messages) ? messages : [messages];
    // A handler that does not await this call must fail too, or its job would be acked without a result.
    wireMessages(to, batch);
    const publishes = [{ to, messages: batch }];
    const acks = this.receipt === "" ? [] : [{ queue: this.queue, receipts: [this.receipt] }];
    const commit = async () => {
      const [results = []] = await withCallerStack(this.settler.stub.transact({ acks, publishes }));
      onResults(results);
    };
    return this.receipt === "" ? commit() : this.#settle("ack", commit);
  }

  /** Extends the lease to `leaseDurationMs` from now: 1 s to 12 h. Throws `ReceiptError` if it is lost. */
  async extend(leaseDurationMs: number): Promise<void> {
    if (this.receipt === "") return;
    const [failure] = await withCallerStack(
      this.settler.stub.extend(this.queue, [this.receipt], leaseDurationMs),
    );
    if (failure !== undefined) throw new ReceiptError(failure);
  }

  /** Whether an ack or nack is pending or complete. */
  get settled(): boolean {
    return this.#isSettled;
  }

  /** @internal The latest settlement, even if it has failed. */
  get settlement(): Promise<void> | undefined {
    return this.#settlement;
  }

  /** @internal The reason with which `signal` aborted, if it did. */
  get cancelled(): BbqError | undefined {
    return this.#cancelled;
  }

  /** @internal Aborts `signal`. */
  cancel(reason: BbqError): void {
    if (this.#cancelled !== undefined) return;
    this.#cancelled = reason;
    this.onCancel?.(reason);
    this.#aborter?.abort(reason);
  }

  #settle(operation: "ack" | "nack", begin: (span: Span) => Promise<void>): Promise<void> {
    if (this.receipt === "") return Promise.resolve();
    if (this.#isSettled) return this.#settlement!;
    const span = settle(operation, this);
    this.#isSettled = true;
    this.#settlement = span.endWith(begin(span));
    // This also handles the rejection for a caller that does not await it.
    this.#settlement.then(
      () => this.settler.release(this),
      (error: BbqError) => {
        if (error instanceof ReceiptError || error.reason === "STALE_RECEIPT") this.settler.release(this);
        else this.#isSettled = false;
      },
    );
    return this.#settlement;
  }

  #withDeadline(settled: Promise<void>): Promise<void> {
    // The margin lets a call that has the same deadline report its own, more precise error.
    const ended = waitUpTo(settled, this.settler.stub.timeoutMs + 50);
    return withCallerStack(
      ended.then((isInTime) => (isInTime ? settled : Promise.reject(deadlineExceeded()))),
    );
  }
}
