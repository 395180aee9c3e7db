// Workers: call a handler for each message of one or more queues, and shut down gracefully.
//
// Invariants:
// - Each queue has its own slots. A handler owns its slot until it returns, even if it was cancelled.
// - A message is acked only after its handler, and the work that the handler returned, has finished.
// - The worker does not settle the message of a cancelled handler, which may have returned unfinished.
// - Each attempt has one record: at its handler's end or, since that may never come, at its cancellation.
// - Every handler failure and every cancellation is reported to `onError`.
// - CancelMessage is only a request: the handler's outcome still settles, and its error is no failure.
// - An exception in the worker's own code stops the worker, and `finished` rejects with it.

import { AsyncResource } from "node:async_hooks";
import { randomUUID } from "node:crypto";

import type { Delivery } from "./delivery.js";
import { BbqError, invalidArgument } from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import { deepenStackTraces, isDeferral, nackFor } from "./failure.js";
import { type Handler, type Middleware, type Run, withMiddleware } from "./handlers.js";
import { keepTouching } from "./liveness.js";
import { isTurnOver, nextTurn } from "./pacing.js";
import { Attempt, type Reporting } from "./records.js";
import { Session, SUBSCRIBE_OPTIONS, type SubscribeOptions } from "./session.js";
import type { Nack, QueueStub } from "./stub.js";
import type { Logger } from "./telemetry.js";
import { after, Condition, now } from "./time.js";
import { checkShape, isRecord, type Shape, typeName } from "./validation.js";
import { runAs } from "./waiting.js";

const CONCURRENCY = 8;
const GRACE_MS = 25_000;
/** How long cancelled handlers get to return before their messages are requeued anyway. */
const CLEANUP_TIMEOUT_MS = 2_000;
const IN_FLIGHT_MAX = 10_000;
/** How many messages the server may send beyond `maxInFlight`. It chooses the number. */
const PREFETCH_MAX = 1_000;
/** How often the server is told about a rise in the busy slots, at most. */
const SLOTS_CHECK_MS = 50;
/** How many microtasks a handler gets before the next one starts. */
const HEAD_START = 8;
/** Awaiting this takes one microtask. `await undefined` would also allocate a promise each time. */
const RESOLVED = Promise.resolve();
const GRACE_OVER = "the worker is stopping, and its grace period has ended";

/** Options of `Client.work`. */
export interface WorkOptions extends Omit<SubscribeOptions, "signal" | "autoExtend" | "concurrency"> {
  /**
   * How many handlers of each queue run at once. Default: 8. An object such as `{ reports: 2 }` sets the
   * number for the queues that it names.
   */
  concurrency?: number | Record<string, number>;
  /**
   * A hard limit on each queue's unsettled messages, including buffered ones: 1 to 10,000. Default:
   * `concurrency`, plus up to 1,000 that the server prefetches while jobs are fast.
   */
  maxInFlight?: number;
  /** Stops the worker. Default: SIGTERM and SIGINT stop it. */
  signal?: AbortSignal;
  /**
   * How long running handlers may take after the worker is stopped. Default: 25 s. The worker also fails if
   * cancelled handlers hold all slots of a queue for this long.
   */
  graceMs?: number;
  /**
   * Gets one record for each attempt: `error` if the job is dead, `warn` if it is retried or its lease is
   * lost, and else `info`. Also gets the worker's other lines. Default: the client's logger.
   */
  logger?: Logger;
  /** Whether to log attempts that succeed, snooze or are cancelled. Default: true only in `Tasks.work`. */
  logSuccess?: boolean;
  /** Receives handler errors, lost leases and failed settlements, which are also logged. Default: none. */
  onError?: (error: unknown, job: Delivery) => void;
  /** Wrappers around the handler, the first outermost. Default: none. */
  middleware?: Middleware[];
  /**
   * A file that the worker creates at its start and touches every 5 s while the event loop runs, also without a
   * server. Default: `BBQ_LIVENESS_FILE`. Unset or empty means none. `work` throws INVALID_ARGUMENT if the file
   * cannot be created.
   */
  livenessFile?: string;
}

/** The runtime types of `WorkOptions`. */
export const WORK_OPTIONS: Shape<WorkOptions> = {
  ...SUBSCRIBE_OPTIONS,
  concurrency: "checked by the caller",
  graceMs: "a number",
  logger: "checked by the caller",
  logSuccess: "a boolean",
  onError: "a function",
  middleware: "an array",
  livenessFile: "a string",
};

/** One queue of a worker, with its slots. */
interface Queue {
  readonly session: Session;
  readonly run: Run;
  readonly concurrency: number;
  readonly running: Set<Delivery>;
  stopStuckTimer?: (() => void) | undefined;
  /** Set once cancelled handlers have held all slots for the grace period. */
  stuck?: BbqError;
}

export class Worker implements Unfinished {
  /** Settles when the worker has stopped. Rejects with the error that stopped it, if any. */
  readonly finished: Promise<void>;
  readonly #changed = new Condition();
  readonly #graceMs: number;
  readonly #reporting: Reporting;
  readonly #queues: Queue[];
  #isStopping = false;
  #isGraceOver = false;
  /** The first exception in the worker's own code. */
  #fatal: BbqError | undefined;
  #stopSlotsTimer: (() => void) | undefined;

  /** Starts to work. Throws INVALID_ARGUMENT for an unusable handler or option. */
  constructor(stub: QueueStub, handlers: Record<string, Handler>, options: WorkOptions) {
    checkShape("the worker options", options, WORK_OPTIONS);
    const {
      signal,
      graceMs = GRACE_MS,
      logger,
      logSuccess = false,
      onError,
      middleware,
      livenessFile,
      ...rest
    } = options;
    if (!isRecord(handlers) || Object.keys(handlers).length === 0)
      throw invalidArgument("pass a queue and a handler, or an object with a handler for each queue");
    for (const name of isRecord(options.concurrency) ? Object.keys(options.concurrency) : [])
      if (!Object.hasOwn(handlers, name))
        throw invalidArgument(`concurrency names the queue ${name}, which has no handler`);
    // All arguments are checked before the first session opens.
    const checked = Object.entries(handlers).map(([name, handler]) => ({
      name,
      run: withMiddleware(handler, middleware),
      concurrency: concurrencyOf(name, options),
    }));
    this.#graceMs = graceMs;
    const telemetry = stub.connection.telemetry.withLogger(logger);
    this.#reporting = { logger: telemetry.logger, logSuccess, onError };
    const stopTouching = keepTouching(livenessFile, telemetry.logger);
    const maxPrefetch = options.maxInFlight === undefined ? PREFETCH_MAX : 0;
    const sessionId = randomUUID();
    this.#queues = checked.map(({ name, run, concurrency }) => {
      const { maxInFlight = Math.min(concurrency, IN_FLIGHT_MAX) } = options;
      const running = new Set<Delivery>();
      const busySlots = (): number => [...running].filter((job) => !session.holds(job)).length;
      const owner = { changed: this.#changed, maxPrefetch, sessionId, busySlots };
      const session = new Session(stub, name, { ...rest, concurrency, maxInFlight }, owner, telemetry);
      return { session, run, concurrency, running };
    });
    this.finished = this.#work(signal).finally(stopTouching);
  }

  /** Starts to stop, and returns `finished`. */
  stop(): Promise<void> {
    this.#isStopping = true;
    this.#changed.notify();
    return this.finished;
  }

  get #running(): Delivery[] {
    return this.#queues.flatMap(({ running }) => [...running]);
  }

  describeLoss(): string | undefined {
    const queues = this.#queues.map(({ session }) => session.queue).join(", ");
    return this.#running.length > 0 ? `${this.#running.length} handlers of ${queues} are running` : undefined;
  }

  async #work(signal: AbortSignal | undefined): Promise<void> {
    const sessions = this.#queues.map(({ session }) => session);
    const hasFailed = ({ stuck, session }: Queue) => stuck !== undefined || session.error !== undefined;
    const stopListening = onStop(signal, () => void this.stop());
    reportAtExit(this);
    deepenStackTraces();
    this.#startHandlers().catch((error: unknown) => this.#abort(error));
    await this.#changed.until(() => this.#isStopping || this.#queues.some(hasFailed));
    this.#isStopping = true;

    for (const session of sessions) session.drain();
    await this.#changed.until(() => this.#queues.every(isDrained), this.#graceMs);

    this.#isGraceOver = true;
    const reason = new BbqError("CANCELLED", GRACE_OVER);
    for (const job of this.#running) job.cancel(reason);
    if (!(await this.#changed.until(() => this.#running.length === 0, CLEANUP_TIMEOUT_MS)))
      this.#reporting.logger.error(
        `the worker has stopped, but the handlers of ${describe(this.#running)} still run`,
      );

    await Promise.all(sessions.map((session) => session.leave()));
    this.#stopSlotsTimer?.();
    for (const queue of this.#queues) queue.stopStuckTimer?.();
    this.#changed.notify();
    stopListening();
    forgetAtExit(this);
    if (this.#fatal !== undefined) throw this.#fatal;
    const failed = this.#queues.find(hasFailed);
    if (failed !== undefined) throw failed.stuck ?? failed.session.error;
  }

  /** Without this, a program that handles `unhandledRejection` would keep a worker that does nothing. */
  #abort(error: unknown): void {
    this.#fatal ??= BbqError.from(error);
    this.#isStopping = true;
    this.#changed.notify();
  }

  /** One loop starts all handlers, so that none inherits the async context of another. */
  async #startHandlers(): Promise<void> {
    while (!this.#isGraceOver) {
      let hasStarted = false;
      for (const queue of this.#queues) {
        if (queue.running.size >= queue.concurrency) continue;
        while (isTurnOver()) await nextTurn();
        queue.session.returnStale();
        const job = queue.session.take();
        if (job === undefined) continue;
        hasStarted = true;
        void this.#handle(queue, job);
        // A handler that blocks after awaiting a cached value must do so before the turn is checked again.
        for (let count = 0; count < HEAD_START && queue.running.size > 0; count += 1) await RESOLVED;
      }
      if (!hasStarted) await this.#changed.until(() => this.#isGraceOver || this.#queues.some(canStart));
    }
  }

  async #handle(queue: Queue, job: Delivery, isPermitted = false): Promise<void> {
    const { session, run, running } = queue;
    running.add(job);
    this.#watchSlots();
    try {
      if (job.needsAckFirst && !isPermitted) {
        const start = async () => ((await job.start()) ? job : undefined);
        const permitted = await (job.takesStart ? start() : job.ackBeforeStart());
        while (isTurnOver()) await nextTurn();
        if (permitted !== undefined && !this.#isGraceOver) {
          running.delete(job);
          return this.#handle(queue, permitted, true);
        }
        if (permitted !== undefined) {
          const attempt = new Attempt(permitted, this.#reporting);
          attempt.fail(new BbqError("CANCELLED", `it is lost unstarted: ${GRACE_OVER}`));
          attempt.end({ unstarted: true });
        }
      } else await runJob(run, job, this.#reporting);
    } catch (error) {
      this.#abort(error);
    }
    running.delete(job);
    queue.stopStuckTimer?.();
    queue.stopStuckTimer = undefined;
    this.#watchSlots();
    session.release(job);
    session.reportFreedSlot();
  }

  /** Checks the slots every 50 ms while handlers run, and once more after the last has returned. */
  #watchSlots(): void {
    if (this.#stopSlotsTimer !== undefined || this.#isGraceOver) return;
    this.#stopSlotsTimer = after(SLOTS_CHECK_MS, () => {
      this.#stopSlotsTimer = undefined;
      for (const queue of this.#queues) {
        queue.session.reportBusySlots();
        const cancelled = [...queue.running].filter((job) => job.cancelled !== undefined);
        if (cancelled.length >= queue.concurrency)
          queue.stopStuckTimer ??= after(Math.max(this.#graceMs, CLEANUP_TIMEOUT_MS), () =>
            this.#failAsStuck(queue),
          );
      }
      if (this.#running.length > 0) this.#watchSlots();
    });
  }

  #failAsStuck(queue: Queue): void {
    // Stopping cancels handlers too. That must neither fail a clean stop nor hide the error that caused it.
    if (this.#isStopping) return;
    const problem = "all slots of a queue are held by cancelled handlers that do not return";
    queue.stuck = new BbqError(
      "ABORTED",
      `${problem}: ${describe(queue.running)}; make them observe \`job.signal\`, and restart the process`,
    );
    this.#changed.notify();
  }
}

function concurrencyOf(queue: string, { concurrency }: WorkOptions): number {
  const given = isRecord(concurrency) ? new Map(Object.entries(concurrency)).get(queue) : concurrency;
  if (given === undefined) return CONCURRENCY;
  if (Number.isInteger(given) && given >= 1) return given;
  throw invalidArgument(`the concurrency of ${queue} must be an integer, 1 or more, got ${typeName(given)}`);
}

function canStart({ session, running, concurrency }: Queue): boolean {
  return running.size < concurrency && session.canStart;
}

/** Whether leaving would lose no result. Stuck handlers have had their grace period. */
function isDrained({ session, running, stuck }: Queue): boolean {
  return (running.size === 0 || stuck !== undefined) && session.isDrained;
}

function describe(jobs: Iterable<Delivery>): string {
  return [...jobs].map(({ label }) => label).join(", ");
}

/** Runs a handler on one delivery, and starts its settlement. The handler's error does not reject. */
export function runJob(run: Run, job: Delivery, reporting: Reporting): Promise<void> {
  const span = job.telemetry.tracing.process(job);
  const attempt = new Attempt(job, reporting);
  job.onCancel = (reason) => {
    attempt.fail(reason);
    attempt.end();
  };
  const caller = { url: job.url, queue: job.queue, signal: () => job.signal, isRunning: true };
  const handle = async () => {
    let nack: Nack | undefined;
    let isDeferred = false;
    try {
      await runAs(caller, () => run(job));
      // A settlement that the handler has started is part of its work, even if it did not await it.
      if (job.settlement !== undefined) await job.settlement;
    } catch (error) {
      nack = nackFor(error);
      isDeferred = isDeferral(error);
      const isFailure = !nack.snooze && !job.cancelRequested;
      if (isFailure) span.fail(error);
      if (isFailure && job.cancelled === undefined) attempt.fail(error);
      // A failed task has started its nack. Its record must not wait for a server that may be down.
      if (job.settled && job.settledNack !== undefined) attempt.end();
      // If a settlement of the handler's own is pending and fails, the message still needs the nack.
      if (job.settled)
        await job.settlement?.catch((failure: unknown) => {
          if (failure !== error) attempt.failSettlement(failure);
        });
    }
    job.onCancel = undefined;
    caller.isRunning = false;
    if (job.cancelled !== undefined) return;
    if (!isDeferred) attempt.end(nack);
    // In the background, so that the next message can start.
    if (!job.settled) job.settleForWorker(nack).catch((error: unknown) => attempt.failSettlement(error));
  };
  // In the caller's own scope, a handler's `AsyncLocalStorage.enterWith` would reach all later jobs.
  return span.endWith(new AsyncResource("bbq.job").runInAsyncScope(() => span.run(handle)));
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
