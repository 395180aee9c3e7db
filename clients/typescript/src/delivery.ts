// Deliveries: messages in this consumer's hands.
//
// It decides what settling one means. It never calls the server itself.

import { timestampDate } from "@bufbuild/protobuf/wkt";

import type { Client } from "./client.js";
import { type BbqError, ReceiptError } from "./error.js";
import type { Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { type Publishable, type Target, wireMessages } from "./message.js";
import { checkNack, type Nack, type Settler } from "./settler.js";
import { settle, type Span } from "./tracing.js";
import { checkArgumentCount } from "./validation.js";

/**
 * A message, leased to this consumer until it is settled or the lease ends.
 *
 * The lease of one from a subscription is extended until it is settled, unless that was switched off. So each has to be settled some
 * time. One of an at-most-once queue is settled already: acking it does nothing.
 */
export class Delivery {
  readonly body: Uint8Array;
  readonly attributes: Readonly<Record<string, string>>;
  readonly orderingKey: string;
  readonly priority: number;
  readonly deduplicationId: string;
  /** The right to settle this delivery, from anywhere; opaque text. Empty in an at-most-once queue. */
  readonly receipt: string;
  /** The message's number in its queue. */
  readonly sequence: bigint;
  /** 1 for the first attempt, one more for each after it in which work began. */
  readonly attempt: number;
  /** Whether there is no attempt after this one. */
  readonly lastAttempt: boolean;
  /** When the message was published, by the server's clock. */
  readonly publishedAt: Date | undefined;
  /** When the lease ends unless it is extended, by the server's clock; as of the delivery. */
  readonly leaseExpiresAt: Date | undefined;
  #settlement: Promise<void> | undefined;
  #aborter: AbortController | undefined;
  #cancelled: BbqError | undefined;
  #lost = false;

  /** @internal `release` is told when the lease need not be kept any more. `pause` holds back other messages until a settlement ends. */
  constructor(
    wire: WireDelivery,
    private readonly client: Client,
    private readonly settler: Settler,
    private readonly release?: (receipt: string) => void,
    private readonly pause?: (settlement: Promise<void>) => void,
  ) {
    this.body = wire.message?.body ?? new Uint8Array();
    this.attributes = wire.message?.attributes ?? {};
    this.orderingKey = wire.message?.orderingKey ?? "";
    this.priority = wire.message?.priority ?? 0;
    this.deduplicationId = wire.message?.deduplicationId ?? "";
    this.receipt = wire.receipt;
    this.sequence = wire.sequence;
    this.attempt = wire.attempt;
    this.lastAttempt = wire.lastAttempt;
    this.publishedAt = wire.publishedAt && timestampDate(wire.publishedAt);
    this.leaseExpiresAt = wire.leaseExpiresAt && timestampDate(wire.leaseExpiresAt);
  }

  /** The queue it came from. */
  get queue(): string {
    return this.settler.queue;
  }

  /** The body as UTF-8. */
  text(): string {
    return new TextDecoder().decode(this.body);
  }

  /**
   * Aborted when work on the message should stop: its lease was lost, so that another consumer may have it, or the worker's grace time is
   * over. Pass it on to what takes long: `fetch(url, { signal: job.signal })`.
   */
  get signal(): AbortSignal {
    if (this.#aborter === undefined) {
      this.#aborter = new AbortController();
      if (this.#cancelled !== undefined) this.#aborter.abort(this.#cancelled);
    }
    return this.#aborter.signal;
  }

  /**
   * Settles the message for good. It is on its way when this returns; awaiting it tells what became of it.
   *
   * The first settlement of a delivery counts: any further one has the outcome of the first. After one that failed another may be tried.
   */
  ack(): Promise<void> {
    return this.#settle("ack", (span) => this.settler.settle(this.receipt, undefined, span));
  }

  /** Gives the message back for another attempt, after the queue's backoff or a delay of its own. See `ack`. */
  nack(how: Nack = {}): Promise<void> {
    checkNack(how);
    return this.#settle("nack", (span) => this.settler.settle(this.receipt, how, span));
  }

  /** Gives the message up: it goes to the queue's dead-letter queue, with the reason. See `ack`. */
  deadLetter(reason = ""): Promise<void> {
    return this.nack({ deadLetter: true, reason });
  }

  /** Acks the message and publishes others in one step: all of it happens, once, or nothing. See `ack`. */
  ackAndPublish(to: Target, messages: Publishable | Publishable[]): Promise<void> {
    const batch = Array.isArray(messages) ? messages : [messages];
    // Throws synchronously: a handler that does not await this call must fail too, or its job would be acked.
    checkArgumentCount(arguments, 2);
    wireMessages(to, batch);
    const publishes = [{ to, messages: batch }];
    if (this.receipt === "") return this.client.transact({ publishes }).then(() => {});
    const acks = [{ queue: this.queue, receipts: [this.receipt] }];
    return this.#settle("ack", () => this.client.transact({ acks, publishes }).then(() => {}));
  }

  /** Moves the end of the lease to `leaseDurationMs` from now: 1 s to 12 h. */
  async extend(leaseDurationMs: number): Promise<void> {
    if (this.receipt === "") return;
    const [failure] = await this.client.extend(this.queue, [this.receipt], leaseDurationMs);
    if (failure !== undefined) throw new ReceiptError(failure);
  }

  /** Whether it was settled here, or is about to be. */
  get settled(): boolean {
    return this.#settlement !== undefined;
  }

  /** @internal What became of the settlement; nothing if there was none. */
  get settlement(): Promise<void> | undefined {
    return this.#settlement;
  }

  /** @internal Why work on it should stop. */
  get cancelled(): BbqError | undefined {
    return this.#cancelled;
  }

  /** @internal Whether the consumer no longer holds it. */
  get lost(): boolean {
    return this.#lost;
  }

  /** @internal Asks to stop working on it. */
  cancel(why: BbqError): void {
    if (this.#cancelled !== undefined) return;
    this.#cancelled = why;
    this.#aborter?.abort(why);
  }

  /** @internal The consumer no longer holds it. */
  lose(why: BbqError): void {
    this.#lost = true;
    this.cancel(why);
  }

  /** @internal Lets the lease run out: nobody will settle it any more. */
  abandon(): void {
    this.release?.(this.receipt);
  }

  #settle(how: "ack" | "nack", begin: (span: Span) => Promise<void>): Promise<void> {
    if (this.receipt === "") return Promise.resolve();
    if (this.#settlement !== undefined) return this.#settlement;
    const span = settle(how, this);
    const settlement = span.endsWith(begin(span));
    this.#settlement = settlement;
    if (this.attempt > 1 || this.lastAttempt) this.pause?.(settlement);
    // The lease is kept until the settlement is answered, and after one that failed.
    settlement.then(
      () => this.abandon(),
      (error: BbqError) => {
        const isStale = error instanceof ReceiptError || error.reason === "STALE_RECEIPT";
        if (isStale) this.abandon();
        else this.#settlement = undefined;
      },
    );
    return settlement;
  }
}
