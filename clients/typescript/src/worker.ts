// Workers: call a handler for each message, with bounded concurrency and graceful shutdown.
//
// Invariants:
// - A message is acked only after its handler, and the work that the handler returned, has finished.
// - Every started message is settled by its handler's outcome, requeued, or known to be lost.
// - Every handler failure is reported to `onError`.

import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";

import type { Delivery } from "./delivery.js";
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
/** The minimum wait for the last settlements, even after the grace period. */
const SETTLE_TIMEOUT_MS = 1_000;
/** The server's limit on a nack's reason. */
const REASON_BYTES_MAX = 1_024;
const IN_FLIGHT_MAX = 10_000;

/** Processes a message. It is acked on return and nacked on a throw, unless the handler has settled it. */
export type Handler = (job: Delivery) => unknown;

/** Options of `Client.work`. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend"> {
  /** How many handlers run at once. Default: 8. */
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

/** Handles messages until the worker is stopped. Throws the error that ends the subscription, if any. */
export async function work(
  subscribe: (options: SubscribeOptions) => Subscription,
  queue: string,
  handler: Handler,
  options: WorkOptions,
): Promise<void> {
  checkHandler(handler);
  checkShape("the worker options", options, OPTIONS);
  const { signal, graceMs = GRACE_MS, onError = log, ...rest } = options;
  const concurrency = options.concurrency ?? CONCURRENCY;
  if (!Number.isInteger(concurrency) || concurrency < 1)
    throw invalidArgument(`concurrency is ${concurrency}; it must be 1 or more`);
  const maxInFlight = options.maxInFlight ?? Math.min(concurrency + (concurrency >> 2), IN_FLIGHT_MAX);
  const stop = new StopRequest(signal);
  const subscription = subscribe({ ...rest, concurrency, maxInFlight });
  subscription.onOutage = (error) =>
    console.error(`bbq: the worker of ${queue} is waiting for the server: ${describe(error)}`);
  const jobs = new Jobs(handler, onError);
  try {
    const slots = Promise.allSettled(Array.from({ length: concurrency }, () => jobs.take(subscription)));
    await Promise.race([subscription.waitUntilClosed(), stop.requested]);
    const end = performance.now() + graceMs;
    const closed = subscription.close();
    if (!(await waitUpTo(slots, graceMs))) {
      jobs.cancel();
      if (!(await waitUpTo(slots, CLEANUP_TIMEOUT_MS))) jobs.requeue();
    }
    await waitUpTo(
      Promise.all([closed, jobs.settled()]),
      Math.max(end - performance.now(), SETTLE_TIMEOUT_MS),
    );
  } finally {
    stop.dispose();
    subscription.end();
  }
  if (subscription.error !== undefined) throw subscription.error;
}

/** The running handlers of a worker, and their settlements. */
class Jobs {
  readonly #running = new Set<Delivery>();
  readonly #settling = new Set<Promise<void>>();

  constructor(
    private readonly handler: Handler,
    private readonly onError: (error: unknown, job: Delivery) => void,
  ) {}

  /** Handles one message at a time until the subscription ends. */
  async take(subscription: Subscription): Promise<void> {
    for (let next = await subscription.take(); !next.done; next = await subscription.take())
      await this.#handle(next.value);
  }

  /** Aborts the signals of all running handlers. */
  cancel(): void {
    const reason = new BbqError("CANCELLED", "the worker is stopping, and its grace period has ended");
    for (const job of this.#running) job.cancel(reason);
  }

  /** Requeues the messages whose handlers are still running. */
  requeue(): void {
    for (const job of this.#running) {
      this.#report(job.cancelled, job);
      this.#settle(job, { unstarted: true });
    }
  }

  /** Waits for all pending settlements. */
  async settled(): Promise<void> {
    while (this.#settling.size > 0) await Promise.all(this.#settling);
  }

  #handle(job: Delivery): Promise<void> {
    const span = processing(job);
    return span.endWith(span.run(() => this.#handleInSpan(span, job)));
  }

  async #handleInSpan(span: Span, job: Delivery): Promise<void> {
    this.#running.add(job);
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
      // The handler may have returned early because its signal aborted, so its work may be incomplete.
      if (job.cancelled !== undefined && !job.settled) throw job.cancelled;
    } catch (error) {
      span.fail(error);
      this.#report(error, job);
      nack = nackFor(error, job);
    }
    this.#running.delete(job);
    if (job.lost) {
      if (nack === undefined) this.#report(job.cancelled, job);
    } else if (!job.settled) {
      this.#settle(job, nack);
    }
  }

  /** Settles in the background, so that the next message can start. */
  #settle(job: Delivery, nack: Nack | undefined): void {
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
        if (!isUnavailable || job.lost) {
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
      log(error, job);
      log(callbackError, job);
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
function nackFor(error: unknown, job: Delivery): Nack {
  const reason = reasonOf(error);
  if (error instanceof Permanent) return { deadLetter: true, reason };
  if (error instanceof RetryAfter) return { delayMs: error.delayMs, reason };
  // The handler was interrupted, which is not the message's fault, so the attempt does not count.
  if (job.cancelled !== undefined) return { unstarted: true };
  return { reason };
}

/** The thrown value as a nack's reason, truncated to the server's limit at a character boundary. */
export function reasonOf(thrown: unknown): string {
  const text =
    thrown instanceof Permanent || thrown instanceof RetryAfter ? thrown.message : describe(thrown);
  const bytes = new TextEncoder().encode(text);
  // In streaming mode, the decoder holds back a truncated character.
  return new TextDecoder().decode(bytes.subarray(0, REASON_BYTES_MAX), { stream: true });
}

function describe(thrown: unknown): string {
  try {
    if (thrown instanceof Error || typeof thrown === "string") return String(thrown);
    return inspect(thrown, { breakLength: Infinity });
  } catch {
    return "an unprintable value was thrown";
  }
}

function log(error: unknown, { queue, sequence, attempt }: Delivery): void {
  console.error(
    `bbq: message ${sequence} of ${queue}, attempt ${attempt}: ${describe(error).replace(/\s+/g, " ")}`,
  );
}

/** The stop callbacks of the workers that SIGTERM and SIGINT control. */
const stopCallbacks = new Set<() => void>();
const stopAll = () => {
  for (const stop of [...stopCallbacks]) stop();
};

/** A worker's stop request: the caller's signal, or else the first SIGTERM or SIGINT. */
class StopRequest {
  readonly requested: Promise<void>;
  dispose = () => {};

  constructor(signal?: AbortSignal) {
    this.requested = new Promise((resolve) => {
      const stop = () => {
        this.dispose();
        resolve();
      };
      if (signal !== undefined) {
        signal.addEventListener("abort", stop);
        this.dispose = () => signal.removeEventListener("abort", stop);
        if (signal.aborted) stop();
        return;
      }
      if (stopCallbacks.size === 0) process.on("SIGTERM", stopAll).on("SIGINT", stopAll);
      stopCallbacks.add(stop);
      // Removing the listeners lets a second signal end the process.
      this.dispose = () => {
        stopCallbacks.delete(stop);
        if (stopCallbacks.size === 0) process.off("SIGTERM", stopAll).off("SIGINT", stopAll);
      };
    });
  }
}
