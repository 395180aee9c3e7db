// Publishing in bulk: a batcher with one call in flight, backpressure, and a record of failures.
//
// Invariants:
// - With one call in flight, messages are stored in the order of `publish`.
// - `close` returns only after every accepted message has been confirmed or has failed.
// - A failure that neither `flush` nor `close` has thrown is reported at exit.

import { Batcher, DEFAULT_LIMITS } from "./batcher.js";
import { BbqError, closed, withCallerStack } from "./error.js";
import { forgetAtExit, reportAtExit } from "./exit.js";
import {
  checkTarget,
  describeTarget,
  encodedBytes,
  type Publishable,
  type Published,
  type Target,
  wireMessage,
} from "./message.js";
import type { QueueStub } from "./stub.js";
import { Condition } from "./time.js";
import { checkArgumentCount, checkShape, type Shape } from "./validation.js";

/** Options of `Client.publisher`. */
export interface PublisherOptions {
  /** The maximum number of messages per call: 1 to 10,000. Default: 1,000. */
  callMessagesMax?: number;
  /** The maximum size of a call. Default: 256 KiB. A larger message is sent alone. */
  callBytesMax?: number;
  /** Concurrent calls. Default: 1. More hide the round trip, but keep order only per ordering key or id. */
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

/** Publishes to one queue or topic in batches. Create it with `Client.publisher`. */
export class Publisher implements AsyncDisposable {
  readonly #batcher: Batcher;
  readonly #target: string;
  readonly #unconfirmedMax: number;
  #unconfirmed = 0;
  readonly #confirmed = new Condition();
  /** The messages that have failed since the last flush. */
  #failures: { count: number; first: BbqError } | undefined;
  #isClosed = false;

  /** @internal */
  constructor(
    private readonly stub: QueueStub,
    to: Target,
    options: PublisherOptions = {},
  ) {
    checkTarget(to);
    checkShape("the publisher options", options, OPTIONS);
    this.#batcher = new Batcher(stub, to, {
      callMessagesMax: options.callMessagesMax ?? DEFAULT_LIMITS.callMessagesMax,
      callBytesMax: options.callBytesMax ?? DEFAULT_LIMITS.callBytesMax,
      callsInFlight: Math.max(options.callsInFlight ?? 1, 1),
    });
    this.#target = describeTarget(to);
    this.#unconfirmedMax = options.unconfirmedMax ?? 10_000;
  }

  /**
   * Enqueues a message and resolves when it is confirmed. The promise need not be awaited, because `flush`
   * throws its error too. Applies no backpressure; for that, use `send`.
   */
  publish(message: Publishable): Promise<Published> {
    try {
      checkArgumentCount(arguments, 1);
      return this.#enqueue(message);
    } catch (error) {
      return this.#follow(Promise.reject(error));
    }
  }

  /**
   * Enqueues a message and resolves when fewer than `unconfirmedMax` are pending. Throws for an invalid
   * message or a closed publisher; `flush` reports all other errors.
   */
  async send(message: Publishable): Promise<void> {
    checkArgumentCount(arguments, 1);
    void this.#enqueue(message);
    await this.#confirmed.until(() => this.#unconfirmed < this.#unconfirmedMax);
  }

  /** Waits for all enqueued messages, then throws the first error since the last flush. */
  flush(): Promise<void> {
    const flushed = this.#confirmed.until(() => this.#unconfirmed === 0);
    return withCallerStack(flushed.then(() => this.#throwFirstFailure()));
  }

  /** Stops accepting messages, and flushes. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.flush();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** @internal */
  describeLoss(): string | undefined {
    if (this.#failures === undefined) return undefined;
    const { count, first } = this.#failures;
    return `${count} messages for ${this.#target} have failed (${first.message}); await close() before exiting`;
  }

  #enqueue(message: Publishable): Promise<Published> {
    if (this.#isClosed) throw closed("publisher");
    if (this.stub.writes.isClosing) throw closed("client");
    const wire = wireMessage(message);
    return this.#follow(this.#batcher.publish(wire, encodedBytes(wire)));
  }

  #follow(result: Promise<Published>): Promise<Published> {
    this.#unconfirmed += 1;
    result.then(this.#onEnd, (error: unknown) => {
      this.#recordFailure(BbqError.from(error));
      this.#onEnd();
    });
    return result;
  }

  readonly #onEnd = () => {
    this.#unconfirmed -= 1;
    this.#confirmed.notify();
  };

  #recordFailure(error: BbqError): void {
    this.#failures ??= { count: 0, first: error };
    this.#failures.count += 1;
    // `Client.close` throws the errors that it waits for.
    if (this.stub.writes.isClosing) this.stub.writes.failure ??= error;
    else reportAtExit(this);
  }

  #throwFirstFailure(): void {
    const first = this.#failures?.first;
    this.#failures = undefined;
    forgetAtExit(this);
    if (first !== undefined) throw first;
  }
}
