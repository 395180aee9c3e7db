// Workers: call a handler for each message, with bounded concurrency and graceful shutdown.
//
// Invariants:
// - A message is acked only after its handler, and the work that the handler returned, has finished.
// - The worker does not settle the message of a cancelled handler, which may have returned unfinished.
// - A cancelled handler does not count towards `concurrency`.
// - Every handler failure and every cancellation is reported to `onError`.

import { setTimeout as sleep } from "node:timers/promises";

import { type Delivery, describe, logFailure } from "./delivery.js";
import { BbqError, invalidArgument } from "./error.js";
import { checkHandler, finish } from "./handlers.js";
import type { Nack } from "./stub.js";
import { SUBSCRIBE_OPTIONS, type SubscribeOptions, type Subscription } from "./subscription.js";
import { Backoff, waitUpTo } from "./time.js";
import { process as processing, type Span } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";

const CONCURRENCY = 8;
const GRACE_MS = 25_000;
/** How long cancelled handlers get to return before their messages are requeued anyway. */
const CLEANUP_TIMEOUT_MS = 1_000;
const IN_FLIGHT_MAX = 10_000;

/** Processes a message. It is acked on return and nacked on a throw, unless it is settled or cancelled. */
export type Handler = (job: Delivery) => unknown;

/** Options of `Client.work`. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend"> {
  /** How many handlers run at once, not counting cancelled ones. Default: 8. */
  concurrency?: number;
  /** The maximum number of unsettled messages, including buffered ones. Default: 1.25 times `concurrency`. */
  maxInFlight?: number;
  /** Stops the worker. Default: SIGTERM and SIGINT stop it. */
  signal?: AbortSignal;
  /** How long running handlers may take after the worker is stopped. Default: 25 s. */
  graceMs?: number;
  /** Receives handler errors, lost leases and failed settlements. Default: a line on standard error. */
  onError?: (error: unknown, job: Delivery) => void;
}

const OPTIONS: Shape<WorkOptions> = { ...SUBSCRIBE_OPTIONS, graceMs: "a number", onError: "a function" };

/** Throw this in a handler to dead-letter the message immediately, with the error's message as the reason. */
export class Permanent extends Error {
  override readonly name = "Permanent";
}

/** Throw this in a handler to retry the message after `delayMs` instead of the queue's backoff. */
export class RetryAfter extends Error {
  override readonly name = "RetryAfter";

  constructor(
    readonly delayMs: number,
    message?: string,
  ) {
    super(message);
  }
}

/** Throw this in a handler to get the message again after `delayMs`. The attempt does not count. */
export class Snooze extends Error {
  override readonly name = "Snooze";

  constructor(readonly delayMs: number) {
    super(`snoozed for ${delayMs} ms`);
  }
}

/** Handles messages until the worker is stopped. Throws the error that ends the subscription, if any. */
export async function work(
  subscribe: (options: SubscribeOptions) => Subscription,
  queue: string,
  handler: Handler,
  options: WorkOptions,
): Promise<void> {
  checkHandler(handler);
  checkShape("the worker options", options, OPTIONS);
  const { signal, graceMs = GRACE_MS, onError = logFailure, ...rest } = options;
  const concurrency = options.concurrency ?? CONCURRENCY;
  if (!Number.isInteger(concurrency) || concurrency < 1)
    throw invalidArgument(`concurrency is ${concurrency}; it must be 1 or more`);
  const maxInFlight = options.maxInFlight ?? Math.min(concurrency + (concurrency >> 2), IN_FLIGHT_MAX);
  const subscription = subscribe({ ...rest, concurrency, maxInFlight });
  subscription.onOutage = (error) =>
    console.error(`bbq: the worker of ${queue} is waiting for the server: ${describe(error)}`);
  const jobs = new Jobs(handler, onError);
  const stopListening = onStop(signal, () => subscription.drain());
  const finished = Promise.allSettled([jobs.run(subscription, concurrency)]);
  await subscription.waitUntilClosed();
  stopListening();
  const end = performance.now() + graceMs;
  if (!(await waitUpTo(finished, graceMs))) {
    jobs.cancel();
    await waitUpTo(finished, CLEANUP_TIMEOUT_MS);
  }
  await waitUpTo(jobs.settled(), end - performance.now());
  await subscription.close();
  if (subscription.error !== undefined) throw subscription.error;
}

/** The running handlers of a worker, and their settlements. */
class Jobs {
  readonly #running = new Set<Delivery>();
  /** Those of `#running` that are not cancelled. */
  readonly #active = new Set<Delivery>();
  #onChange = () => {};
  readonly #settling = new Set<Promise<void>>();

  constructor(
    private readonly handler: Handler,
    private readonly onError: (error: unknown, job: Delivery) => void,
  ) {}

  /**
   * Starts handlers until the subscription ends, then waits for them. One loop starts them all, so that no
   * message is taken while an earlier handler blocks the event loop.
   */
  async run(subscription: Subscription, concurrency: number): Promise<void> {
    const untilAtMost = async (jobs: Set<Delivery>, count: number) => {
      while (jobs.size > count) await new Promise<void>((resolve) => (this.#onChange = resolve));
    };
    try {
      for (let next = await subscription.take(); !next.done; next = await subscription.take()) {
        const [job, span] = [next.value, processing(next.value)];
        void span.endWith(span.run(() => this.#handle(span, job))).then(() => this.#onChange());
        await untilAtMost(this.#active, concurrency - 1);
      }
    } finally {
      await untilAtMost(this.#running, 0);
    }
  }

  /** Aborts the signals of all running handlers. */
  cancel(): void {
    const reason = new BbqError("CANCELLED", "the worker is stopping, and its grace period has ended");
    for (const job of this.#running) job.cancel(reason);
  }

  /** Waits for all pending settlements. */
  async settled(): Promise<void> {
    while (this.#settling.size > 0) await Promise.all(this.#settling);
  }

  async #handle(span: Span, job: Delivery): Promise<void> {
    this.#running.add(job);
    this.#active.add(job);
    job.onCancel = (reason) => {
      this.#active.delete(job);
      this.#onChange();
      this.#report(reason, job);
    };
    let nack: Nack | undefined;
    try {
      const result = await this.handler(job);
      // Read the settlement first, because a delivery forgets one that fails in the meantime.
      const { settlement } = job;
      if (result !== undefined) {
        await finish(result);
        await settlement;
      }
      // A settlement that the handler started without awaiting is part of its work.
      await job.settlement;
    } catch (error) {
      nack = nackFor(error);
      if (!nack.snooze) span.fail(error);
      if (!nack.snooze && job.cancelled === undefined) this.#report(error, job);
    }
    this.#running.delete(job);
    this.#active.delete(job);
    if (job.settled) return;
    if (job.cancelled !== undefined) return job.abandon();
    // Settle in the background, so that the next message can start.
    const settling = this.#untilSettled(job, nack);
    this.#settling.add(settling);
    void settling.then(() => this.#settling.delete(settling));
  }

  /** Retries for as long as the server is unavailable, so that finished work is not repeated. */
  async #untilSettled(job: Delivery, nack: Nack | undefined): Promise<void> {
    const backoff = new Backoff();
    for (;;) {
      try {
        return await (nack === undefined ? job.ack() : job.nack(nack));
      } catch (error) {
        const isUnavailable =
          error instanceof BbqError &&
          !error.permanent &&
          ["UNAVAILABLE", "DEADLINE_EXCEEDED"].includes(error.code);
        if (!isUnavailable) {
          this.#report(error, job);
          // Let the lease expire, so that the message is redelivered.
          return job.abandon();
        }
        await sleep(backoff.delay(error));
      }
    }
  }

  #report(error: unknown, job: Delivery): void {
    const failed = (callbackError: unknown) => {
      logFailure(error, job);
      logFailure(callbackError, job);
    };
    try {
      // An async callback that rejects would end the process.
      Promise.resolve(this.onError(error, job)).catch(failed);
    } catch (callbackError) {
      failed(callbackError);
    }
  }
}

/** The nack for a handler's error. */
function nackFor(error: unknown): Nack {
  if (error instanceof Permanent) return { deadLetter: true, reason: String(error.message) };
  // Without a compiler, a delay may be of any type.
  if (error instanceof RetryAfter) return { delayMs: Number(error.delayMs), reason: String(error.message) };
  if (error instanceof Snooze) return { delayMs: Number(error.delayMs), snooze: true };
  return { reason: describe(error) };
}

/** The stop callbacks of the workers that SIGTERM and SIGINT control. */
const stopCallbacks = new Set<() => void>();
const stopAll = () => {
  // Removing the listeners lets a second signal end the process.
  process.off("SIGTERM", stopAll).off("SIGINT", stopAll);
  for (const stop of stopCallbacks) stop();
  stopCallbacks.clear();
};

/** Calls `stop` when `signal` aborts, or without one at SIGTERM or SIGINT. The result undoes this. */
function onStop(signal: AbortSignal | undefined, stop: () => void): () => void {
  if (signal !== undefined) {
    if (signal.aborted) stop();
    signal.addEventListener("abort", stop);
    return () => signal.removeEventListener("abort", stop);
  }
  if (stopCallbacks.size === 0) process.on("SIGTERM", stopAll).on("SIGINT", stopAll);
  stopCallbacks.add(stop);
  return () => {
    stopCallbacks.delete(stop);
    if (stopCallbacks.size === 0) stopAll();
  };
}
