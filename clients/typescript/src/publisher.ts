// Batched publishing. There is no linger timer: a batch is sent as soon as a call is allowed, and the next
// one fills meanwhile.
//
// Invariants:
// - With one call in flight, messages are stored in the order of `publish`.
// - An invalid message fails alone: a rejected batch is bisected until that message is isolated.
// - `close` returns only after every accepted message has been confirmed or has failed.
// - A failure that neither a promise, `flush` nor `close` has shown to the application is reported at exit.

import { Deadline } from "./deadline.js";
import { BbqError, closed, withCallerStack } from "./error.js";
import { flushAdvanced, flushAtExit, flushed, forgetAtExit, reportAtExit } from "./exit.js";
import type { Message as WireMessage } from "./gen/bbq/v1/message_pb.js";
import {
  CALL_BYTES_MAX,
  CALL_MESSAGES_MAX,
  checkMessage,
  checkTarget,
  copyTarget,
  describeTarget,
  encodedBytes,
  type Publishable,
  type Published,
  type Target,
  wireMessage,
} from "./message.js";
import type { QueueStub } from "./stub.js";
import { TIMER_MAX_MS } from "./time.js";
import { send, type Span, withContextOf } from "./tracing.js";
import { checkArgumentCount, checkShape, type Shape } from "./validation.js";
import { Watched } from "./watched.js";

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

interface Entry {
  message: WireMessage;
  bytes: number;
  interest: Interest;
  resolve: (published: Published) => void;
  reject: (error: BbqError) => void;
}

/** Whether the application awaits a message's promise, and how the message ended. */
interface Interest {
  isAwaited: boolean;
  state: "pending" | "confirmed" | "failed";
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
  /** Failed messages that the application does not know about. */
  #unseenFailures = 0;
  /** Pending messages whose promises are awaited. */
  #awaited = 0;
  /** Keeps the process running while anybody waits. The calls don't, so that the exit can be noticed. */
  #keepAlive: NodeJS.Timeout | undefined;

  /** @internal The publisher is in `active` while it has unconfirmed messages. */
  constructor(
    private readonly stub: QueueStub,
    private readonly active: Set<Publisher>,
    private readonly to: Target,
    options: PublisherOptions = {},
  ) {
    checkTarget(to);
    this.to = copyTarget(to);
    checkShape("the publisher options", options, OPTIONS);
    const { callMessagesMax = CALL_MESSAGES_MAX, callBytesMax = CALL_BYTES_MAX } = options;
    const { callsInFlight = 1, unconfirmedMax = 10_000 } = options;
    this.#options = { callMessagesMax, callBytesMax, callsInFlight, unconfirmedMax };
  }

  /** Enqueues a message and resolves when it is confirmed. Applies no backpressure; for that, use `send`. */
  publish(message: Publishable): Promise<Published> {
    const interest: Interest = { isAwaited: false, state: "pending" };
    return Watched.of(withCallerStack(this.#enqueue(message, interest, arguments)), () => {
      interest.isAwaited = true;
      if (interest.state === "pending") this.#awaited += 1;
      if (interest.state === "failed") this.#unseenFailures = Math.max(this.#unseenFailures - 1, 0);
      this.#updateProcess();
    });
  }

  #enqueue(message: Publishable, interest: Interest, args?: IArguments): Promise<Published> {
    let entry: Pick<Entry, "message" | "bytes">;
    let span: Span | undefined;
    try {
      this.#checkOpen();
      if (args !== undefined) checkArgumentCount(args, 1);
      const wire = wireMessage(message);
      span = send(this.to, [wire], false);
      entry = { message: wire, bytes: encodedBytes(wire) };
    } catch (reason) {
      const error = BbqError.from(reason);
      this.#firstError ??= error;
      span?.end(error);
      this.#finish(interest, "failed");
      this.#updateProcess();
      return Promise.reject(error);
    }
    const published = new Promise<Published>((resolve, reject) => {
      this.#waiting.push({ ...entry, interest, resolve, reject });
    });
    this.#unconfirmed += 1;
    this.#updateProcess();
    // Deferred, so that the publishes of one tick share the first call.
    queueMicrotask(() => this.#start());
    return span.endWith(published, ({ sequence }) => sequence);
  }

  /**
   * Enqueues a message and resolves when fewer than `unconfirmedMax` are pending. Throws for an invalid
   * message or a closed publisher; `flush` reports all other errors.
   */
  async send(message: Publishable): Promise<void> {
    this.#checkOpen();
    checkArgumentCount(arguments, 1);
    this.#enqueue(checkMessage(message), { isAwaited: false, state: "pending" }).catch(() => {});
    while (this.#unconfirmed >= this.#options.unconfirmedMax) await this.#nextCompletion();
  }

  /** Waits for all enqueued messages, then throws the first error since the last flush. */
  flush(): Promise<void> {
    return withCallerStack(this.#flush());
  }

  async #flush(): Promise<void> {
    while (this.#unconfirmed > 0) await this.#nextCompletion();
    const failed = this.#firstError;
    this.#firstError = undefined;
    this.#unseenFailures = 0;
    this.#updateProcess();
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
    const [before, unseenBefore] = [this.#lastError, this.#unseenFailures];
    while (this.#unconfirmed > 0) await this.#nextCompletion();
    this.#unseenFailures = Math.min(this.#unseenFailures, unseenBefore);
    this.#updateProcess();
    return this.#lastError === before ? undefined : this.#lastError;
  }

  /** @internal */
  describeLoss(): string {
    const target = describeTarget(this.to);
    const error = this.#unseenFailures > 0 ? ` (${(this.#lastError ?? this.#firstError)?.message})` : "";
    const count = this.#unconfirmed + this.#unseenFailures;
    return `${count} messages for ${target} may not be stored${error}; await close() before exiting`;
  }

  #finish(interest: Interest, state: "confirmed" | "failed"): void {
    interest.state = state;
    if (interest.isAwaited) this.#awaited -= 1;
    else if (state === "failed") this.#unseenFailures += 1;
  }

  /** Tells the client and the process what is left to wait for, and to report. */
  #updateProcess(): void {
    if (this.#unconfirmed > 0) {
      this.active.add(this);
      flushAtExit(this);
    } else {
      this.active.delete(this);
      flushed(this);
      if (this.#unseenFailures > 0) reportAtExit(this);
      else forgetAtExit(this);
    }
    if (this.#awaited + this.#waiters.length > 0) this.#keepAlive ??= setInterval(() => {}, TIMER_MAX_MS);
    else {
      clearInterval(this.#keepAlive);
      this.#keepAlive = undefined;
    }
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
  async #call(batch: Entry[], deadline = new Deadline(this.stub.timeout, "background")): Promise<void> {
    try {
      const messages = batch.map((entry) => entry.message);
      const published = await withContextOf(messages[0]!, () =>
        this.stub.publish(this.to, messages, deadline),
      );
      for (const [index, entry] of batch.entries()) {
        this.#finish(entry.interest, "confirmed");
        entry.resolve(published[index]!);
      }
      flushAdvanced();
    } catch (reason) {
      const error = BbqError.from(reason);
      if (error.unprocessed && error.mayBePerMessage && batch.length > 1) {
        // A publish is atomic, so nothing was stored. Sending the halves in turn keeps the order.
        const half = batch.length >> 1;
        await this.#call(batch.slice(0, half), deadline);
        return this.#call(batch.slice(half), deadline);
      }
      this.#firstError ??= error;
      this.#lastError = error;
      for (const entry of batch) {
        this.#finish(entry.interest, "failed");
        entry.reject(error);
      }
    }
    this.#unconfirmed -= batch.length;
    const waiters = this.#waiters;
    this.#waiters = [];
    this.#updateProcess();
    for (const resolve of waiters) resolve();
  }

  #nextCompletion(): Promise<void> {
    return new Promise((resolve) => {
      this.#waiters.push(resolve);
      this.#updateProcess();
    });
  }
}
