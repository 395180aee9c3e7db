// The worker: a handler for the messages of a queue, several at a time, until it is told to stop.
//
// It decides what becomes of a message by how its handler ended.
//
// Always true: every message that was begun is settled by how its handler ended, given back, or known to be lost; no handler fails in
// silence.

import { setTimeout as sleep } from "node:timers/promises";
import { inspect, types } from "node:util";

import { Backoff } from "./backoff.js";
import type { Client } from "./client.js";
import type { Delivery } from "./delivery.js";
import { BbqError, unsendable } from "./error.js";
import type { Nack } from "./settler.js";
import { SUBSCRIBE_OPTIONS, type SubscribeOptions, type Subscription } from "./subscription.js";
import { within } from "./time.js";
import { process as processing, type Span } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";

const CONCURRENCY = 8;
const GRACE_MS = 25_000;
/** How long handlers have to end after they were told to, before their messages go back without them. */
const CANCELLED_MS = 1_000;
/** How long to wait for the last answers of the server, even if the grace time is over. */
const SETTLE_MS = 1_000;
/** The longest reason of a nack. */
const REASON_BYTES_MAX = 1_024;
const IN_FLIGHT_MAX = 10_000;

/** What handles a message: acked when it returns, given back when it throws, unless it settles the message itself. */
export type Handler = (job: Delivery) => unknown;

/** What a worker may differ in from the defaults. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend"> {
  /** How many messages are worked on at once; 8 by default. */
  concurrency?: number;
  /** The most messages held, those that wait included; a quarter more than `concurrency` by default. */
  maxInFlight?: number;
  /** Stops the worker. Without it SIGTERM and SIGINT do. */
  signal?: AbortSignal;
  /** How long handlers may go on once the worker was told to stop; 25 s by default. */
  graceMs?: number;
  /** Told what a handler threw, and which message was lost or could not be settled. By default it is a line on standard error. */
  onError?: (error: unknown, job: Delivery) => void;
}

const OPTIONS: Shape<WorkOptions> = { ...SUBSCRIBE_OPTIONS, graceMs: "a number", onError: "a function" };

/** Throw it in a handler to give the message up: it goes to the dead-letter queue at once, with this reason. */
export class Permanent extends Error {
  override readonly name = "Permanent";
}

/** Throw it in a handler to have the message back after a delay of its own, instead of the queue's backoff. */
export class RetryAfter extends Error {
  override readonly name = "RetryAfter";

  constructor(
    readonly delayMs: number,
    message?: string,
  ) {
    super(message);
  }
}

/** Works until it is told to stop. Throws what ended the subscription. */
export async function work(client: Client, queue: string, handler: Handler, options: WorkOptions): Promise<void> {
  if (typeof handler !== "function") throw unsendable("the handler must be a function; pass it without calling it");
  if (types.isGeneratorFunction(handler)) {
    throw unsendable("the handler is a generator function, so a call would not run it; remove the `*`");
  }
  checkShape("the worker options", options, OPTIONS);
  const { signal, graceMs = GRACE_MS, onError = log, ...rest } = options;
  const concurrency = options.concurrency ?? CONCURRENCY;
  if (!Number.isInteger(concurrency) || concurrency < 1) throw unsendable(`concurrency is ${concurrency}; it must be 1 or more`);
  const maxInFlight = options.maxInFlight ?? Math.min(concurrency + (concurrency >> 2), IN_FLIGHT_MAX);
  const stop = new Stop(signal);
  const subscription = client.subscribe(queue, { ...rest, concurrency, maxInFlight });
  subscription.waits = (error) => console.error(`bbq: the worker of ${queue} waits for the server: ${describe(error)}`);
  const jobs = new Jobs(handler, onError);
  try {
    const hands = Promise.allSettled(Array.from({ length: concurrency }, () => jobs.take(subscription)));
    await Promise.race([subscription.over(), stop.asked]);
    const end = performance.now() + graceMs;
    const closed = subscription.close();
    if (!(await within(hands, graceMs))) {
      jobs.cancel();
      if (!(await within(hands, CANCELLED_MS))) jobs.giveBack();
    }
    await within(Promise.all([closed, jobs.settled()]), Math.max(end - performance.now(), SETTLE_MS));
  } finally {
    stop.forget();
    subscription.end();
  }
  if (subscription.error !== undefined) throw subscription.error;
}

/** The messages that are worked on. */
class Jobs {
  readonly #running = new Set<Delivery>();
  readonly #settling = new Set<Promise<void>>();

  constructor(
    private readonly handler: Handler,
    private readonly onError: (error: unknown, job: Delivery) => void,
  ) {}

  /** Handles one message after the other. */
  async take(subscription: Subscription): Promise<void> {
    for (let next = await subscription.take(); !next.done; next = await subscription.take()) await this.#handle(next.value);
  }

  /** Asks handlers to end. */
  cancel(): void {
    const why = new BbqError("CANCELLED", "the worker was told to stop, and its grace time is over");
    for (const job of this.#running) job.cancel(why);
  }

  /** Lets others have what is still worked on. */
  giveBack(): void {
    for (const job of this.#running) {
      this.#tell(job.cancelled, job);
      this.#settle(job, { unstarted: true });
    }
  }

  /** Waits until all that was settled is answered. */
  async settled(): Promise<void> {
    while (this.#settling.size > 0) await Promise.all(this.#settling);
  }

  #handle(job: Delivery): Promise<void> {
    const span = processing(job);
    return span.endsWith(span.run(() => this.#handleWithin(span, job)));
  }

  async #handleWithin(span: Span, job: Delivery): Promise<void> {
    this.#running.add(job);
    let how: Nack | undefined;
    try {
      const result = await this.handler(job);
      if (result !== undefined) await finish(result, job.settlement);
      // If the handler has settled the message without waiting for the answer, that is part of its work.
      await job.settlement;
    } catch (error) {
      span.fail(error);
      this.#tell(error, job);
      how = verdict(error, job);
    }
    this.#running.delete(job);
    if (job.lost) {
      if (how === undefined) this.#tell(job.cancelled, job);
    } else if (!job.settled) {
      this.#settle(job, how);
    }
  }

  /** Settles it while the next one is handled. */
  #settle(job: Delivery, how: Nack | undefined): void {
    const settling = this.#untilSettled(job, how);
    this.#settling.add(settling);
    void settling.then(() => this.#settling.delete(settling));
  }

  /** Waits for a server that is away, however long: what was done need not be done again. */
  async #untilSettled(job: Delivery, how: Nack | undefined): Promise<void> {
    const backoff = new Backoff();
    for (;;) {
      try {
        return await (how === undefined ? job.ack() : job.nack(how));
      } catch (error) {
        const isAway = error instanceof BbqError && !error.final && ["UNAVAILABLE", "DEADLINE_EXCEEDED"].includes(error.code);
        if (!isAway || job.lost) {
          this.#tell(error, job);
          // Nobody else will settle it: it comes again when its lease ends.
          return job.abandon();
        }
        await sleep(backoff.delay(error));
      }
    }
  }

  #tell(error: unknown, job: Delivery): void {
    const failed = (ofCallback: unknown) => {
      log(error, job);
      log(ofCallback, job);
    };
    try {
      // An async callback that rejects would end the process.
      Promise.resolve(this.onError(error, job)).catch(failed);
    } catch (ofCallback) {
      failed(ofCallback);
    }
  }
}

/** Waits for the promises in an array that a handler returned. Throws if it returned code that has not run. */
async function finish(result: unknown, settlement: Promise<void> | undefined): Promise<void> {
  if (typeof result === "function" || types.isGeneratorObject(result)) {
    const kind = typeof result === "function" ? "a function" : "a generator";
    throw new TypeError(`the handler returned ${kind}, whose code has not run; run it in the handler`);
  }
  if (Array.isArray(result)) await Promise.all(result);
  // Read by the caller, because a delivery forgets a settlement that fails in the meantime.
  await settlement;
}

/** What a handler's failure means for its message. */
function verdict(error: unknown, job: Delivery): Nack {
  const reason = reasonOf(error);
  if (error instanceof Permanent) return { deadLetter: true, reason };
  if (error instanceof RetryAfter) return { delayMs: error.delayMs, reason };
  // It ended because it was told to. That is not the message's fault, so the attempt does not count.
  if (job.cancelled !== undefined) return { unstarted: true };
  return { reason };
}

/** What was thrown, as a nack may say it: whole characters, within the bound of a reason. */
export function reasonOf(thrown: unknown): string {
  const said = thrown instanceof Permanent || thrown instanceof RetryAfter ? thrown.message : describe(thrown);
  const bytes = new TextEncoder().encode(said);
  // A stream keeps back the character that the cut has torn.
  return new TextDecoder().decode(bytes.subarray(0, REASON_BYTES_MAX), { stream: true });
}

function describe(thrown: unknown): string {
  try {
    if (thrown instanceof Error || typeof thrown === "string") return String(thrown);
    return inspect(thrown, { breakLength: Infinity });
  } catch {
    return "something that can't be shown was thrown";
  }
}

function log(error: unknown, { queue, sequence, attempt }: Delivery): void {
  console.error(`bbq: message ${sequence} of ${queue}, attempt ${attempt}: ${describe(error).replace(/\s+/g, " ")}`);
}

/** Workers that signals of the process stop. */
const stoppable = new Set<() => void>();
const stopAll = () => {
  for (const stop of [...stoppable]) stop();
};

/** What tells a worker to stop: the caller's signal, or else SIGTERM and SIGINT, the first time. */
class Stop {
  readonly asked: Promise<void>;
  forget = () => {};

  constructor(signal?: AbortSignal) {
    this.asked = new Promise((resolve) => {
      const stop = () => {
        this.forget();
        resolve();
      };
      if (signal !== undefined) {
        signal.addEventListener("abort", stop);
        this.forget = () => signal.removeEventListener("abort", stop);
        if (signal.aborted) stop();
        return;
      }
      if (stoppable.size === 0) process.on("SIGTERM", stopAll).on("SIGINT", stopAll);
      stoppable.add(stop);
      // Without a listener a second signal ends the process.
      this.forget = () => {
        stoppable.delete(stop);
        if (stoppable.size === 0) process.off("SIGTERM", stopAll).off("SIGINT", stopAll);
      };
    });
  }
}
