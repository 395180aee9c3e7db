// Lets concurrent calls of `Client.publish` share a Publish call. Each target has one call in flight, and the
// messages that arrive meanwhile go into the next. There is no linger timer.
//
// Invariants:
// - Each message has its own result, deadline and span.
// - The parts of a rejected call are sent beside the target's next calls, which do not wait for them.
// - A stuck call holds up later messages only briefly. They have not been sent, so they get a call beside it.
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
/** How long a message waits for the call before it, which may be stuck. At most half its time left. */
const WAIT_MAX_MS = 1_000;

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
  /** Also has the queues that take no more messages, but still have calls in flight. */
  readonly #unfinished = new Set<SendQueue>();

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
    await Promise.all([...this.#unfinished].map((queue) => queue.emptied));
  }

  #queue(key: string | symbol, to: Target): SendQueue {
    const existing = this.#queues.get(key);
    if (existing !== undefined) return existing;
    const queue = new SendQueue(this.stub, copyTarget(to), () => this.#queues.delete(key));
    this.#queues.set(key, queue);
    this.#unfinished.add(queue);
    void queue.emptied.then(() => this.#unfinished.delete(queue));
    return queue;
  }
}

function targetKey(to: Target): string {
  return typeof to === "string" ? `queue ${to}` : JSON.stringify([to.topic, to.routingKey ?? ""]);
}

/** A call that stored nothing, although some of its messages may succeed without the others. */
interface Rejection {
  batch: Entry[];
  error: BbqError;
}

/** The messages for one target. It starts in the next tick, and ends when it has none left. */
class SendQueue implements Progress, Unfinished {
  readonly emptied: Promise<void>;
  /** The messages without a result. */
  readonly #pending = new Set<Entry>();
  /** Those of them that are in no batch yet, in the order of their arrival. */
  readonly #waiting = new Set<Entry>();
  /** The calls in flight: that of the latest batch, overtaken ones, and the parts of rejected ones. */
  readonly #calls = new Set<Attempts>();
  /** The batches whose messages do not all have a result yet. */
  readonly #resolving = new Set<Promise<unknown>>();
  /** When an earlier call last made progress. */
  #movedAt = -Infinity;
  /** Set while the next batch waits for a call: how to end the wait, and when that happens at the latest. */
  #wait: { end: () => void; until: number; timer?: NodeJS.Timeout } | undefined;

  constructor(
    private readonly stub: QueueStub,
    private readonly to: Target,
    onIdle: () => void,
  ) {
    this.emptied = this.#run(onIdle);
  }

  /** A message that waits for its turn is moving as long as those ahead of it are. */
  get movedAt(): number {
    let latest = this.#movedAt;
    for (const call of this.#calls) latest = Math.max(latest, call.movedAt);
    return latest;
  }

  get isEmpty(): boolean {
    return this.#pending.size === 0;
  }

  add(message: WireMessage, bytes: number, deadline: Deadline): Promise<Published> {
    return new Promise((resolve, reject) => {
      const stopTimer = deadline.onExpiry(() => this.#expire(entry), this);
      const entry: Entry = { message, bytes, deadline, resolve, reject, stopTimer, call: undefined };
      this.#pending.add(entry);
      this.#waiting.add(entry);
      if (this.#wait !== undefined) this.#limitWait(Math.min(WAIT_MAX_MS, deadline.leftMs / 2));
    });
  }

  describeLoss(): string | undefined {
    if (this.isEmpty) return undefined;
    const messages = `${this.#pending.size} messages for ${describeTarget(this.to)}`;
    return `${messages} may not be stored; await close() before exiting`;
  }

  async #run(onIdle: () => void): Promise<void> {
    reportAtExit(this);
    for (;;) {
      // Callers that the last call has woken run first, so that their next messages join this batch.
      await new Promise((resolve) => process.nextTick(resolve));
      if (this.#waiting.size === 0) break;
      const sent = this.#send(this.#nextBatch());
      const done: Promise<unknown> = sent
        .then((rejection) => rejection && this.#resolve(rejection))
        .then(() => this.#resolving.delete(done));
      this.#resolving.add(done);
      await this.#waitFor(sent);
    }
    onIdle();
    if (this.#resolving.size > 0) await Promise.all(this.#resolving);
    forgetAtExit(this);
  }

  /** Waits until `call` has ended, or a message has waited too long for it. */
  async #waitFor(call: Promise<unknown>): Promise<void> {
    await new Promise<void>((end) => {
      this.#wait = { end, until: Infinity };
      if (this.#waiting.size > 0) this.#limitWait(WAIT_MAX_MS);
      void call.then(() => end());
    });
    clearTimeout(this.#wait?.timer);
    this.#wait = undefined;
  }

  #limitWait(ms: number): void {
    const [wait, until] = [this.#wait, performance.now() + ms];
    if (wait === undefined || wait.until <= until) return;
    clearTimeout(wait.timer);
    wait.until = until;
    wait.timer = setTimeout(wait.end, ms);
  }

  /** The messages for the next call, at least one. */
  #nextBatch(): Entry[] {
    const batch: Entry[] = [];
    let bytes = 0;
    for (const entry of this.#waiting) {
      bytes += entry.bytes;
      if (batch.length === CALL_MESSAGES_MAX || (batch.length > 0 && bytes > CALL_BYTES_MAX)) break;
      batch.push(entry);
      this.#waiting.delete(entry);
    }
    return batch;
  }

  /** Makes one call, and gives each entry its result unless it returns a rejection. Never rejects. */
  async #send(entries: Entry[]): Promise<Rejection | undefined> {
    const now = performance.now();
    for (const entry of entries) {
      const isOverdue = entry.deadline.isAbsolute && entry.deadline.end <= now;
      if (isOverdue && this.#pending.has(entry)) this.#expire(entry);
    }
    const batch = entries.filter((entry) => this.#pending.has(entry));
    if (batch.length === 0) return undefined;
    const call = new Attempts();
    this.#calls.add(call);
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
      if (error.unprocessed && (error.mayBePerMessage || error.isNoRoom)) return { batch, error };
      for (const entry of batch) this.#fail(entry, error);
    } finally {
      this.#calls.delete(call);
      this.#movedAt = Math.max(this.#movedAt, call.movedAt);
    }
    return undefined;
  }

  /** Sends a part of a rejected call. Returns what `#resolve` does, if that is needed. */
  async #sendPart(part: Entry[]): Promise<BbqError | undefined> {
    const rejection = await this.#send(part);
    return rejection && this.#resolve(rejection);
  }

  /** Gives each message its result, by sending parts. Returns the refusal if the largest has no room. */
  async #resolve({ batch, error }: Rejection): Promise<BbqError | undefined> {
    const half = batch.length >> 1;
    if (half === 0) {
      this.#fail(batch[0]!, error);
      return error.isNoRoom ? error : undefined;
    }
    const parts = error.isNoRoom ? this.#groupByRoom(batch) : [batch.slice(0, half), batch.slice(half)];
    if (parts.length > 1) {
      await Promise.all(parts.map((part) => this.#sendPart(part)));
      return undefined;
    }
    // A binary search for the smallest message that does not fit, so that a full queue takes few calls.
    batch.sort((a, b) => a.bytes - b.bytes);
    const refusal = await this.#sendPart(batch.slice(0, half));
    if (refusal === undefined) return this.#sendPart(batch.slice(half));
    for (const entry of batch.slice(half)) this.#fail(entry, refusal);
    return refusal;
  }

  /** Groups the messages that compete for the same room. */
  #groupByRoom(batch: Entry[]): Entry[][] {
    const groups = new Map<Entry | string, Entry[]>();
    for (const entry of batch) {
      // A duplicate needs no room, and a topic may route other attributes to other queues.
      const route = typeof this.to === "string" ? "" : JSON.stringify(entry.message.attributes);
      const key = entry.message.deduplicationId === "" ? route : entry;
      if (!groups.has(key)) groups.set(key, []);
      groups.get(key)!.push(entry);
    }
    return [...groups.values()];
  }

  /** Fails a message at its deadline, with the error that holds up the current call if there is one. */
  #expire(entry: Entry): void {
    const unprocessed = entry.call?.withdraw() ?? true;
    const { isConnected, url } = this.stub.connection;
    const obstacle = isConnected ? "earlier publishes were not confirmed" : `no connection to ${url}`;
    const failure = (entry.call ?? [...this.#calls].at(-1))?.failure;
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
    this.#waiting.delete(entry);
    return this.#pending.delete(entry);
  }
}
