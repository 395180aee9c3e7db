// The handler that turns a message into an attempt of a task, and a failure into a retry or a dead letter.
//
// Invariants:
// - The server counts the attempts, so a crash uses one like any other failure.
// - The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
// - A runner runs one attempt of a job at a time, or the retries of a hanging job would take every slot.
// - A job keeps its lease while its task stops after a timeout, so the queue's limits and order still hold.

import type { Delivery } from "../delivery.js";
import { BbqError } from "../error.js";
import { Deferral, describe, framesOf, nackFor, stackTrace } from "../failure.js";
import { AttemptEnd } from "../gen/bbq/v1/message_pb.js";
import type { QueueSettings } from "../gen/bbq/v1/queue_pb.js";
import { finishResult, type Middleware, type Run, wrap } from "../handlers.js";
import { stringify } from "../json.js";
import { type Logger, STANDARD_ERROR } from "../telemetry.js";
import { after, now } from "../time.js";
import { runAs } from "../waiting.js";
import { decodeArguments } from "./codec.js";
import { current, type Definition, fitToQueue, JobContext, retryDelay } from "./definition.js";

/** How long after its due time a job that this worker cannot take waits for a newer worker. */
const NEWER_WORKER_WAIT_MS = 3_600_000;
/** Its snooze is a tenth of the time that it has waited, within these bounds. */
const SNOOZE_MIN_MS = 5_000;
const SNOOZE_MAX_MS = 300_000;
const LOG_INTERVAL_MS = 60_000;
/** The snooze of a job whose earlier attempt still runs in this worker. */
const PREDECESSOR_SNOOZE_MS = 1_000;
/** How long after its timeout a job keeps its lease, if the task does not end. */
const TIMEOUT_GRACE_MS = 30_000;
/** A timer that is later than this shows that the event loop was blocked. */
const TIMER_LATENESS_MS = 20;
/** After this time, a job becomes a dead letter although its hook has not returned. */
const HOOK_TIMEOUT_MS = 60_000;

/** The failure of an attempt that has exceeded its task's `timeoutMs`. Its `code` is DEADLINE_EXCEEDED. */
export class TaskTimeout extends BbqError {
  override readonly name = "TaskTimeout";

  constructor(message: string) {
    super("DEADLINE_EXCEEDED", message);
  }
}

/** The failure of a job that does not run again after a crash or a lost lease. */
export class TaskCrashed extends Error {
  override readonly name = "TaskCrashed";
}

/** Handles the messages of one queue. */
export class Runner {
  readonly #run: Run;
  /** The running jobs by id, or else by sequence, with their decoded arguments until the task gets them. */
  readonly #running = new Map<string | bigint, unknown[] | undefined>();
  readonly #timers = new WeakMap<Delivery, Timer>();
  /** When each waiting kind was logged, oldest first. */
  readonly #loggedAt = new Map<string, number>();
  /** Each task that declares this queue, with the queue's limits. */
  readonly #fitted = new Map<Definition, Definition>();

  constructor(
    private readonly tasks: ReadonlyMap<string, Definition>,
    middleware: Middleware[] = [],
    private readonly logger: Logger = STANDARD_ERROR,
    private readonly queueDelayMs = 0,
  ) {
    this.#run = middleware.reduceRight<Run>(wrap, (delivery) => this.#call(delivery));
  }

  fitTo(queue: string, settings: QueueSettings): void {
    for (const task of this.tasks.values())
      if (task.queue === queue) this.#fitted.set(task, fitToQueue(task, settings, this.logger));
  }

  readonly handle = async (delivery: Delivery): Promise<void> => {
    const declared = this.tasks.get(delivery.kind);
    if (declared === undefined) {
      const problem = `this worker has no task ${JSON.stringify(delivery.kind)}`;
      throw this.#waitForNewerWorker(delivery, problem, "import its module in the worker");
    }
    const task = this.#fitted.get(declared) ?? declared;
    const { name, parameters, attempts = Infinity } = task;
    const key = keyOf(delivery);
    try {
      const args = tryDecode(delivery.body, parameters);
      if (args !== undefined && args.length > parameters) {
        const problem = `task ${name} got ${args.length} arguments, but takes ${parameters} in this worker`;
        throw this.#waitForNewerWorker(delivery, problem, "deploy a worker whose task takes them");
      }
      if (hasCrashedForGood(task, delivery))
        throw new TaskCrashed(`attempt ${delivery.attempt - 1} ended with a crash or a lost lease`);
      if (this.#running.has(key)) {
        const problem = `${delivery.label} waits for an earlier attempt that still runs`;
        this.#logWaiting(name, `${problem}; restart the worker if that hangs`);
        throw new Deferral(PREDECESSOR_SNOOZE_MS);
      }
      this.#running.set(key, args);
      const timer = task.timeoutMs === undefined ? undefined : new Timer(task, delivery, this.logger);
      if (timer !== undefined) this.#timers.set(delivery, timer);
      try {
        const startedAt = now();
        await current.run(new JobContext(delivery, attempts), this.#run, delivery);
        if (timer?.error) throw timer.error;
        task.guard?.recordSuccess(delivery, startedAt);
      } catch (thrown) {
        throw timer?.error ? locatedAt(thrown, timer.error) : thrown;
      } finally {
        timer?.stop();
        // Without this wait, a hook that is still running would be called again.
        if (timer?.abandoned) await timer.abandoned;
        this.#running.delete(key);
      }
    } catch (error) {
      await fail(task, delivery, error, this.logger);
      throw error;
    }
  };

  /** Returns what to throw: a snooze, or an ordinary error once the job has waited long enough. */
  #waitForNewerWorker(
    { kind, queue, dueAtMs, publishedAt }: Delivery,
    problem: string,
    remedy: string,
  ): Error {
    const waitedMs = Date.now() - Math.max(dueAtMs, (publishedAt?.getTime() ?? 0) + this.queueDelayMs);
    if (waitedMs > NEWER_WORKER_WAIT_MS) return new Error(`${problem}; ${remedy}`);
    this.#logWaiting(kind, `${queue}: ${problem}; such jobs wait up to an hour for a newer worker`);
    return new Deferral(Math.min(Math.max(waitedMs / 10, SNOOZE_MIN_MS), SNOOZE_MAX_MS), problem);
  }

  /** Logs at most once a minute for each kind. */
  #logWaiting(kind: string, line: string): void {
    for (const [logged, at] of this.#loggedAt) {
      if (now() - at < LOG_INTERVAL_MS) break;
      this.#loggedAt.delete(logged);
    }
    if (!this.#loggedAt.has(kind)) {
      this.#loggedAt.set(kind, now());
      this.logger.error(line);
    }
  }

  /** Calls the task's function, and sets the result. */
  async #call(delivery: Delivery): Promise<void> {
    const { run } = this.tasks.get(delivery.kind)!;
    const key = keyOf(delivery);
    const decoded = this.#running.get(key);
    // A middleware may call the task again, after the task has changed its arguments.
    if (decoded !== undefined) this.#running.set(key, undefined);
    this.#timers.get(delivery)?.onTaskStart();
    const value = await run(...(decoded ?? decodeArguments(delivery.body)));
    if (value === undefined) return;
    let result: string;
    try {
      result = stringify(value);
    } catch (error) {
      // It may hold unfinished work, such as an array of promises.
      await finishResult(value);
      result = `not JSON: ${describe(error)}`;
      if (delivery.id !== "") this.logger.error(`the result of ${delivery.label} is ${result}`);
    }
    if (!delivery.settled) delivery.setResult(result);
  }
}

/** Asks a task to stop at its `timeoutMs`, and fails the attempt if the task then does not end in time. */
class Timer {
  /** Set at the timeout. */
  error: TaskTimeout | undefined;
  /** Set when the attempt is failed while its task still runs. Never rejects. */
  abandoned: Promise<void> | undefined;
  stop = () => {};
  #dueAt = Infinity;
  #hasTaskStarted = false;

  constructor(
    private readonly task: Definition,
    private readonly delivery: Delivery,
    private readonly logger: Logger,
  ) {
    this.#start();
  }

  onTaskStart(): void {
    if (this.#wasBlocked) this.#start();
    this.#hasTaskStarted = true;
  }

  /** Whether a blocked event loop has used up the time while an async middleware kept the task from starting. */
  get #wasBlocked(): boolean {
    return !this.#hasTaskStarted && this.error === undefined && now() > this.#dueAt + TIMER_LATENESS_MS;
  }

  #start(): void {
    const { timeoutMs = Infinity } = this.task;
    this.stop();
    this.#dueAt = now() + timeoutMs;
    this.stop = after(timeoutMs, () => (this.#wasBlocked ? this.#start() : this.#timeOut()));
  }

  #timeOut(): void {
    const { task, delivery, logger } = this;
    const error = (this.error = new TaskTimeout(
      `task ${task.name} exceeded its timeout of ${task.timeoutMs} ms`,
    ));
    this.stop = after(TIMEOUT_GRACE_MS, () => {
      // The worker then treats the slot like that of a lost lease, and stops if all its slots are stuck.
      this.abandoned = fail(task, delivery, error, logger).then(() => delivery.cancel(error));
    });
    askToStop(delivery, error);
  }
}

function hasCrashedForGood(task: Definition, delivery: Delivery): boolean {
  const { attempts = Infinity, onFailure, guard } = task;
  // An outage can make a lease expire, which a worker cannot tell from a crash.
  if (delivery.attempt > attempts && guard === undefined) {
    // After a nack, a release that allows more attempts has asked for this one.
    return delivery.previousAttempt !== AttemptEnd.NACKED;
  }
  // After another crash, the server would make the dead letter, and no hook would run.
  return onFailure !== undefined && delivery.lastAttempt && delivery.previousAttempt === AttemptEnd.LOST;
}

function keyOf(delivery: Delivery): string | bigint {
  return delivery.id || delivery.sequence;
}

/** Undefined for a malformed body. That fails later, where the middleware sees it. */
function tryDecode(body: Uint8Array, parameters: number): unknown[] | undefined {
  try {
    return decodeArguments(body, parameters);
  } catch {
    return undefined;
  }
}

function askToStop(delivery: Delivery, timeout: TaskTimeout): void {
  const { signal } = delivery;
  if (signal.aborted) return;
  // The error's own stack is that of a timer, and names no line of the task.
  signal.throwIfAborted = () => {
    Error.captureStackTrace(timeout, signal.throwIfAborted);
    throw timeout;
  };
  delivery.abort(timeout);
}

/** The timeout, with the message and the frames of what the task has thrown after it. */
function locatedAt(thrown: unknown, timeout: TaskTimeout): TaskTimeout {
  if (thrown === timeout) return timeout;
  const located = new TaskTimeout(`${timeout.message}, and then threw ${describe(thrown)}`);
  located.stack = [describe(located), ...framesOf(thrown)].join("\n");
  return located;
}

/** Runs the hook if the failure is final, and starts the nack. Never rejects. */
async function fail(task: Definition, delivery: Delivery, error: unknown, logger: Logger): Promise<void> {
  const nack = nackFor(error);
  if (nack.snooze || delivery.cancelled || delivery.settled) return;
  const isLast = delivery.attempt >= (task.attempts ?? Infinity);
  let isDead = nack.deadLetter || (isLast && (task.guard?.isFinal(delivery) ?? true));
  if (task.onFailure && !delivery.cancelRequested && (isDead || delivery.lastAttempt)) {
    // A circuit breaker could repeat the queue's last attempt, but not after the hook has called it final.
    isDead = true;
    const job = new JobContext(delivery, task.attempts);
    let stopTimer = () => {};
    const overdue = new Promise((_, reject) => {
      stopTimer = after(HOOK_TIMEOUT_MS, () =>
        reject(new Error(`it still runs after ${HOOK_TIMEOUT_MS} ms`)),
      );
    });
    // The job's signal may have aborted at its timeout, which must not end the waits of the hook.
    const caller = {
      url: delivery.url,
      queue: job.queue,
      signal: () => undefined,
      isRunning: true,
    };
    try {
      await Promise.race([runAs(caller, () => current.run(job, task.onFailure!, job, error)), overdue]);
    } catch (thrown) {
      logger.error(`onFailure of ${delivery.label} has failed: ${stackTrace(thrown)}`);
    }
    stopTimer();
    caller.isRunning = false;
    if (delivery.cancelled) return;
  }
  const retry = { ...retryDelay(task, delivery.attempt), ...nack };
  // The worker waits for this settlement, and reports its failure.
  void delivery.settleForWorker(isDead ? { deadLetter: true, reason: nack.reason ?? "" } : retry);
}
