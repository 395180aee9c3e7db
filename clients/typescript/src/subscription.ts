// Subscriptions: a session's deliveries as an async iterator.
//
// Invariant: only closing gives up the leases, never a lost connection.

import { randomUUID } from "node:crypto";

import type { Delivery } from "./delivery.js";
import { isTurnOver, nextTurn } from "./pacing.js";
import { Session, SUBSCRIBE_OPTIONS, type SubscribeOptions } from "./session.js";
import type { QueueStub } from "./stub.js";
import { Condition } from "./time.js";
import { checkShape } from "./validation.js";

/** How long `close` waits for pending settlements before it ends the session. */
const DRAIN_TIMEOUT_MS = 2_000;

/**
 * An async iterator over a queue's deliveries: `for await (const job of client.subscribe("jobs"))`.
 *
 * After a lost connection or a server restart it reopens its stream and keeps its leases. It throws
 * permanent errors, such as a missing queue or permission. Leaving the loop closes the subscription.
 */
export class Subscription implements AsyncIterableIterator<Delivery>, AsyncDisposable {
  readonly #session: Session;
  readonly #changed = new Condition();
  readonly #signal: AbortSignal | undefined;
  readonly #onAbort = () => void this.close();
  #closing: Promise<void> | undefined;
  #isClosed = false;

  /** @internal The subscription is in `open` until it is closed. */
  constructor(
    stub: QueueStub,
    queue: string,
    options: SubscribeOptions,
    private readonly open: Set<Subscription>,
  ) {
    checkShape("the subscribe options", options, SUBSCRIBE_OPTIONS);
    const owner = { changed: this.#changed, maxPrefetch: 0, sessionId: randomUUID(), busySlots: () => 0 };
    this.#session = new Session(stub, queue, options, owner, stub.connection.telemetry);
    open.add(this);
    this.#signal = options.signal;
    this.#signal?.addEventListener("abort", this.#onAbort);
    if (this.#signal?.aborted) this.#onAbort();
    void this.#changed.until(() => this.#session.error !== undefined).then(this.#onAbort);
  }

  /**
   * The next delivery, or done once the subscription is closed. Throws the error that ended it. An
   * at-most-once message is acked first, which takes a round trip.
   */
  async next(): Promise<IteratorResult<Delivery>> {
    const session = this.#session;
    while (!this.#isClosed) {
      while (isTurnOver()) await nextTurn();
      const taken = session.take();
      const delivery = taken?.needsAckFirst ? await taken.ackBeforeStart() : taken;
      if (delivery !== undefined) {
        session.telemetry.tracing.recordReceive(delivery);
        return { done: false, value: delivery };
      }
      await this.#changed.until(() => this.#isClosed || session.canStart);
    }
    if (session.error !== undefined) throw session.error;
    return { done: true, value: undefined };
  }

  /** Closes the subscription. `for await` calls this when the loop is left. */
  async return(): Promise<IteratorResult<Delivery>> {
    const closed = this.close();
    // An exception looks like `break` here. Not waiting lets an uncaught one end the process before the
    // session has ended. The server then sees a crash, so a poison message uses up its attempts.
    if (this.#session.unsettled === 0) await closed;
    return { done: true, value: undefined };
  }

  /**
   * Sends the pending acks and nacks, then returns all other messages without counting an attempt, including
   * those that were yielded. Each of the two steps takes at most 2 s.
   */
  close(): Promise<void> {
    return this.closeWithin(DRAIN_TIMEOUT_MS);
  }

  /** @internal Like `close`, but waits up to `drainTimeoutMs` for the pending settlements. */
  closeWithin(drainTimeoutMs: number): Promise<void> {
    return (this.#closing ??= this.#close(drainTimeoutMs));
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  async #close(drainTimeoutMs: number): Promise<void> {
    this.#signal?.removeEventListener("abort", this.#onAbort);
    this.#session.drain();
    await this.#changed.until(() => this.#session.isDrained, drainTimeoutMs);
    await this.#session.leave();
    this.#isClosed = true;
    this.open.delete(this);
    this.#changed.notify();
  }
}
