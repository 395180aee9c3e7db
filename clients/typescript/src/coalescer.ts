// Lets concurrent calls of `Client.publish` share a Publish call. Each target has one call in flight, and the
// messages that arrive meanwhile go into the next. There is no linger timer.
//
// Invariants:
// - Each message has its own result, deadline and span. A rejected call is bisected.
// - A message whose error says that nothing was stored is never sent afterwards.
// - A retry is the identical request. To leave a message out, a new call replaces one that had no effect.
// - A target without pending messages has no state.

import { Attempts, Deadline, type Progress, type Timeout } from "./deadline.js";
import { BbqError, deadlineBeforeSend, deadlineExceeded, withStackOf } from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import type { Message as WireMessage } from "./gen/bbq/v1/message_pb.js";
import {
  CALL_BYTES_MAX,
  CALL_MESSAGES_MAX,
  copyTarget,
  describeTarget,
  encodedBytes,
  type Publishable,
  type Published,
  type Target,
  wireMessage,
} from "./message.js";
import type { QueueStub } from "./stub.js";
import { send, withContextOf } from "./tracing.js";

/** A message of this size gets a call of its own, so that small ones do not wait for its upload. */
const LARGE_BYTES = 64 * 1024;

/** A message, and the caller that waits for its result. */
interface Entry {
  readonly message: WireMessage;
  readonly bytes: number;
  readonly deadline: Deadline;
  readonly resolve: (published: Published) => void;
  readonly reject: (error: BbqError) => void;
  readonly stopTimer: () => void;
  /** The latest call that it was put into. */
  call: Attempts | undefined;
}

/** The pending messages of `Client.publish`. Shared by all clients of a connection. */
export class Coalescer {
  readonly #queues = new Map<string | symbol, SendQueue>();

  constructor(private readonly stub: QueueStub) {}

  /** Resolves when the message is confirmed. Throws INVALID_ARGUMENT if it cannot be encoded. */
  async publish(to: Target, publishable: Publishable, timeout: Timeout): Promise<Published> {
    const message = wireMessage(publishable);
    const span = send(to, [message], false);
    let caller: Error | undefined;
    try {
      const bytes = encodedBytes(message);
      const queue = this.#queue(bytes < LARGE_BYTES ? targetKey(to) : Symbol(), to);
      // A stack costs more than all else that is done per message, so only the first of a burst records one.
      // The others get theirs when they fail: V8 then lists the functions that await the result.
      if (queue.isEmpty) caller = new Error();
      const published = await queue.add(message, bytes, new Deadline(timeout));
      span.endWithSequence(published.sequence);
      return published;
    } catch (error) {
      span.end(error);
      throw withStackOf(caller ?? new Error(), BbqError.from(error));
    }
  }

  /** Waits until all messages are confirmed or have failed. */
  async flush(): Promise<void> {
    await Promise.all([...this.#queues.values()].map((queue) => queue.emptied));
  }

  #queue(key: string | symbol, to: Target): SendQueue {
    let queue = this.#queues.get(key);
    if (queue === undefined) {
      queue = new SendQueue(this.stub, copyTarget(to), () => this.#queues.delete(key));
      this.#queues.set(key, queue);
    }
    return queue;
  }
}

function targetKey(to: Target): string {
  return typeof to === "string" ? `queue ${to}` : JSON.stringify([to.topic, to.routingKey ?? ""]);
}

/** A message that the server had no room for, although it was alone in its call. */
interface NoRoom {
  bytes: number;
  error: BbqError;
}

/** The messages for one target. It starts in the next tick, and ends when it has none left. */
class SendQueue implements Progress, Unfinished {
  readonly emptied: Promise<void>;
  /** The messages without a result, in the order of their arrival. */
  readonly #pending = new Set<Entry>();
  #call = new Attempts();
  /** When an earlier call last made progress. */
  #movedAt = -Infinity;
  /** The smallest refused message of the current batch. */
  #noRoom: NoRoom | undefined;

  constructor(
    private readonly stub: QueueStub,
    private readonly to: Target,
    onEmpty: () => void,
  ) {
    this.emptied = this.#run(onEmpty);
  }

  /** A message that waits for its turn is moving as long as those ahead of it are. */
  get movedAt(): number {
    return Math.max(this.#movedAt, this.#call.movedAt);
  }

  get isEmpty(): boolean {
    return this.#pending.size === 0;
  }

  add(message: WireMessage, bytes: number, deadline: Deadline): Promise<Published> {
    return new Promise((resolve, reject) => {
      const stopTimer = deadline.onExpiry(() => this.#expire(entry), this);
      const entry: Entry = { message, bytes, deadline, resolve, reject, stopTimer, call: undefined };
      this.#pending.add(entry);
    });
  }

  describeLoss(): string | undefined {
    if (this.isEmpty) return undefined;
    const messages = `${this.#pending.size} messages for ${describeTarget(this.to)}`;
    return `${messages} may not be stored; await close() before exiting`;
  }

  async #run(onEmpty: () => void): Promise<void> {
    reportAtExit(this);
    for (;;) {
      // Callers that the last call has woken run first, so that their next messages join this batch.
      await new Promise((resolve) => process.nextTick(resolve));
      if (this.isEmpty) break;
      this.#noRoom = undefined;
      await this.#send(this.#nextBatch());
    }
    forgetAtExit(this);
    onEmpty();
  }

  /** The messages for the next call, at least one. */
  #nextBatch(): Entry[] {
    const batch: Entry[] = [];
    let bytes = 0;
    for (const entry of this.#pending) {
      bytes += entry.bytes;
      if (batch.length === CALL_MESSAGES_MAX || (batch.length > 0 && bytes > CALL_BYTES_MAX)) break;
      batch.push(entry);
    }
    return batch;
  }

  /** Gives each of the entries its result. Never rejects. */
  async #send(entries: Entry[]): Promise<void> {
    const now = performance.now();
    for (const entry of entries) this.#failIfHopeless(entry, now);
    const batch = entries.filter((entry) => this.#pending.has(entry));
    if (batch.length === 0) return;
    this.#movedAt = this.movedAt;
    const call = (this.#call = new Attempts());
    for (const entry of batch) entry.call = call;
    const messages = batch.map((entry) => entry.message);
    const deadlines = batch.map((entry) => entry.deadline);
    const deadline = Deadline.latest(deadlines, this);
    try {
      const publish = () => this.stub.publish(this.to, messages, deadline, call);
      const results = await withContextOf(messages[0]!, publish);
      batch.forEach((entry, index) => this.#remove(entry) && entry.resolve(results[index]!));
    } catch (reason) {
      for (const entry of batch) entry.call = undefined;
      if (call.isWithdrawn) return this.#send(batch);
      const error = BbqError.from(reason);
      if (batch.length > 1 && error.unprocessed && (error.mayBePerMessage || error.isNoRoom)) {
        const half = batch.length >> 1;
        await this.#send(batch.slice(0, half));
        return this.#send(batch.slice(half));
      }
      if (error.unprocessed && error.isNoRoom) this.#noRoom = { bytes: batch[0]!.bytes, error };
      for (const entry of batch) this.#fail(entry, error);
    }
  }

  /** Fails a message without a call if it is overdue, or no smaller than one that did not fit. */
  #failIfHopeless(entry: Entry, now: number): void {
    if (entry.deadline.isAbsolute && entry.deadline.end <= now) return this.#expire(entry);
    if (this.#noRoom === undefined || entry.bytes < this.#noRoom.bytes) return;
    // A duplicate needs no room, and a topic may route the message to other queues.
    const needsSameRoom = typeof this.to === "string" && entry.message.deduplicationId === "";
    if (needsSameRoom) this.#fail(entry, this.#noRoom.error);
  }

  /** Fails a message at its deadline, with the error that holds up the current call if there is one. */
  #expire(entry: Entry): void {
    const unprocessed = entry.call?.withdraw() ?? true;
    const { isConnected, url } = this.stub.connection;
    const obstacle = isConnected ? "earlier publishes were not confirmed" : `no connection to ${url}`;
    const { failure } = this.#call;
    const timeout = unprocessed ? deadlineBeforeSend(obstacle) : deadlineExceeded();
    const error = failure?.transient ? failure : timeout;
    this.#fail(entry, error.with({ unprocessed }).withOutcome("stored", !unprocessed));
  }

  #fail(entry: Entry, error: BbqError): void {
    if (this.#remove(entry)) entry.reject(error);
  }

  /** Returns false if the entry already has its result. */
  #remove(entry: Entry): boolean {
    entry.stopTimer();
    return this.#pending.delete(entry);
  }
}
