// Batched publishing. There is no linger timer: a batch is sent as soon as a call is allowed, and the next
// one fills meanwhile.
//
// Invariants:
// - With one call in flight, messages are stored in the order of `publish`.
// - An invalid message fails alone: a rejected batch is bisected until that message is isolated.
// - `close` returns only after every accepted message has been confirmed or has failed.

import { BbqError, closed } from "./error.js";
import type { Message as WireMessage } from "./gen/bbq/v1/message_pb.js";
import {
  checkMessage,
  checkTarget,
  encodedBytes,
  type Publishable,
  type Published,
  type Target,
  wireMessage,
} from "./message.js";
import type { QueueStub } from "./stub.js";
import { send, type Span, withContextOf } from "./tracing.js";
import { checkArgumentCount, checkShape, type Shape } from "./validation.js";

/** Options of `Client.publisher`. */
export interface PublisherOptions {
  /** The maximum number of messages per call: 1 to 10,000. Default: 1,000. */
  callMessagesMax?: number;
  /** The maximum size of a call. Default: 1 MiB. A larger message is sent alone. */
  callBytesMax?: number;
  /** Concurrent calls. Default: 1. More hide the round trip, but calls may overtake each other. */
  callsInFlight?: number;
  /** `send` waits while this many messages are unconfirmed. Default: 10,000. */
  unconfirmedMax?: number;
}

const OPTIONS: Shape<PublisherOptions> = {
  callMessagesMax: "a number",
  callBytesMax: "a number",
  callsInFlight: "a number",
  unconfirmedMax: "a number",
};

/** The set of publishers that have unconfirmed messages. */
export interface ActiveSet {
  add(publisher: Publisher): unknown;
  delete(publisher: Publisher): unknown;
}

interface Entry {
  message: WireMessage;
  bytes: number;
  resolve: (published: Published) => void;
  reject: (error: BbqError) => void;
}

/** Publishes to one queue or topic in batches. Create it with `Client.publisher`. */
export class Publisher implements AsyncDisposable {
  readonly #options: Required<PublisherOptions>;
  #waiting: Entry[] = [];
  #calls = 0;
  #unconfirmed = 0;
  #firstError: BbqError | undefined;
  /** The error of the most recent failed call. */
  #lastError: BbqError | undefined;
  #closed: "publisher" | "client" | undefined;
  #waiters: (() => void)[] = [];

  /** @internal The publisher is in `active` while it has unconfirmed messages. */
  constructor(
    private readonly stub: QueueStub,
    private readonly active: ActiveSet,
    private readonly to: Target,
    options: PublisherOptions = {},
  ) {
    checkTarget(to);
    if (typeof to !== "string") this.to = { topic: to.topic, routingKey: to.routingKey ?? "" };
    checkShape("the publisher options", options, OPTIONS);
    const { callMessagesMax = 1_000, callBytesMax = 1024 * 1024 } = options;
    const { callsInFlight = 1, unconfirmedMax = 10_000 } = options;
    this.#options = { callMessagesMax, callBytesMax, callsInFlight, unconfirmedMax };
  }

  /** Enqueues a message and resolves when it is confirmed. Applies no backpressure; for that, use `send`. */
  publish(message: Publishable): Promise<Published> {
    let entry: Pick<Entry, "message" | "bytes">;
    let span: Span | undefined;
    try {
      this.#checkOpen();
      checkArgumentCount(arguments, 1);
      const wire = wireMessage(message);
      span = send(this.to, [wire], false);
      entry = { message: wire, bytes: encodedBytes(wire) };
    } catch (reason) {
      const error = BbqError.from(reason);
      this.#firstError ??= error;
      span?.end(error);
      return markHandled(Promise.reject<Published>(error));
    }
    const published = new Promise<Published>((resolve, reject) => {
      this.#waiting.push({ ...entry, resolve, reject });
    });
    this.#unconfirmed += 1;
    this.active.add(this);
    // Deferred, so that the publishes of one tick share the first call.
    queueMicrotask(() => this.#start());
    return markHandled(span.endWith(published, ({ sequence }) => sequence));
  }

  /**
   * Enqueues a message and resolves when fewer than `unconfirmedMax` are pending. Throws for an invalid
   * message or a closed publisher; `flush` reports all other errors.
   */
  async send(message: Publishable): Promise<void> {
    this.#checkOpen();
    checkArgumentCount(arguments, 1);
    void this.publish(checkMessage(message));
    while (this.#unconfirmed >= this.#options.unconfirmedMax) await this.#nextCompletion();
  }

  /** Waits for all enqueued messages, then throws the first error since the last flush. */
  async flush(): Promise<void> {
    while (this.#unconfirmed > 0) await this.#nextCompletion();
    const failed = this.#firstError;
    this.#firstError = undefined;
    if (failed !== undefined) throw failed;
  }

  /** Stops accepting messages, and flushes. */
  async close(): Promise<void> {
    this.#closed ??= "publisher";
    await this.flush();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /**
   * @internal Closes along with the client. Waits for the pending messages and returns an error of theirs.
   */
  async drain(): Promise<BbqError | undefined> {
    this.#closed ??= "client";
    const before = this.#lastError;
    while (this.#unconfirmed > 0) await this.#nextCompletion();
    return this.#lastError === before ? undefined : this.#lastError;
  }

  #checkOpen(): void {
    if (this.#closed !== undefined) throw closed(this.#closed);
  }

  #start(): void {
    while (this.#calls < this.#options.callsInFlight && this.#waiting.length > 0) {
      this.#calls += 1;
      void this.#call(this.#nextBatch()).finally(() => {
        this.#calls -= 1;
        this.#start();
      });
    }
  }

  /** Removes the messages for the next call, at least one. */
  #nextBatch(): Entry[] {
    let bytes = 0;
    let count = 0;
    for (const entry of this.#waiting) {
      bytes += entry.bytes;
      if (count > 0 && (count >= this.#options.callMessagesMax || bytes > this.#options.callBytesMax)) break;
      count += 1;
    }
    return this.#waiting.splice(0, count);
  }

  /**
   * Publishes a batch, bisecting it if one message may have caused a rejection. The halves share a deadline.
   */
  async #call(batch: Entry[], started = performance.now()): Promise<void> {
    try {
      const messages = batch.map((entry) => entry.message);
      const published = await withContextOf(messages[0]!, () =>
        this.stub.publish(this.to, messages, started),
      );
      batch.forEach((entry, index) => entry.resolve(published[index]!));
    } catch (reason) {
      const error = BbqError.from(reason);
      // The messages of `Client.publish` are independent, so a nearly full queue should take those that fit.
      const isShared = this.#options.callsInFlight === Infinity;
      if ((error.mayBePerMessage || (isShared && error.reason === "QUEUE_FULL")) && batch.length > 1) {
        // A publish is atomic, so nothing was stored. Sending the halves in turn keeps the order.
        const half = batch.length >> 1;
        await this.#call(batch.slice(0, half), started);
        return this.#call(batch.slice(half), started);
      }
      this.#firstError ??= error;
      this.#lastError = error;
      for (const entry of batch) entry.reject(error);
    }
    this.#unconfirmed -= batch.length;
    if (this.#unconfirmed === 0) this.active.delete(this);
    const waiters = this.#waiters;
    this.#waiters = [];
    for (const resolve of waiters) resolve();
  }

  #nextCompletion(): Promise<void> {
    return new Promise((resolve) => this.#waiters.push(resolve));
  }
}

/** Prevents an unhandled rejection. Callers that await the promise still see the error, as does `flush`. */
function markHandled<T>(promise: Promise<T>): Promise<T> {
  promise.catch(() => {});
  return promise;
}
