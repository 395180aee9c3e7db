// A consumer's session on one queue: a Subscribe stream that brings messages, and a Heartbeat that settles
// them, renews their leases and says how much more the consumer can take. See docs/reference/protocol.md.
//
// Invariants:
// - One regular heartbeat is in flight. Extra heartbeats beside it carry only settlements and the status.
// - A settlement is in one heartbeat at a time, and stays pending until a heartbeat with it is answered.
// - A message starts only while the last renewal is known to be in effect.
// - Only the server ends a lease. Nothing is cancelled because the server is out of reach.
// - An exception in one of the loops becomes the session's `error`.

import { hostname } from "node:os";
import { basename } from "node:path";

import { Delivery, directSettler, type Settler } from "./delivery.js";
import { BbqError, invalidArgument, leaseLost, ReceiptError, type ReceiptFailure } from "./error.js";
import { QueueService, type SubscribeResponse, WorkerState } from "./gen/bbq/v1/queue_service_pb.js";
import {
  failures,
  type Nack,
  type QueueStub,
  RECEIPTS_MAX,
  type Results,
  wireLease,
  wireNack,
} from "./stub.js";
import type { Telemetry } from "./telemetry.js";
import { after, Backoff, type Condition, durationMs, now } from "./time.js";
import { NO_SPAN, type Span } from "./tracing.js";
import { type Shape, truncate } from "./validation.js";

const { method } = QueueService;

/** The default of `maxInFlight`. The server's own is one message at a time. */
const IN_FLIGHT_DEFAULT = 100;
/** How long the server may take to answer a heartbeat, or to send the first response of a stream. */
const ANSWER_TIMEOUT_MS = 10_000;
/** The settlements of one heartbeat. They keep it below 1 MiB, which is nginx's default limit. */
const SETTLEMENTS_MAX = 5_000;
const NACK_GROUPS_MAX = 250;
/** A heartbeat takes no further result, or progress, once it has this many bytes of them. */
const RESULTS_BYTES_MAX = 128 * 1024;
const PROGRESS_BYTES_MAX = 64 * 1024;
/** How long an ack waits for others, while the server allows that and settlements are at least this frequent. */
const ACK_DELAY_MS = 10;
/** The least time from any heartbeat to an extra one. */
const EXTRA_INTERVAL_MS = 2;
/** A consumer with more pending settlements is busy, and saves CPU time with full heartbeats. It sends no extra one. */
const EXTRA_PENDING_MAX = 32;
/** How long a progress waits for later ones. */
const PROGRESS_DELAY_MS = 100;
/** A stream that has lasted this long resets the backoff. */
const STABLE_STREAM_MS = 1_000;
/** An outage is logged once it has lasted this long. */
const OUTAGE_LOG_MS = 3_000;
/** How long `leave` tries to reach the server. */
const LEAVE_TIMEOUT_MS = 2_000;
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

/** The worker or subscription that takes a session's messages. */
export interface Owner {
  /** Notified whenever a message may have become startable, or the session has drained or failed. */
  readonly changed: Condition;
  /** How many messages the server may send beyond `maxInFlight`. */
  readonly maxPrefetch: number;
  /** The same for all queues of a worker, so that the server sees its crash as one event. */
  readonly sessionId: string;
  /** The number of this queue's running handlers that hold no lease. */
  busySlots(): number;
}

/** An ack, or a nack, that the server has not answered yet. */
interface Settlement {
  receipt: string;
  nack: Nack | undefined;
  /** The message's result, for an ack. */
  value?: Uint8Array | undefined;
  /** Whether a heartbeat in flight has it. */
  isSent: boolean;
  /** Unset if the session itself returns an unstarted message. Ending the session has the same effect. */
  result?: { span: Span; promise: Promise<void>; resolve(): void; reject(error: BbqError): void };
}

/** One Subscribe call. */
class Stream {
  readonly aborter = new AbortController();
  /** When its first response arrived. */
  openedAt: number | undefined;
  lastResponse = 0n;
}

export class Session implements Settler {
  /** The error that has ended the stream or the heartbeats for good. The owner then stops the session. */
  error: BbqError | undefined;
  #state = WorkerState.WORKING;
  /** Aborts when the session has ended. */
  readonly #ended = new AbortController();
  #stream: Stream | undefined;
  #hasOpened = false;
  /** When the latest outage began, and whether it was logged and its end was not. */
  #outage = { since: now(), isLogged: false };

  /** The messages that have not started. */
  #waiting: Delivery[] = [];
  /** Whether `returnStale` has returned messages, and none has started since. */
  #hasReturnedStale = false;
  /** The messages that have started and have no ack or nack, by receipt. */
  readonly #started = new Map<string, Delivery>();
  readonly #pending = new Map<string, Settlement>();
  /** The latest unsent progress, by receipt. */
  readonly #progress = new Map<string, Uint8Array>();

  /** Until when the leases of the waiting messages certainly last. */
  #validUntil = 0;
  #heartbeatNumber = 0n;
  #isHeartbeatDue = false;
  #isRenewalDue = false;
  #isBeating = false;
  #lastSentAt = 0;
  /** Whether a regular heartbeat is on its first attempt, and no extra one has failed since it began. */
  #allowsExtras = false;
  #isExtraScheduled = false;
  #reportedBusySlots = 0;
  #stopRenewalTimer = () => {};
  #stopProgressTimer: (() => void) | undefined;
  /** `acksMayWait` of the latest deliveries. */
  #acksMayWait = false;
  #lastSettledAt = -Infinity;
  /** Set while an ack waits for others. */
  #stopAckTimer: (() => void) | undefined;

  /** Opens the stream, in the background. */
  constructor(
    readonly stub: QueueStub,
    readonly queue: string,
    private readonly options: SubscribeOptions,
    private readonly owner: Owner,
    readonly telemetry: Telemetry,
  ) {
    // Deferred, so that the owner is fully constructed when it is asked for its busy slots.
    process.nextTick(() => this.#spawn(this.#readStreams()));
  }

  /** Whether `take` has a message. */
  get canStart(): boolean {
    return this.#waiting.length > 0 && now() < this.#validUntil;
  }

  /** Starts the oldest waiting message, if it may start. The owner must settle or `release` it. */
  take(): Delivery | undefined {
    if (!this.canStart) return undefined;
    const delivery = this.#waiting.shift()!;
    this.#hasReturnedStale = false;
    this.#started.set(delivery.receipt, delivery);
    return delivery;
  }

  /**
   * Returns the waiting messages if a blocked event loop has held them up, because the queue's processing timeout
   * counts from the delivery. The next message starts in any case, or another queue's jobs could starve this one.
   */
  returnStale(): void {
    if (this.#hasReturnedStale || now() <= (this.#waiting[0]?.staleAt ?? Infinity)) return;
    this.#hasReturnedStale = true;
    this.#returnWaiting();
  }

  settle(
    receipt: string,
    nack: Nack | undefined,
    span: Span,
    value?: Uint8Array,
    by?: "worker",
  ): Promise<void> {
    if (this.#state === WorkerState.LEAVING)
      return directSettler(this.stub, this.queue).settle(receipt, nack, span, value);
    // The caller of an earlier settlement has stopped waiting, but that one still counts.
    const earlier = this.#pending.get(receipt)?.result;
    if (earlier !== undefined) return earlier.promise;
    this.#started.delete(receipt);
    const result = { span, ...Promise.withResolvers<void>() };
    this.#pending.set(receipt, { receipt, nack, value, isSent: false, result });
    const previous = this.#lastSettledAt;
    this.#lastSettledAt = now();
    // If the clock stands still, as under a test's fake timers, no timer would fire.
    const isFrequent = previous < this.#lastSettledAt && this.#lastSettledAt < previous + ACK_DELAY_MS;
    const mayWait = by === "worker" && nack === undefined && this.#acksMayWait && isFrequent;
    if (mayWait && this.#state === WorkerState.WORKING)
      this.#stopAckTimer ??= after(ACK_DELAY_MS, () => this.#sendSettlements());
    else this.#sendSettlements();
    return result.promise;
  }

  #sendSettlements(): void {
    this.#requestHeartbeat();
    this.#scheduleExtra();
  }

  reportProgress(receipt: string, progress: Uint8Array): void {
    if (this.#isLeaving) return;
    this.#progress.set(receipt, progress);
    this.#stopProgressTimer ??= after(PROGRESS_DELAY_MS, () => {
      this.#stopProgressTimer = undefined;
      if (this.#progress.size > 0) this.#requestHeartbeat();
    });
  }

  errorSince(time: number): BbqError | undefined {
    return this.stub.connection.errorSince(time);
  }

  /** Forgets a started message and leaves its lease to expire. */
  release(delivery: Delivery): void {
    this.#started.delete(delivery.receipt);
    this.owner.changed.notify();
  }

  /** Whether the server counts the delivery against this session's credit. */
  holds({ receipt }: Delivery): boolean {
    return this.#started.has(receipt) || this.#pending.has(receipt);
  }

  /** Sends a heartbeat if the owner's busy slots have changed since the last one. */
  reportBusySlots(): void {
    if (this.owner.busySlots() !== this.#reportedBusySlots) this.#requestHeartbeat();
  }

  /** Called when a handler has returned. The server sends nothing for a slot that it believes to be busy. */
  reportFreedSlot(): void {
    if (this.#reportedBusySlots > 0) this.reportBusySlots();
  }

  /** Takes no more messages, and returns the waiting ones. The started ones keep their leases. */
  drain(): void {
    if (this.#state !== WorkerState.WORKING) return;
    this.#state = WorkerState.DRAINING;
    this.#returnWaiting();
    this.#requestHeartbeat();
  }

  /** Whether leaving now would lose no result. */
  get isDrained(): boolean {
    for (const { result } of this.#pending.values()) if (result !== undefined) return false;
    // Such a message is being acked by a transaction.
    for (const delivery of this.#started.values()) if (delivery.settled) return false;
    return true;
  }

  /** The number of started messages that have a lease and are not being settled. */
  get unsettled(): number {
    return [...this.#started.values()].filter((delivery) => !delivery.settled).length;
  }

  /** Ends the session. The server requeues its unsettled messages without counting an attempt. */
  async leave(): Promise<void> {
    this.#state = WorkerState.LEAVING;
    this.#waiting = [];
    const reason = this.error ?? new BbqError("CANCELLED", "the subscription was closed");
    for (const delivery of this.#started.values()) if (!delivery.settled) delivery.cancel(reason);
    if (this.#hasOpened) {
      this.#requestHeartbeat();
      await this.owner.changed.until(() => !this.#isBeating, LEAVE_TIMEOUT_MS);
    }
    // Only now, because to the server a cancelled stream looks like a crash.
    this.#ended.abort();
    this.#stream?.aborter.abort();
    this.#stopRenewalTimer();
    this.#stopProgressTimer?.();

    const results = [...this.#pending.values()].flatMap(({ result }) => result ?? []);
    const unsent = new BbqError(
      "UNAVAILABLE",
      "the session ended before the server confirmed the settlement",
    );
    for (const { reject } of results) reject(unsent);
    if (results.length > 0)
      this.#log("error", `${results.length} results are lost, so their messages may run again`);
  }

  /** Opens the stream again and again, until the session leaves or the error is final. */
  async #readStreams(): Promise<void> {
    let backoff = new Backoff();
    while (this.#state !== WorkerState.LEAVING) {
      const stream = (this.#stream = new Stream());
      const error = await this.#read(stream);
      this.#stream = undefined;
      // The next stream does not list them, so the server requeues them.
      this.#waiting = [];
      this.owner.changed.notify();
      if (this.#isLeaving) return;
      const needsPerson = !this.#hasOpened && error.transport === "misconfigured" && !error.awaitsCredential;
      if (needsPerson || !error.transient) return this.#fail(error);

      if (now() - (stream.openedAt ?? Infinity) >= STABLE_STREAM_MS) {
        this.#outage.since = now();
        backoff = new Backoff();
      }
      const outage = this.#outage;
      if (!outage.isLogged && !error.awaitsCredential && now() - outage.since >= OUTAGE_LOG_MS) {
        outage.isLogged = true;
        this.#log("warn", `waiting for the server: ${error.message}`);
      }
      await this.stub.connection.pause(backoff.next(error), this.#ended.signal);
    }
  }

  /** Reads one stream to its end, and returns why it ended. */
  async #read(stream: Stream): Promise<BbqError> {
    const { aborter } = stream;
    const stopTimer = after(ANSWER_TIMEOUT_MS, () => {
      this.stub.connection.moveOn();
      aborter.abort();
    });
    try {
      const responses = this.stub.connection.stream(
        method.subscribe,
        this.#subscribeRequest(),
        aborter.signal,
      );
      for await (const response of responses) {
        if (stream.openedAt === undefined) {
          stopTimer();
          stream.openedAt = now();
          this.#hasOpened = true;
          if (this.#outage.isLogged) {
            this.#outage = { since: now(), isLogged: false };
            this.#log("warn", "the server is back");
          }
          this.#requestRenewal();
        }
        if (response.number > 0n) stream.lastResponse = response.number;
        this.#receive(response);
      }
      return new BbqError("UNAVAILABLE", "the server ended the subscription", { transport: "down" });
    } catch (error) {
      if (!aborter.signal.aborted) return BbqError.from(error);
      return new BbqError("UNAVAILABLE", `no response within ${ANSWER_TIMEOUT_MS / 1_000} s`, {
        transport: "down",
      });
    } finally {
      stopTimer();
    }
  }

  #subscribeRequest() {
    const { options } = this;
    const { maxInFlight = 0 } = options;
    return {
      queue: this.queue,
      session: this.owner.sessionId,
      status: this.#status(this.#state),
      receipts: [...this.#started.keys(), ...this.#pending.keys()].slice(0, RECEIPTS_MAX),
      concurrency: options.concurrency ?? 1,
      consumerName: options.consumerName ?? defaultConsumerName(),
      maxInFlight: maxInFlight === 0 ? IN_FLIGHT_DEFAULT : maxInFlight,
      maxInFlightBytes: byteLimit(options.maxInFlightBytes),
      maxPrefetch: this.owner.maxPrefetch,
      ...wireLease(options.leaseDurationMs),
    };
  }

  #receive({ deliveries, lost, recall, cancelled, acksMayWait }: SubscribeResponse): void {
    if (deliveries.length > 0) {
      this.#acksMayWait = acksMayWait;
      if (this.#stopAckTimer !== undefined && !acksMayWait) this.#sendSettlements();
    }
    for (const wire of deliveries) this.#waiting.push(new Delivery(wire, this));
    for (const failure of failures(lost)) {
      const isRenewed = this.options.autoExtend !== false || !this.#started.has(failure.receipt);
      if (failure.reason === "EXPIRED" && isRenewed) {
        // A renewal restores the lease, unless another consumer has got the message.
        this.#validUntil = 0;
        this.#requestRenewal();
      } else this.#lose(failure);
    }
    for (const receipt of cancelled) this.#requestCancel(receipt);
    if (recall || this.#state !== WorkerState.WORKING) this.#returnWaiting();
    this.owner.changed.notify();
  }

  #lose({ receipt, reason }: ReceiptFailure): void {
    const started = this.#started.get(receipt);
    if (started !== undefined) {
      this.#started.delete(receipt);
      // A transaction ends the lease itself, and reports its own failure.
      if (!started.settled) started.cancel(leaseLost(reason));
      return;
    }
    if (!this.#removeWaiting(receipt)) return;
    // This refunds the attempt, unless another consumer has the message by now.
    if (reason === "EXPIRED" || reason === "TIMED_OUT") this.#returnUnstarted(receipt);
  }

  /** Tells the handler of a started message, and returns a waiting one. */
  #requestCancel(receipt: string): void {
    this.#started.get(receipt)?.requestCancel();
    if (this.#removeWaiting(receipt)) this.#returnUnstarted(receipt);
  }

  /** Returns whether the message was waiting. */
  #removeWaiting(receipt: string): boolean {
    const index = this.#waiting.findIndex((delivery) => delivery.receipt === receipt);
    if (index >= 0) this.#waiting.splice(index, 1);
    return index >= 0;
  }

  #returnWaiting(): void {
    for (const delivery of this.#waiting.splice(0)) this.#returnUnstarted(delivery.receipt);
  }

  #returnUnstarted(receipt: string): void {
    if (this.#isLeaving) return;
    this.#pending.set(receipt, { receipt, nack: { unstarted: true }, isSent: false });
    this.#requestHeartbeat();
  }

  #requestRenewal(): void {
    this.#isRenewalDue = true;
    this.#requestHeartbeat();
  }

  #requestHeartbeat(): void {
    // The first response of a stream requests one too.
    if (!this.#hasOpened || this.#ended.signal.aborted) return;
    this.#isHeartbeatDue = true;
    if (!this.#isBeating) this.#spawn(this.#sendHeartbeats());
  }

  /** Sends one heartbeat after another, for as long as one is due. */
  async #sendHeartbeats(): Promise<void> {
    this.#isBeating = true;
    let backoff = new Backoff();
    let error: BbqError | undefined;
    while (!this.#ended.signal.aborted) {
      // The handlers that end in this turn of the event loop share the heartbeat.
      await new Promise((resolve) => process.nextTick(resolve));
      if (!this.#isHeartbeatDue) break;
      this.#allowsExtras = error === undefined;
      error = await this.#beat("regular");
      this.#allowsExtras = false;
      this.owner.changed.notify();
      if (error === undefined) backoff = new Backoff();
      // A session that holds nothing need not wait for a server that is down.
      else if (this.#isLeaving && this.#started.size + this.#pending.size === 0) break;
      else await this.stub.connection.pause(backoff.next(error), this.#ended.signal);
    }
    this.#isBeating = false;
    this.owner.changed.notify();
  }

  /**
   * Whether settlements should go beside the regular heartbeat, instead of missing the server's next fsync. A
   * consumer with waiting messages is not held up by that, and one with a `concurrency` of 0 must settle in order.
   */
  get #wantsExtra(): boolean {
    const isUseful = this.#isHeartbeatDue && this.#waiting.length === 0 && this.options.concurrency !== 0;
    return isUseful && this.#allowsExtras && this.#pending.size <= EXTRA_PENDING_MAX && !this.#isLeaving;
  }

  #scheduleExtra(): void {
    if (this.#isExtraScheduled || !this.#wantsExtra) return;
    this.#isExtraScheduled = true;
    const number = this.#heartbeatNumber;
    const onDue = () => {
      this.#isExtraScheduled = false;
      // Another heartbeat has begun meanwhile, so the interval starts again.
      if (number !== this.#heartbeatNumber) this.#scheduleExtra();
      else if (this.#wantsExtra) this.#spawn(this.#sendExtra());
    };
    const waitMs = this.#lastSentAt + EXTRA_INTERVAL_MS - now();
    if (waitMs > 0) after(waitMs, onDue);
    else process.nextTick(onDue);
  }

  /** Makes one attempt. If it fails, the regular heartbeats take over its settlements. */
  async #sendExtra(): Promise<void> {
    const error = await this.#beat("extra");
    if (error !== undefined) {
      this.#allowsExtras = false;
      this.#requestHeartbeat();
    }
    this.owner.changed.notify();
  }

  /** Sends one heartbeat and applies its answer. Returns the error if it has to be repeated. */
  async #beat(kind: "regular" | "extra"): Promise<BbqError | undefined> {
    const { settlements, acks, nacks, results, hasMore } = nextSettlements(this.#pending.values());
    this.#stopAckTimer?.();
    this.#stopAckTimer = undefined;
    const progress = kind === "regular" ? this.#takeProgress() : {};
    // LEAVING would requeue the messages whose settlements are not in this heartbeat.
    const mustStay = this.#isLeaving && settlements.length < this.#pending.size;
    const state = mustStay ? WorkerState.DRAINING : this.#state;
    const renews = kind === "regular" && this.#isRenewalDue && !this.#isLeaving;
    const stream = this.#stream?.openedAt === undefined ? undefined : this.#stream;
    const request = {
      queue: this.queue,
      session: this.owner.sessionId,
      number: ++this.#heartbeatNumber,
      status: this.#status(state),
      lastResponse: stream?.lastResponse ?? 0n,
      acks,
      nacks,
      results,
      progress,
      ...(renews ? { renewal: this.#renewal() } : {}),
    };
    if (kind === "regular") this.#isRenewalDue = false;
    this.#isHeartbeatDue = hasMore || mustStay || this.#isRenewalDue || this.#progress.size > 0;
    const sentAt = now();
    this.#lastSentAt = sentAt;
    const span = settlements[0]?.result?.span ?? NO_SPAN;
    try {
      const response = await span.run(() =>
        this.stub.connection.probe(method.heartbeat, request, sentAt + ANSWER_TIMEOUT_MS, this.#ended.signal),
      );
      const rejected = new Map(failures(response.failures).map((failure) => [failure.receipt, failure]));
      for (const { receipt, result } of settlements) {
        const failure = rejected.get(receipt);
        this.#pending.delete(receipt);
        if (failure === undefined) result?.resolve();
        else result?.reject(new ReceiptError(failure));
      }
      for (const failure of rejected.values()) this.#lose(failure);
      for (const receipt of response.cancelled) this.#requestCancel(receipt);
      if (renews) {
        this.#validUntil = sentAt + durationMs(response.leaseDuration);
        this.#renewAt(sentAt + durationMs(response.renewAfter));
      }
      return undefined;
    } catch (reason) {
      const error = BbqError.from(reason);
      if (this.#ended.signal.aborted) return undefined;
      const isMissed = error.code === "DEADLINE_EXCEEDED";
      // The stream is on the connection that was just given up.
      if (isMissed) stream?.aborter.abort();
      if (isMissed || error.transient) {
        this.#isHeartbeatDue = true;
        this.#isRenewalDue ||= renews;
        for (const settlement of settlements) settlement.isSent = false;
        for (const [receipt, unsent] of Object.entries(progress))
          if (!this.#progress.has(receipt)) this.#progress.set(receipt, unsent);
        return error;
      }
      for (const { receipt, result } of settlements) {
        this.#pending.delete(receipt);
        result?.reject(error);
      }
      this.#fail(error);
      return undefined;
    }
  }

  /** Removes the oldest progress that fits into one heartbeat. That of a settled message is dropped. */
  #takeProgress(): Record<string, Uint8Array> {
    const taken: Record<string, Uint8Array> = {};
    let bytes = 0;
    for (const [receipt, progress] of this.#progress) {
      if (bytes >= PROGRESS_BYTES_MAX) break;
      this.#progress.delete(receipt);
      if (!this.#started.has(receipt)) continue;
      taken[receipt] = progress;
      bytes += receipt.length + progress.length;
    }
    return taken;
  }

  #status(state: WorkerState) {
    this.#reportedBusySlots = this.owner.busySlots();
    return { state, busySlots: this.#reportedBusySlots };
  }

  #renewal() {
    const waiting = this.#waiting.map((delivery) => delivery.receipt);
    const started = this.options.autoExtend === false ? [] : this.#started.keys();
    return { receipts: [...started, ...waiting], ...wireLease(this.options.leaseDurationMs) };
  }

  #renewAt(time: number): void {
    this.#stopRenewalTimer();
    if (!this.#isLeaving) this.#stopRenewalTimer = after(time - now(), () => this.#requestRenewal());
  }

  get #isLeaving(): boolean {
    return this.#state === WorkerState.LEAVING;
  }

  #fail(error: BbqError): void {
    // An error that comes while stopping does not turn a clean stop into a failure.
    if (this.#state === WorkerState.WORKING) this.error ??= error;
    this.owner.changed.notify();
  }

  /** Without this, a program that handles `unhandledRejection` would keep a consumer that does nothing. */
  #spawn(loop: Promise<void>): void {
    loop.catch((error: unknown) => this.#fail(BbqError.from(error)));
  }

  #log(level: "warn" | "error", text: string): void {
    this.telemetry.logger[level](`the consumer of ${this.queue}: ${text}`);
  }
}

/**
 * Marks the oldest unsent settlements that fit into one heartbeat as sent. Returns them, and its fields for them.
 * Equal nacks form a group.
 */
function nextSettlements(pending: Iterable<Settlement>) {
  const settlements: Settlement[] = [];
  const acks: string[] = [];
  const results: Results = {};
  let resultBytes = 0;
  const groups = new Map<string, ReturnType<typeof wireNack> & { receipts: string[] }>();
  let hasMore = false;
  for (const settlement of pending) {
    if (settlement.isSent) continue;
    hasMore =
      settlements.length === SETTLEMENTS_MAX ||
      groups.size === NACK_GROUPS_MAX ||
      resultBytes >= RESULTS_BYTES_MAX;
    if (hasMore) break;
    settlement.isSent = true;
    settlements.push(settlement);
    const { receipt, nack, value } = settlement;
    if (nack === undefined) {
      acks.push(receipt);
      if (value !== undefined) {
        results[receipt] = value;
        resultBytes += receipt.length + value.length;
      }
      continue;
    }
    const fields = wireNack(nack);
    const key = [fields.action, nack.delayMs, fields.reason].join();
    if (!groups.has(key)) groups.set(key, { ...fields, receipts: [] });
    groups.get(key)!.receipts.push(receipt);
  }
  return { settlements, acks, results, nacks: [...groups.values()], hasMore };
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
