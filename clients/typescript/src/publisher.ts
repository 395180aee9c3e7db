// Publishing in bulk: a batcher with one call in flight, backpressure, and a stop at the first failure.
//
// Invariants:
// - With one call in flight, messages are stored in the order of `publish`.
// - `close` returns only after every accepted message has been confirmed or has failed.
// - After a message has failed, no later message is sent until `send`, `flush` or `close` has thrown the error.
// - `publish` never ends that stop, because its promise need not be awaited.
// - A stop that no caller waits for is logged. If its error is never thrown, the counts are reported at exit.

import { Batcher, DEFAULT_LIMITS } from "./batcher.js";
import { BbqError, closed, earlierMessageFailed, type PublishCounts, withCallerStack } from "./error.js";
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
  /**
   * Concurrent calls. Default: 1. More hide the round trip, but keep order only per ordering key or id,
   * and the other calls in flight may store their messages after a failure.
   */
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

/**
 * Publishes to one queue or topic in batches. Create it with `Client.publisher`.
 *
 * **A publisher stops at its first failure**, so that it leaves no gap in an ordered queue. It stores no later
 * message until `send`, `flush` or `close` has thrown the error. That error is thrown once, and its
 * `publishCounts` say where to resume.
 */
export class Publisher implements AsyncDisposable {
  readonly #batcher: Batcher;
  readonly #target: string;
  readonly #unconfirmedMax: number;
  #unconfirmed = 0;
  readonly #confirmed = new Condition();
  #counts: PublishCounts = { stored: 0, notStored: 0, unknown: 0 };
  /** Why a message was not handed to the batcher. The messages before it are still sent. */
  #rejection: BbqError | undefined;
  /** The number of callers that wait to throw the error, if there is one. */
  #flushes = 0;
  #isStopReported = false;
  #isClosed = false;

  /** @internal */
  constructor(
    private readonly stub: QueueStub,
    to: Target,
    options: PublisherOptions = {},
  ) {
    checkTarget(to);
    checkShape("the publisher options", options, OPTIONS);
    this.#batcher = new Batcher(
      stub,
      to,
      {
        callMessagesMax: options.callMessagesMax ?? DEFAULT_LIMITS.callMessagesMax,
        callBytesMax: options.callBytesMax ?? DEFAULT_LIMITS.callBytesMax,
        callsInFlight: Math.max(options.callsInFlight ?? 1, 1),
      },
      "stop-at-refusal",
    );
    this.#target = describeTarget(to);
    this.#unconfirmedMax = options.unconfirmedMax ?? 10_000;
  }

  /**
   * Enqueues a message and resolves when it is confirmed. Applies no backpressure; for that, use `send`.
   *
   * The promise need not be awaited, and awaiting it does not restart a stopped publisher. Until `send`, `flush`
   * or `close` has thrown the error, messages fail with FAILED_PRECONDITION (`EARLIER_MESSAGE_REFUSED`).
   */
  publish(message: Publishable): Promise<Published> {
    const result = this.#enqueue(message, arguments);
    if (!(result instanceof BbqError)) return result;
    this.#reportStop();
    const rejected = Promise.reject(result);
    rejected.catch(() => {});
    return rejected;
  }

  /**
   * Enqueues a message and resolves when fewer than `unconfirmedMax` are pending.
   *
   * Throws like `flush` if an earlier message has failed, `message` is invalid, or the publisher is closed.
   * `message` is then not stored.
   */
  async send(message: Publishable): Promise<void> {
    const result = this.#enqueue(message, arguments);
    if (result instanceof BbqError) {
      await this.flush();
      // A concurrent caller has got the error with the counts.
      throw result;
    }
    await this.#confirmed.until(() => this.#unconfirmed < this.#unconfirmedMax);
  }

  /**
   * Waits until every enqueued message is confirmed or has failed. Throws the error of the first failed message,
   * with `publishCounts`. The publisher then works again, and counts from zero.
   */
  flush(): Promise<void> {
    return withCallerStack(this.#flush());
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
    const error = this.#firstError?.withPublishCounts(this.#counts);
    return error && `nobody has seen the error of the publisher for ${this.#target}: ${error.message}`;
  }

  /** Set while the publisher is stopped. The batcher has only messages from before a rejected message. */
  get #firstError(): BbqError | undefined {
    return this.#batcher.failure ?? this.#rejection;
  }

  /** Returns the message's confirmation, or the reason why the message is not sent. */
  #enqueue(message: Publishable, args: IArguments): Promise<Published> | BbqError {
    if (this.#firstError !== undefined) {
      this.#counts.notStored += 1;
      return earlierMessageFailed();
    }
    try {
      checkArgumentCount(args, 1);
      if (this.#isClosed) throw closed("publisher");
      if (this.stub.writes.isClosing) throw closed("client");
      const wire = wireMessage(message);
      const confirmation = this.#batcher.publish(wire, encodedBytes(wire));
      this.#unconfirmed += 1;
      confirmation.then(this.#onStored, this.#onFailed);
      return confirmation;
    } catch (error) {
      this.#counts.notStored += 1;
      this.#rejection = BbqError.from(error);
      return this.#rejection;
    }
  }

  readonly #onStored = () => {
    this.#counts.stored += 1;
    this.#unconfirmed -= 1;
    this.#confirmed.notify();
  };

  readonly #onFailed = (reason: unknown) => {
    const error = BbqError.from(reason);
    // The batcher has no failure if the application's tracer has thrown. No later message may be sent then either.
    this.#batcher.stop(error);
    if (error.unprocessed) this.#counts.notStored += 1;
    else this.#counts.unknown += 1;
    this.#reportStop();
    this.#unconfirmed -= 1;
    this.#confirmed.notify();
  };

  /** Makes sure, once for each stop, that the error is seen even if the caller never flushes. */
  #reportStop(): void {
    if (this.#isStopReported) return;
    this.#isStopReported = true;
    reportAtExit(this);
    const { writes, connection } = this.stub;
    // `Client.close` throws the errors that it waits for.
    if (writes.isClosing) writes.takeFailure ??= () => this.#takeError();
    if (this.#flushes > 0) return;
    const cause = this.#firstError!.withoutStorageNote();
    connection.telemetry.logger.warn(
      `the publisher for ${this.#target} stops, because a message has failed: ${cause}`,
    );
  }

  async #flush(): Promise<void> {
    this.#flushes += 1;
    // A message can be enqueued, and another rejected, before this function resumes.
    do await this.#confirmed.until(() => this.#unconfirmed === 0);
    while (this.#firstError !== undefined && this.#unconfirmed > 0);
    this.#flushes -= 1;
    const error = this.#takeError();
    if (error !== undefined) throw error;
    this.#counts.stored = 0;
  }

  /** Returns the error with which the publisher has stopped, and lets the publisher continue. */
  #takeError(): BbqError | undefined {
    const error = this.#firstError?.withPublishCounts(this.#counts);
    if (error === undefined) return undefined;
    this.#counts = { stored: 0, notStored: 0, unknown: 0 };
    this.#rejection = undefined;
    this.#isStopReported = false;
    this.#batcher.resume();
    forgetAtExit(this);
    return error;
  }
}
