// Deliveries: received messages that can be acked, nacked or extended.
//
// Invariant: a delivery is settled once. Later acks and nacks report the outcome of the first.

import { timestampDate, timestampMs } from "@bufbuild/protobuf/wkt";

import { BbqError, deadlineExceeded, ReceiptError, withCallerStack } from "./error.js";
import { describe } from "./failure.js";
import type { AttemptEnd, Delivery as WireDelivery } from "./gen/bbq/v1/message_pb.js";
import { encodeReport, parseJson, parseText } from "./json.js";
import { type Publishable, type Published, type Target, wireMessages } from "./message.js";
import { checkNack, type Extension, type Nack, type QueueStub } from "./stub.js";
import type { Telemetry } from "./telemetry.js";
import { durationMs, now, waitUpTo } from "./time.js";
import type { Span } from "./tracing.js";
import { checkArgumentCount } from "./validation.js";

/** The server's limits on a result and a progress. */
export const RESULT_BYTES_MAX = 16 * 1024;
const PROGRESS_BYTES_MAX = 1024;

/** Cuts between two UTF-8 characters, which have up to three continuation bytes. */
function cutProgress(progress: Uint8Array): Uint8Array {
  let end = PROGRESS_BYTES_MAX;
  while (end > PROGRESS_BYTES_MAX - 3 && ((progress[end] ?? 0) & 0xc0) === 0x80) end -= 1;
  return progress.subarray(0, end);
}

/** Where a delivery's settlement goes: into a session's heartbeat, a call of its own, or a test's record. */
export interface Settler {
  readonly queue: string;
  readonly stub: Pick<QueueStub, "extendOne" | "startOne" | "transact" | "timeoutMs"> & {
    connection?: { readonly url: string };
  };
  readonly telemetry: Telemetry;
  /** The error that has held up settlements since `time`, unless `settle` rejects with that error itself. */
  errorSince?(time: number): BbqError | undefined;
  /**
   * Acks with `result`, or nacks if there is a `nack`. Rejects with a `ReceiptError` for a stale receipt. An ack `by`
   * the worker holds up no handler, so it may wait for others.
   */
  settle(
    receipt: string,
    nack: Nack | undefined,
    span: Span,
    result?: Uint8Array,
    by?: "worker",
  ): Promise<void>;
  /** Sends a progress in the background. Without this, only `Delivery.extend` sends it. */
  reportProgress?(receipt: string, progress: Uint8Array): void;
  /** Stops renewing the delivery's lease. */
  release(delivery: Delivery): void;
}

/** Settles each delivery with an Ack or Nack call. */
export function directSettler(stub: QueueStub, queue: string): Settler {
  return {
    queue,
    stub,
    telemetry: stub.connection.telemetry,
    async settle(receipt, nack, span, result) {
      const results = result && { [receipt]: result };
      const call = () => (nack ? stub.nack(queue, [receipt], nack) : stub.ack(queue, [receipt], results));
      const [failure] = await span.run(call);
      if (failure !== undefined) throw new ReceiptError(failure);
    },
    release() {},
  };
}

/**
 * The `job` that a handler gets: a message that is leased to this consumer until it is settled or the lease
 * expires.
 *
 * A subscription extends the lease indefinitely unless `autoExtend` is false, so settle every delivery.
 * A delivery from an at-most-once queue is already settled, and acking it does nothing.
 */
export class Delivery {
  /** The id that the publisher gave the message; empty if none. */
  readonly id: string;
  /** The type of the job, as the publisher named it; empty if none. */
  readonly kind: string;
  /** The payload as bytes, even if it was published as a string. `text` and `json` decode it. */
  readonly body: Uint8Array;
  /** The metadata that the publisher set, as in `job.attributes.template`; may be empty. */
  readonly attributes: Readonly<Record<string, string>>;
  /** The key within which a `by-key` queue keeps order; empty if none. */
  readonly orderingKey: string;
  /** The key by which an `unordered` queue shares out deliveries; empty if none. */
  readonly fairnessKey: string;
  /** 0 to 9, higher first. */
  readonly priority: number;
  /** The id that the publisher set for deduplication; empty if none. */
  readonly deduplicationId: string;
  /** The opaque token that settles this delivery, from any client. Empty in an at-most-once queue. */
  readonly receipt: string;
  /** The message's sequence number in its queue. */
  readonly sequence: bigint;
  /** The attempt number, from 1. A snooze, a shutdown and an unstarted delivery do not count. */
  readonly attempt: number;
  /** Whether this is the last attempt that `maxAttempts` allows. A circuit breaker can repeat it. */
  readonly lastAttempt: boolean;
  /** When the message was published, by the server's clock. */
  readonly publishedAt: Date | undefined;
  /** When the lease was due to expire at delivery, by the server's clock. */
  readonly leaseExpiresAt: Date | undefined;
  /** @internal When the message was first due, in milliseconds since the epoch. */
  readonly dueAtMs: number;
  /** @internal When it has waited for a tenth of its first lease, which the processing timeout can shorten. */
  readonly staleAt: number;
  /** @internal */
  readonly previousAttempt: AttemptEnd;
  /** Set if the message may start only once it is acked. */
  readonly #acksFirst: WireDelivery | undefined;
  /** The latest settlement, even if it has failed. */
  #settlement: Promise<void> | undefined;
  #settledNack: Nack | undefined;
  #isReceiptRejected = false;
  #isSettled = false;
  #aborter: AbortController | undefined;
  #cancelled: BbqError | undefined;
  #cancelRequested = false;
  #result: Uint8Array | undefined;
  /** What `ackAndPublish` has returned. A handler that passes it on does not mean it as a result. */
  #confirmations: Published[] | undefined;
  #progress: Uint8Array | undefined;
  /** @internal Called by `cancel`. */
  onCancel: ((reason: BbqError) => void) | undefined;

  /** @internal */
  constructor(
    wire: WireDelivery,
    private readonly settler: Settler,
  ) {
    this.id = wire.message?.id ?? "";
    this.kind = wire.message?.kind ?? "";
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
    this.previousAttempt = wire.previousAttempt;
    this.staleAt = now() + durationMs(wire.leaseRemaining) / 10;
    this.publishedAt = wire.publishedAt && timestampDate(wire.publishedAt);
    this.leaseExpiresAt = wire.leaseExpiresAt && timestampDate(wire.leaseExpiresAt);
    this.dueAtMs = Math.max(
      (this.publishedAt?.getTime() ?? 0) + Math.max(durationMs(wire.message?.delay), 0),
      wire.message?.deliverAt ? timestampMs(wire.message.deliverAt) : 0,
    );
    this.#acksFirst = wire.ackFirst ? wire : undefined;
  }

  /** @internal Names the message in a log line. */
  get label(): string {
    const kind = this.kind === "" ? "" : ` [${this.kind}]`;
    return `message ${this.sequence}${kind} of ${this.queue}`;
  }

  /** @internal */
  get telemetry(): Telemetry {
    return this.settler.telemetry;
  }

  /** @internal Undefined in a test without a server. */
  get url(): string | undefined {
    return this.settler.stub.connection?.url;
  }

  /** The name of the message's queue. */
  get queue(): string {
    return this.settler.queue;
  }

  /** The body as UTF-8. Throws `Permanent` for other bytes, so a worker dead-letters the message. */
  text(): string {
    return parseText(this.body);
  }

  /**
   * The body as JSON. `T` is not checked, unless you pass a `parse` that does: `job.json(Order.parse)`.
   * An integer that a `number` cannot hold is a `bigint`.
   * Throws `Permanent` if the body is not JSON or `parse` throws, so a worker dead-letters the message.
   */
  json<T = unknown>(parse?: (value: unknown) => T): T {
    return parseJson(this.body, parse);
  }

  /**
   * Aborts when work on the message should stop. Pass it to long operations:
   * `fetch(url, { signal: job.signal })`.
   *
   * If the lease was lost or the worker's grace period has ended, returning no longer acks. For the third
   * cause, see `cancelRequested`.
   */
  get signal(): AbortSignal {
    return (this.#aborter ??= new AbortController()).signal;
  }

  /**
   * Whether `Client.cancelMessage` was called for it, which also aborts `signal`. The lease goes on
   * for up to the server's `broker.cancel_grace_ms`, 30 s by default.
   * A throw or a nack ends the message as cancelled, and a return or an ack as succeeded.
   */
  get cancelRequested(): boolean {
    return this.#cancelRequested;
  }

  /**
   * Sets the result that the ack carries, for `Client.getMessage`: bytes, a string, or else JSON. A
   * worker calls this with what the handler returns. It does nothing for a message without an `id`.
   *
   * Never throws. A result that is not JSON, exceeds 16 KiB or comes after the ack is dropped, with a line
   * in the log. So call this before `ackAndPublish`.
   */
  setResult(value: unknown): void {
    if (this.id === "" || this.receipt === "") return;
    const warn = (problem: string) =>
      this.telemetry.logger.error(`the result of ${this.label} is dropped: ${problem}`);
    if (this.#isSettled) {
      if (value !== undefined && value !== this.#confirmations)
        warn("call setResult before you settle the message");
      return;
    }
    this.#result = undefined;
    try {
      if (value !== undefined) this.#result = encodeReport(value, RESULT_BYTES_MAX);
    } catch (error) {
      warn(describe(error));
    }
    if (this.#result !== undefined && this.#result.length > RESULT_BYTES_MAX)
      warn("it exceeds 16 KiB; store it elsewhere, and return its address");
  }

  /**
   * Reports progress for `Client.getMessage`, encoded like a result, without waiting. A worker or
   * subscription sends the latest one within 100 ms; for a delivery from `Client.receive`, the next `extend`
   * does. It is cut to 1 KiB, and ignored without an `id`. Throws INVALID_ARGUMENT if it is not JSON.
   */
  reportProgress(value: unknown): void {
    const progress = cutProgress(encodeReport(value, PROGRESS_BYTES_MAX));
    if (!this.#takesReports) return;
    this.#progress = progress;
    this.settler.reportProgress?.(this.receipt, progress);
  }

  get #takesReports(): boolean {
    return this.id !== "" && this.receipt !== "" && !this.#isSettled;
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
    return this.#settle(undefined, (span) =>
      this.#withDeadline(this.settler.settle(this.receipt, undefined, span, this.#result)),
    );
  }

  /** Requeues the message after `delayMs`, by default the queue's backoff. See `ack`. */
  nack(options: Nack = {}): Promise<void> {
    checkNack(options);
    return this.#settle(options, (span) =>
      this.#withDeadline(this.settler.settle(this.receipt, options, span)),
    );
  }

  /** @internal Acks or nacks for a worker, which waits without a deadline and needs no stack. */
  settleForWorker(nack: Nack | undefined): Promise<void> {
    const result = nack ? undefined : this.#result;
    return this.#settle(nack, (span) => this.settler.settle(this.receipt, nack, span, result, "worker"));
  }

  /** @internal Whether the message is from an at-most-once queue, and must go through `ackBeforeStart`. */
  get needsAckFirst(): boolean {
    return this.#acksFirst !== undefined;
  }

  /** @internal Whether a worker calls `start` instead, which keeps the queue's order. */
  get takesStart(): boolean {
    return this.#acksFirst?.startFirst === true;
  }

  /** @internal Asks whether an ordered at-most-once message may start. If not, gives it back. */
  async start(): Promise<boolean> {
    try {
      this.#takeExtension(await this.settler.stub.startOne(this.queue, this.receipt));
      return true;
    } catch (error) {
      const what = `at-most-once ${this.label}`;
      this.telemetry.logger.error(
        `${what} is skipped, because it could not start: ${(error as Error).message}`,
      );
      this.settleForWorker({ unstarted: true }).catch(() => {});
      return false;
    }
  }

  /** @internal Acks the message. Returns the delivery to process, or undefined if the ack has failed. */
  async ackBeforeStart(): Promise<Delivery | undefined> {
    try {
      await this.settleForWorker(undefined);
    } catch (error) {
      const what = `at-most-once ${this.label}`;
      this.telemetry.logger.error(`${what} is skipped, because its ack failed: ${(error as Error).message}`);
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

  /**
   * Atomically acks this message and publishes others. Returns one confirmation for each, or none if the
   * delivery was already settled. Throws at once for an invalid message. See `ack`.
   */
  ackAndPublish(to: Target, messages: Publishable | Publishable[]): Promise<Published[]> {
    checkArgumentCount(arguments, 2);
    return this.#ackAndPublish(to, messages);
  }

  /** Like `ackAndPublish`, to a topic. Each confirmation's `routed` lists the queues that got it. */
  ackAndPublishToTopic(
    topic: string,
    routingKey: string,
    messages: Publishable | Publishable[],
  ): Promise<Published[]> {
    checkArgumentCount(arguments, 3);
    return this.#ackAndPublish({ topic, routingKey }, messages);
  }

  #ackAndPublish(to: Target, messages: Publishable | Publishable[]): Promise<Published[]> {
    const batch = Array.isArray(messages) ? messages : [messages];
    // A handler that does not await this call must fail too, or its job would be acked without a result.
    wireMessages(to, batch);
    const publishes = [{ to, messages: batch }];
    const results = this.#result ? { [this.receipt]: this.#result } : {};
    const acks = this.receipt === "" ? [] : [{ queue: this.queue, receipts: [this.receipt], results }];
    let confirmations: Published[] = [];
    const commit = async () => {
      [confirmations = []] = await withCallerStack(this.settler.stub.transact({ acks, publishes }));
    };
    if (this.receipt === "") return commit().then(() => confirmations);
    const published = this.#settle(undefined, commit).then(() => (this.#confirmations = confirmations));
    published.catch(() => {});
    return published;
  }

  /** Extends the lease to `leaseDurationMs` from now: 1 s to 12 h. Throws `ReceiptError` if it is lost. */
  async extend(leaseDurationMs: number): Promise<void> {
    if (this.receipt === "") return;
    const extension = this.settler.stub.extendOne(this.queue, this.receipt, leaseDurationMs, this.#progress);
    this.#takeExtension(await withCallerStack(extension));
  }

  #takeExtension({ failure, isCancelled }: Extension): void {
    if (isCancelled) this.requestCancel();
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

  /** @internal The latest settlement's options, if it is a nack. */
  get settledNack(): Nack | undefined {
    return this.#settledNack;
  }

  /** @internal Whether the consumer has lost the message before it could settle it. */
  get isLost(): boolean {
    return this.#isSettled ? this.#isReceiptRejected : this.#cancelled !== undefined;
  }

  /** @internal Why the handler's outcome no longer settles the message, if that is so. */
  get cancelled(): BbqError | undefined {
    return this.#cancelled;
  }

  /** @internal Aborts `signal`, because the consumer no longer holds the message. */
  cancel(reason: BbqError): void {
    if (this.#cancelled !== undefined) return;
    this.#cancelled = reason;
    this.onCancel?.(reason);
    this.abort(reason);
  }

  /** @internal Aborts `signal`, because the server has passed on a CancelMessage. */
  requestCancel(): void {
    this.#cancelRequested = true;
    this.abort(new BbqError("CANCELLED", "the message was cancelled"));
  }

  /** @internal Only aborts `signal`. */
  abort(reason: BbqError): void {
    (this.#aborter ??= new AbortController()).abort(reason);
  }

  /** Starts an ack, or a nack if there is a `nack`. */
  #settle(nack: Nack | undefined, begin: (span: Span) => Promise<void>): Promise<void> {
    if (this.receipt === "") return Promise.resolve();
    if (this.#isSettled) return this.#settlement!;
    const span = this.telemetry.tracing.settle(nack ? "nack" : "ack", this);
    this.#settledNack = nack;
    this.#isSettled = true;
    this.#settlement = span.endWith(begin(span));
    // This also handles the rejection for a caller that does not await it.
    this.#settlement.then(
      () => this.settler.release(this),
      (error: BbqError) => {
        this.#isReceiptRejected = error instanceof ReceiptError || error.reason === "STALE_RECEIPT";
        if (this.#isReceiptRejected) this.settler.release(this);
        else this.#isSettled = false;
      },
    );
    return this.#settlement;
  }

  #withDeadline(settled: Promise<void>): Promise<void> {
    const startedAt = now();
    // The margin lets a call that has the same deadline report its own, more precise error.
    const ended = waitUpTo(settled, this.settler.stub.timeoutMs + 50);
    return withCallerStack(
      ended.then((isInTime) =>
        isInTime ? settled : Promise.reject(deadlineExceeded().after(this.settler.errorSince?.(startedAt))),
      ),
    );
  }
}
