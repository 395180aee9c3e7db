// Puts single messages into shared Publish calls, for `Client.publish` and for `Publisher`.
//
// The calls are `independent`, so the server gives each message its own result.
//
// Invariants:
// - A message waits for the answer to another call for at most 2 ms, unless its order or a limit requires it.
// - Two calls in flight never have the same ordering key or id, and messages that share one keep their order.
// - A message whose error says that nothing was stored is never sent afterwards.
// - A publisher's batcher makes no call while it has a `failure`.

import {
  BbqError,
  deadlineBeforeSend,
  deadlineExceeded,
  earlierMessageFailed,
  withStackOf,
} from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import type { Message as WireMessage } from "./gen/bbq/v1/message_pb.js";
import {
  copyTarget,
  describeTarget,
  encodedBytes,
  type Publishable,
  type Published,
  published,
  type Target,
  wireMessage,
} from "./message.js";
import { refusalError } from "./status.js";
import type { QueueStub } from "./stub.js";
import { after, now } from "./time.js";

/**
 * While calls are in flight, messages collect until one is answered, or for this long after the last flush. A message
 * after a pause is thus sent at once, and does not miss the server's next fsync.
 */
const FLUSH_INTERVAL_MS = 2;
/** A call that ends this soon after a message's deadline is waited for, because its error says more. */
const DEADLINE_SLACK_MS = 50;

export interface BatchLimits {
  callMessagesMax: number;
  /** A larger message is sent alone. */
  callBytesMax: number;
  callsInFlight: number;
}

export const DEFAULT_LIMITS: BatchLimits = {
  callMessagesMax: 1_000,
  callBytesMax: 256 * 1024,
  callsInFlight: 64,
};

/** A message, and the caller that waits for its result. */
interface Entry {
  readonly message: WireMessage;
  /** Its ordering key and its id, if it has them. */
  readonly keys: string[];
  readonly bytes: number;
  readonly addedAt: number;
  /** Without one, the stub's timeout starts when the message is sent. */
  readonly deadline: number | undefined;
  readonly resolve: (published: Published) => void;
  readonly reject: (error: BbqError) => void;
  readonly stopTimer: (() => void) | undefined;
  /** Set once it is in a call. */
  callDeadline?: number;
}

/** The batchers of `Client.publish`. A target without pending messages has none. */
export class Batchers {
  readonly #byTarget = new Map<string, Batcher>();

  constructor(private readonly stub: QueueStub) {}

  publish(to: Target, message: Publishable, deadline: number): Promise<Published> {
    const wire = wireMessage(message);
    const bytes = encodedBytes(wire);
    const key = typeof to === "string" ? `queue ${to}` : JSON.stringify([to.topic, to.routingKey ?? ""]);
    let batcher = this.#byTarget.get(key);
    if (batcher === undefined) {
      batcher = new Batcher(this.stub, to, DEFAULT_LIMITS, "independent", () => this.#byTarget.delete(key));
      this.#byTarget.set(key, batcher);
    }
    return batcher.publish(wire, bytes, deadline);
  }
}

/** The pending messages for one target. */
export class Batcher implements Unfinished {
  readonly #to: Target;
  #failure: BbqError | undefined;
  /** The messages that are in no call yet, in the order of their arrival. */
  #waiting = new Set<Entry>();
  #callsInFlight = 0;
  #messagesInFlight = 0;
  readonly #keysInFlight = new Set<string>();
  #isIdle = true;
  #isFlushDue = false;
  #flushedAt = 0;
  #stopWaiting: (() => void) | undefined;

  constructor(
    private readonly stub: QueueStub,
    to: Target,
    private readonly limits: BatchLimits,
    private readonly mode: "independent" | "stop-at-refusal",
    private readonly onIdle = () => {},
  ) {
    this.#to = copyTarget(to);
  }

  /** The error of the first failed message, if the batcher has stopped at it. */
  get failure(): BbqError | undefined {
    return this.#failure;
  }

  /** Fails the waiting messages at the next flush, and makes no call until `resume`. */
  stop(error: BbqError): void {
    this.#failure ??= error;
  }

  /** Forgets `failure`. No message may be pending. */
  resume(): void {
    this.#failure = undefined;
  }

  /** Resolves when the message is confirmed. */
  async publish(message: WireMessage, bytes: number, deadline?: number): Promise<Published> {
    const span = this.stub.connection.telemetry.tracing.send(this.#to, [message], false);
    // A stack costs more than all else that is done per message, so only the first of a burst records one.
    // The others get theirs when they fail: V8 then lists the functions that await the result.
    const caller = this.#isIdle ? new Error() : undefined;
    try {
      const result = await this.#add(message, bytes, deadline);
      span.endWithSequence(result.sequence);
      return result;
    } catch (error) {
      span.end(error);
      throw withStackOf(caller ?? new Error(), BbqError.from(error));
    }
  }

  describeLoss(): string | undefined {
    const count = this.#waiting.size + this.#messagesInFlight;
    if (count === 0) return undefined;
    return `${count} messages for ${describeTarget(this.#to)} may not be stored; await close() before exiting`;
  }

  #add(message: WireMessage, bytes: number, deadline: number | undefined): Promise<Published> {
    if (this.#isIdle) {
      this.#isIdle = false;
      this.stub.writes.begin();
      reportAtExit(this);
    }
    const addedAt = now();
    const waitMs = this.#flushedAt + FLUSH_INTERVAL_MS - addedAt;
    if (this.#callsInFlight === 0 || waitMs <= 0) this.#flushAfterTurn();
    else this.#stopWaiting ??= after(waitMs, () => this.#flush());
    return new Promise((resolve, reject) => {
      const stopTimer =
        deadline === undefined ? undefined : after(deadline - addedAt, () => this.#expire(entry));
      const keys = [message.orderingKey, message.id].filter((key) => key !== "");
      const entry: Entry = { message, keys, bytes, addedAt, deadline, resolve, reject, stopTimer };
      this.#waiting.add(entry);
    });
  }

  /** Lets the callers that run in this turn of the event loop join the call first. */
  #flushAfterTurn(): void {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    process.nextTick(() => {
      this.#isFlushDue = false;
      this.#flush();
    });
  }

  /** Sends the waiting messages, as far as the limits, their ordering keys and their ids allow. */
  #flush(): void {
    this.#stopWaiting?.();
    this.#stopWaiting = undefined;
    this.#flushedAt = now();
    if (this.#failure !== undefined) {
      const error = earlierMessageFailed();
      for (const entry of this.#waiting) entry.reject(error);
      this.#waiting.clear();
    }
    while (this.#callsInFlight < this.limits.callsInFlight) {
      const batch = this.#nextBatch();
      if (batch.length === 0) break;
      void this.#send(batch);
    }
    if (this.#isIdle || this.#callsInFlight > 0) return;
    this.#isIdle = true;
    forgetAtExit(this);
    this.onIdle();
    this.stub.writes.end();
  }

  #nextBatch(): Entry[] {
    const batch: Entry[] = [];
    let bytes = 0;
    // A message that waits for one of its keys holds back the later messages of its other key.
    const heldBack = new Set<string>();
    for (const entry of this.#waiting) {
      if (entry.keys.some((key) => this.#keysInFlight.has(key) || heldBack.has(key))) {
        for (const key of entry.keys) heldBack.add(key);
        continue;
      }
      bytes += entry.bytes;
      const isFull = batch.length >= this.limits.callMessagesMax || bytes > this.limits.callBytesMax;
      if (isFull && batch.length > 0) break;
      batch.push(entry);
      this.#waiting.delete(entry);
    }
    return batch;
  }

  /** Makes one call, and gives each entry its result. Never rejects. */
  async #send(batch: Entry[]): Promise<void> {
    const messages = batch.map((entry) => entry.message);
    const keys = batch.flatMap((entry) => entry.keys);
    const fromNow = this.stub.deadline();
    const deadline = Math.max(...batch.map((entry) => entry.deadline ?? fromNow));
    for (const entry of batch) entry.callDeadline = deadline;
    for (const key of keys) this.#keysInFlight.add(key);
    this.#callsInFlight += 1;
    this.#messagesInFlight += batch.length;
    const leftOver = new Set<Entry>();
    try {
      const call = () => this.stub.publish(this.#to, messages, this.mode, deadline);
      const results = await this.stub.connection.telemetry.tracing.withContextOf(messages[0]!, call);
      for (const [index, result] of results.entries()) {
        const entry = batch[index]!;
        // A topic limits the copies that one call makes. The first message would not fit alone either.
        const fitsNextCall = result.error?.reason === "BATCH_FULL" && index > 0;
        if (fitsNextCall && (entry.deadline ?? Infinity) > now() + DEADLINE_SLACK_MS) leftOver.add(entry);
        else if (result.error === undefined) entry.resolve(published(result));
        else this.#fail(entry, refusalError(result.error));
      }
    } catch (error) {
      for (const entry of batch) this.#fail(entry, BbqError.from(error));
    }
    for (const entry of batch) if (!leftOver.has(entry)) entry.stopTimer?.();
    if (leftOver.size > 0) this.#waiting = new Set([...leftOver, ...this.#waiting]);
    for (const key of keys) this.#keysInFlight.delete(key);
    this.#callsInFlight -= 1;
    this.#messagesInFlight -= batch.length;
    this.#flushAfterTurn();
  }

  #fail(entry: Entry, error: BbqError): void {
    if (this.mode === "stop-at-refusal") this.stop(error);
    entry.reject(error);
  }

  #expire(entry: Entry): void {
    const { connection } = this.stub;
    const previous = connection.errorSince(entry.addedAt);
    if (this.#waiting.delete(entry)) {
      const error =
        connection.failure ?? deadlineBeforeSend("earlier publishes were not confirmed").after(previous);
      entry.reject(error.with({ unprocessed: true }).withOutcome("stored"));
    } else if (entry.callDeadline! - entry.deadline! > DEADLINE_SLACK_MS) {
      // The call goes on for its other messages, and may still store this one.
      entry.reject(deadlineExceeded().after(previous).with({ unprocessed: false }).withOutcome("stored"));
    }
  }
}
