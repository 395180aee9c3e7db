// Workers: call a handler for each message, with bounded concurrency and graceful shutdown.
//
// Invariants:
// - A message is acked only after its handler, and the work that the handler returned, has finished.
// - The worker does not settle the message of a cancelled handler, which may have returned unfinished.
// - A cancelled handler does not count towards `concurrency`.
// - Every handler failure and every cancellation is reported to `onError`.

import { setTimeout as sleep } from "node:timers/promises";

import { type Delivery, logFailure } from "./delivery.js";
import { BbqError, invalidArgument } from "./error.js";
import { forgetAtExit, reportAtExit } from "./exit.js";
import { describe, nackFor } from "./failure.js";
import { type Handler, type Middleware, type Run, withMiddleware } from "./handlers.js";
import type { Nack } from "./stub.js";
import {
  type Prefetcher,
  SUBSCRIBE_OPTIONS,
  type SubscribeOptions,
  type Subscription,
} from "./subscription.js";
import { Backoff, waitUpTo } from "./time.js";
import { process as processing, type Span } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";

const CONCURRENCY = 8;
const GRACE_MS = 25_000;
/** How long cancelled handlers get to return before their messages are requeued anyway. */
const CLEANUP_TIMEOUT_MS = 1_000;
const IN_FLIGHT_MAX = 10_000;

/** Options of `Client.work`. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend"> {
  /** How many handlers run at once, not counting cancelled ones. Default: 8. */
  concurrency?: number;
  /**
   * A hard limit on the unsettled messages, including buffered ones: 1 to 10,000. Default: `concurrency`,
   * plus up to 1,000 that the server prefetches while jobs are fast. Those are returned after waiting 50 ms.
   */
  maxInFlight?: number;
  /** Stops the worker. Default: SIGTERM and SIGINT stop it. */
  signal?: AbortSignal;
  /** How long running handlers may take after the worker is stopped. Default: 25 s. */
  graceMs?: number;
  /** Receives handler errors, lost leases and failed settlements. Default: they go to standard error. */
  onError?: (error: unknown, job: Delivery) => void;
  /** Wrappers around the handler, the first outermost. Default: none. */
  middleware?: Middleware[];
}

const OPTIONS: Shape<WorkOptions> = {
  ...SUBSCRIBE_OPTIONS,
  graceMs: "a number",
  onError: "a function",
  middleware: "an array",
};

/** Handles messages until the worker is stopped. Throws the error that ends the subscription, if any. */
export async function work(
  subscribe: (options: SubscribeOptions, prefetcher?: Prefetcher) => Subscription,
  queue: string,
  handler: Handler,
  options: WorkOptions,
): Promise<void> {
  checkShape("the worker options", options, OPTIONS);
  const { signal, graceMs = GRACE_MS, onError = logFailure, middleware, ...rest } = options;
  const jobs = new Jobs(withMiddleware(handler, middleware), onError);
  const concurrency = options.concurrency ?? CONCURRENCY;
  if (!Number.isInteger(concurrency) || concurrency < 1)
    throw invalidArgument(`concurrency is ${concurrency}; it must be 1 or more`);
  const maxInFlight = options.maxInFlight ?? Math.min(concurrency, IN_FLIGHT_MAX);
  const prefetcher =
    options.maxInFlight === undefined ? { room: () => concurrency - jobs.leased } : undefined;
  const subscription = subscribe({ ...rest, concurrency, maxInFlight }, prefetcher);
  subscription.outlivesClose = true;
  subscription.onOutage = (error) =>
    console.error(`bbq: the worker of ${queue} is waiting for the server: ${describe(error)}`);
  const unfinished = {
    describeLoss: () => (jobs.running > 0 ? `${jobs.running} handlers of ${queue} are running` : undefined),
  };
  reportAtExit(unfinished);
  const stopListening = onStop(signal, () => subscription.drain());
  const finished = Promise.allSettled([jobs.run(subscription, concurrency)]);
  await subscription.waitUntilClosed();
  const end = performance.now() + graceMs;
  if (!(await waitUpTo(finished, graceMs))) {
    subscription.stop();
    jobs.cancel();
    await waitUpTo(finished, CLEANUP_TIMEOUT_MS);
  }
  await waitUpTo(jobs.settled(), end - performance.now());
  await subscription.close();
  subscription.discard();
  stopListening();
  forgetAtExit(unfinished);
  if (subscription.error !== undefined) throw subscription.error;
}

/** The running handlers of a worker, and their settlements. */
export class Jobs {
  readonly #running = new Set<Delivery>();
  /** Those of `#running` that are not cancelled. */
  readonly #active = new Set<Delivery>();
  #onChange = () => {};
  /** The number of pending settlements. */
  #settling = 0;
  #onSettled = () => {};

  constructor(
    private readonly handler: Run,
    private readonly onError: (error: unknown, job: Delivery) => void,
  ) {}

  /**
   * Starts handlers until the subscription ends, then waits for them. One loop starts them all, so that no
   * message is taken while an earlier handler blocks the event loop.
   */
  async run(subscription: Subscription, concurrency: number): Promise<void> {
    const nextChange = () => new Promise<void>((resolve) => (this.#onChange = resolve));
    try {
      for (let next = await subscription.take(); !next.done; next = await subscription.take()) {
        void this.handle(next.value);
        while (this.#active.size >= concurrency) await nextChange();
      }
    } finally {
      while (this.#running.size > 0) await nextChange();
    }
  }

  /** Runs the handler on one delivery, and starts its settlement. Never rejects. */
  handle(job: Delivery): Promise<void> {
    const span = processing(job);
    return span.endWith(span.run(() => this.#handle(span, job)));
  }

  /** The number of running handlers, including cancelled ones. */
  get running(): number {
    return this.#running.size;
  }

  /**
   * The number of running handlers that hold a lease. For one that has settled its message and runs on, the
   * server sends another, and would send it again at once if it were returned.
   */
  get leased(): number {
    return [...this.#active].filter((job) => !job.settled).length;
  }

  /** Aborts the signals of all running handlers. */
  cancel(): void {
    const reason = new BbqError("CANCELLED", "the worker is stopping, and its grace period has ended");
    for (const job of this.#running) job.cancel(reason);
  }

  /** Waits for all pending settlements. For one caller at a time. */
  async settled(): Promise<void> {
    while (this.#settling > 0) await new Promise<void>((resolve) => (this.#onSettled = resolve));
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
      await this.handler(job);
    } catch (error) {
      nack = nackFor(error);
      if (!nack.snooze) span.fail(error);
      if (!nack.snooze && job.cancelled === undefined) this.#report(error, job);
      // If a settlement of the handler's own is pending and fails, the message still needs the nack.
      await job.settlement?.catch((failure: unknown) => failure !== error && this.#report(failure, job));
    }
    this.#running.delete(job);
    this.#active.delete(job);
    this.#onChange();
    if (job.settled) return;
    if (job.cancelled !== undefined) return job.abandon();
    // Settle in the background, so that the next message can start.
    void this.#untilSettled(job, nack);
  }

  /** Retries for as long as the server is unavailable, so that finished work is not repeated. */
  async #untilSettled(job: Delivery, nack: Nack | undefined): Promise<void> {
    this.#settling += 1;
    let endRetries: (() => void) | undefined;
    for (let backoff: Backoff | undefined; ;) {
      try {
        await job.settleForWorker(nack);
        break;
      } catch (error) {
        const isUnavailable =
          error instanceof BbqError &&
          !error.permanent &&
          (error.awaitsCredential || ["UNAVAILABLE", "DEADLINE_EXCEEDED"].includes(error.code));
        if (!isUnavailable) {
          this.#report(error, job);
          // Let the lease expire, so that the message is redelivered.
          job.abandon();
          break;
        }
        // No call is pending during the backoff, but closing must still keep the lease.
        if (endRetries === undefined) void job.track(new Promise((resolve) => (endRetries = resolve)));
        await sleep((backoff ??= new Backoff()).delay(error));
      }
    }
    endRetries?.();
    this.#settling -= 1;
    if (this.#settling === 0) this.#onSettled();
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

const SIGNALS = ["SIGTERM", "SIGINT"] as const;

/** The stop callbacks of the workers that SIGTERM and SIGINT control, until those workers have ended. */
const stopCallbacks = new Set<() => void>();
const stopAll = () => {
  // This lets a further Ctrl+C end the process. A repeated SIGTERM is the same request: a wrapper such as npm
  // forwards one that the whole process group may have got.
  process.off("SIGINT", stopAll);
  for (const stop of stopCallbacks) stop();
};

/** Calls `stop` when `signal` aborts, or without one at each SIGTERM or SIGINT. The result undoes this. */
function onStop(signal: AbortSignal | undefined, stop: () => void): () => void {
  if (signal !== undefined) {
    if (signal.aborted) stop();
    signal.addEventListener("abort", stop);
    return () => signal.removeEventListener("abort", stop);
  }
  for (const name of SIGNALS) if (!process.listeners(name).includes(stopAll)) process.on(name, stopAll);
  stopCallbacks.add(stop);
  return () => {
    stopCallbacks.delete(stop);
    if (stopCallbacks.size === 0) for (const name of SIGNALS) process.off(name, stopAll);
  };
}
