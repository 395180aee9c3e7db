// Workers: call a handler for each message of one or more queues, with shared slots and graceful shutdown.
//
// Invariants:
// - A handler owns its slot until it returns, even if it was cancelled.
// - A message is acked only after its handler, and the work that the handler returned, has finished.
// - The worker does not settle the message of a cancelled handler, which may have returned unfinished.
// - Every handler failure and every cancellation is reported to `onError`.
// - CancelMessage is only a request: the handler's outcome still settles, and its error is no failure.

import { setImmediate as nextTurn } from "node:timers/promises";

import type { Delivery } from "./delivery.js";
import { BbqError, invalidArgument } from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import { nackFor, stackTrace } from "./failure.js";
import { type Handler, type Middleware, type Run, withMiddleware } from "./handlers.js";
import { type Owner, Session, SUBSCRIBE_OPTIONS, type SubscribeOptions } from "./session.js";
import type { Nack, QueueStub } from "./stub.js";
import { after, Condition, now } from "./time.js";
import { process as processing } from "./tracing.js";
import { checkShape, isRecord, type Shape } from "./validation.js";

const CONCURRENCY = 8;
const GRACE_MS = 25_000;
/** How long cancelled handlers get to return before their messages are requeued anyway. */
const CLEANUP_TIMEOUT_MS = 2_000;
const IN_FLIGHT_MAX = 10_000;
/** How many messages the server may send beyond `maxInFlight`. It chooses the number. */
const PREFETCH_MAX = 1_000;
/** How often the server is told about a change in the busy slots, at most. */
const SLOTS_CHECK_MS = 50;
/** How long the worker starts handlers without giving the event loop a turn. */
const TURN_MAX_MS = 10;
const GRACE_OVER = "the worker is stopping, and its grace period has ended";

type OnError = (error: unknown, job: Delivery) => void;

/** Options of `Client.work`. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend"> {
  /** How many handlers run at once, for all queues together. Default: 8. */
  concurrency?: number;
  /**
   * A hard limit on each queue's unsettled messages, including buffered ones: 1 to 10,000. Default:
   * `concurrency`, plus up to 1,000 that the server prefetches while jobs are fast.
   */
  maxInFlight?: number;
  /** Stops the worker. Default: SIGTERM and SIGINT stop it. */
  signal?: AbortSignal;
  /**
   * How long running handlers may take after the worker is stopped. Default: 25 s. The worker also fails if
   * cancelled handlers hold all of its slots for this long.
   */
  graceMs?: number;
  /** Receives handler errors, lost leases and failed settlements. Default: they go to standard error. */
  onError?: OnError;
  /** Wrappers around the handler, the first outermost. Default: none. */
  middleware?: Middleware[];
}

const OPTIONS: Shape<WorkOptions> = {
  ...SUBSCRIBE_OPTIONS,
  graceMs: "a number",
  onError: "a function",
  middleware: "an array",
};

export class Worker implements Owner, Unfinished {
  /** Settles when the worker has stopped. Rejects with the error that stopped it, if any. */
  readonly finished: Promise<void>;
  readonly changed = new Condition();
  readonly maxPrefetch: number;
  readonly #concurrency: number;
  readonly #graceMs: number;
  readonly #onError: OnError;
  readonly #queues: { session: Session; run: Run }[];
  readonly #running = new Set<Delivery>();
  #isStopping = false;
  #isGraceOver = false;
  /** Set once cancelled handlers have held all slots for the grace period. */
  #stuck: BbqError | undefined;
  #stopSlotsTimer: (() => void) | undefined;
  #stopStuckTimer: (() => void) | undefined;

  /** Starts to work. Throws INVALID_ARGUMENT for an unusable handler or option. */
  constructor(stub: QueueStub, handlers: Record<string, Handler>, options: WorkOptions) {
    checkShape("the worker options", options, OPTIONS);
    const { signal, graceMs = GRACE_MS, onError = logFailure, middleware, ...rest } = options;
    const { concurrency = CONCURRENCY, maxInFlight = Math.min(concurrency, IN_FLIGHT_MAX) } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1)
      throw invalidArgument(`concurrency is ${concurrency}; it must be 1 or more`);
    if (!isRecord(handlers) || Object.keys(handlers).length === 0)
      throw invalidArgument("pass a queue and a handler, or an object with a handler for each queue");
    const runs = Object.entries(handlers).map(([queue, one]) => ({
      queue,
      run: withMiddleware(one, middleware),
    }));
    this.maxPrefetch = options.maxInFlight === undefined ? PREFETCH_MAX : 0;
    this.#concurrency = concurrency;
    this.#graceMs = graceMs;
    this.#onError = onError;
    const subscribe = (queue: string) =>
      new Session(stub, queue, { ...rest, concurrency, maxInFlight }, this);
    this.#queues = runs.map(({ queue, run }) => ({ session: subscribe(queue), run }));
    this.finished = this.#work(signal);
  }

  /** Starts to stop, and returns `finished`. */
  stop(): Promise<void> {
    this.#isStopping = true;
    this.changed.notify();
    return this.finished;
  }

  busySlots(session: Session): number {
    let busy = 0;
    for (const job of this.#running) if (job.queue !== session.queue || !session.holds(job)) busy += 1;
    return busy;
  }

  describeLoss(): string | undefined {
    const queues = this.#queues.map(({ session }) => session.queue).join(", ");
    return this.#running.size > 0 ? `${this.#running.size} handlers of ${queues} are running` : undefined;
  }

  async #work(signal: AbortSignal | undefined): Promise<void> {
    const sessions = this.#queues.map(({ session }) => session);
    const failure = () => this.#stuck ?? sessions.find(({ error }) => error !== undefined)?.error;
    const stopListening = onStop(signal, () => void this.stop());
    reportAtExit(this);
    void this.#startHandlers();
    await this.changed.until(() => this.#isStopping || failure() !== undefined);
    this.#isStopping = true;

    for (const session of sessions) session.drain();
    const isIdle = (session: Session) => session.isDrained;
    // Stuck handlers have had their grace period.
    const graceMs = this.#stuck === undefined ? this.#graceMs : 0;
    await this.changed.until(() => this.#running.size === 0 && sessions.every(isIdle), graceMs);

    this.#isGraceOver = true;
    const reason = new BbqError("CANCELLED", GRACE_OVER);
    for (const job of this.#running) job.cancel(reason);
    if (!(await this.changed.until(() => this.#running.size === 0, CLEANUP_TIMEOUT_MS)))
      console.error(`bbq: the worker has stopped, but the handlers of ${this.#describeRunning()} still run`);

    await Promise.all(sessions.map((session) => session.leave()));
    this.#stopSlotsTimer?.();
    this.#stopStuckTimer?.();
    this.changed.notify();
    stopListening();
    forgetAtExit(this);
    const error = failure();
    if (error !== undefined) throw error;
  }

  /** One loop starts all handlers, so that none inherits the async context of another. */
  async #startHandlers(): Promise<void> {
    let turnAt = now();
    while (!this.#isGraceOver) {
      const queue = this.#nextQueue();
      const job = queue?.session.take();
      if (queue !== undefined && job !== undefined) void this.#handle(queue.session, queue.run, job);
      else await this.changed.until(() => this.#isGraceOver || this.#nextQueue() !== undefined);
      // Handlers that never wait for I/O would otherwise hold up heartbeats, recalls and signals.
      if (now() - turnAt < TURN_MAX_MS) continue;
      await nextTurn();
      turnAt = now();
    }
  }

  /** The queue with the oldest message that may start, if a slot is free. */
  #nextQueue(): { session: Session; run: Run } | undefined {
    if (this.#running.size >= this.#concurrency) return undefined;
    const oldest = this.#queues.reduce((a, b) => (b.session.nextArrival < a.session.nextArrival ? b : a));
    return oldest.session.nextArrival < Infinity ? oldest : undefined;
  }

  async #handle(session: Session, run: Run, job: Delivery): Promise<void> {
    this.#running.add(job);
    this.#watchSlots();
    if (job.needsAckFirst) {
      const acked = await job.ackBeforeStart();
      if (acked !== undefined && !this.#isGraceOver) {
        this.#running.delete(job);
        return this.#handle(session, run, acked);
      }
      if (acked !== undefined)
        reportSafely(this.#onError, new BbqError("CANCELLED", `it is lost unstarted: ${GRACE_OVER}`), acked);
    } else await runJob(run, job, this.#onError);
    this.#running.delete(job);
    this.#stopStuckTimer?.();
    this.#stopStuckTimer = undefined;
    this.#watchSlots();
    session.release(job);
  }

  /** Checks the slots every 50 ms while handlers run, and once more after the last has returned. */
  #watchSlots(): void {
    if (this.#stopSlotsTimer !== undefined || this.#isGraceOver) return;
    this.#stopSlotsTimer = after(SLOTS_CHECK_MS, () => {
      this.#stopSlotsTimer = undefined;
      for (const { session } of this.#queues) session.reportBusySlots();
      const cancelled = [...this.#running].filter((job) => job.cancelled !== undefined);
      if (cancelled.length >= this.#concurrency)
        this.#stopStuckTimer ??= after(Math.max(this.#graceMs, CLEANUP_TIMEOUT_MS), () =>
          this.#failAsStuck(),
        );
      if (this.#running.size > 0) this.#watchSlots();
    });
  }

  #failAsStuck(): void {
    // Stopping cancels handlers too. That must neither fail a clean stop nor hide the error that caused it.
    if (this.#isStopping) return;
    const problem = `all slots are held by cancelled handlers that do not return: ${this.#describeRunning()}`;
    this.#stuck = new BbqError(
      "ABORTED",
      `${problem}; make them observe \`job.signal\`, and restart the process`,
    );
    this.changed.notify();
  }

  #describeRunning(): string {
    return [...this.#running].map(({ sequence, queue }) => `message ${sequence} of ${queue}`).join(", ");
  }
}

/** Runs a handler on one delivery, and starts its settlement. Never rejects. */
export function runJob(run: Run, job: Delivery, onError: OnError): Promise<void> {
  const span = processing(job);
  const report = (error: unknown) => reportSafely(onError, error, job);
  job.onCancel = report;
  const handle = async () => {
    let nack: Nack | undefined;
    try {
      await run(job);
      // A settlement that the handler has started is part of its work, even if it did not await it.
      if (job.settlement !== undefined) await job.settlement;
    } catch (error) {
      nack = nackFor(error);
      const isFailure = !nack.snooze && !job.cancelRequested;
      if (isFailure) span.fail(error);
      if (isFailure && job.cancelled === undefined) report(error);
      // If a settlement of the handler's own is pending and fails, the message still needs the nack.
      if (job.settled)
        await job.settlement?.catch((failure: unknown) => failure !== error && report(failure));
    }
    job.onCancel = undefined;
    // In the background, so that the next message can start.
    if (!job.settled && job.cancelled === undefined) job.settleForWorker(nack).catch(report);
  };
  return span.endWith(span.run(handle));
}

function reportSafely(onError: OnError, error: unknown, job: Delivery): void {
  const failed = (callbackError: unknown) => {
    logFailure(error, job);
    logFailure(callbackError, job);
  };
  try {
    // An async callback that rejects would end the process.
    Promise.resolve(onError(error, job)).catch(failed);
  } catch (callbackError) {
    failed(callbackError);
  }
}

/** Writes the failure to standard error, with its stack trace. */
function logFailure(error: unknown, { queue, sequence, attempt, cancelled }: Delivery): void {
  let text = stackTrace(error);
  if (cancelled && error === cancelled) text += "; a handler that ignores `job.signal` keeps its slot";
  console.error(`bbq: message ${sequence} of ${queue}, attempt ${attempt}: ${text}`);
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
