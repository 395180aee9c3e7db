// The handler that turns a message into an attempt of a task, and a failure into a retry or a dead letter.
//
// Invariants:
// - The server counts the attempts, so a crash uses one like any other failure.
// - The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
// - A runner runs one attempt of a job at a time, or the retries of a hanging job would take every slot.

import type { Delivery } from "../delivery.js";
import { BbqError } from "../error.js";
import { describe, nackFor, Snooze, stackTrace } from "../failure.js";
import { finishResult, type Middleware, type Run, wrap } from "../handlers.js";
import { stringify } from "../json.js";
import { after, Condition, now } from "../time.js";
import { decodeArguments } from "./codec.js";
import { current, type Definition, JobContext, retryDelay } from "./definition.js";

/** How long after its due time a message of an unknown kind waits for a newer worker. */
const UNKNOWN_KIND_WAIT_MS = 86_400_000;
/** Its snooze is a tenth of the time that it has waited, within these bounds. */
const SNOOZE_MIN_MS = 5_000;
const SNOOZE_MAX_MS = 300_000;
const LOG_INTERVAL_MS = 60_000;
/** After this time, a job becomes a dead letter although its hook has not returned. */
const HOOK_TIMEOUT_MS = 60_000;

/** The failure of an attempt that has exceeded its task's `timeoutMs`. Its `code` is DEADLINE_EXCEEDED. */
export class TaskTimeout extends BbqError {
  override readonly name = "TaskTimeout";

  constructor(message: string) {
    super("DEADLINE_EXCEEDED", message);
  }
}

/** The failure of a job whose last attempt has ended with a crash or a lost lease. */
export class TaskCrashed extends Error {
  override readonly name = "TaskCrashed";
}

/** Handles the messages of one queue. */
export class Runner {
  readonly #run: Run;
  /** The ids, or else the sequences, of the jobs whose function is running. */
  readonly #running = new Set<string | bigint>();
  readonly #changed = new Condition();
  /** When each unknown kind was logged, oldest first. */
  readonly #loggedAt = new Map<string, number>();

  constructor(
    private readonly tasks: ReadonlyMap<string, Definition>,
    middleware: Middleware[] = [],
  ) {
    this.#run = middleware.reduceRight<Run>(wrap, (delivery) => call(tasks.get(delivery.kind)!, delivery));
  }

  readonly handle = async (delivery: Delivery): Promise<void> => {
    const task = this.tasks.get(delivery.kind);
    if (task === undefined) throw this.#unknownKind(delivery);
    const { attempts = Infinity, timeoutMs = Infinity } = task;
    const key = delivery.id || delivery.sequence;
    let timedOut: Promise<void> | undefined;
    const stopTimer = after(timeoutMs, () => (timedOut = timeOut(task, delivery)));
    try {
      if (delivery.attempt > attempts)
        throw new TaskCrashed(`attempt ${attempts}, the last, ended with a crash or a lost lease`);
      while (this.#running.has(key)) await this.#waitForEarlierAttempt(key, delivery.signal);
      this.#running.add(key);
      try {
        await current.run(new JobContext(delivery, attempts), this.#run, delivery);
      } finally {
        this.#running.delete(key);
        this.#changed.notify();
      }
      stopTimer();
    } catch (error) {
      stopTimer();
      if (timedOut === undefined) {
        await fail(task, delivery, error);
        throw error;
      }
    }
    // Returning before the timeout's nack would ack the message.
    if (timedOut !== undefined) await timedOut;
  };

  async #waitForEarlierAttempt(key: string | bigint, signal: AbortSignal): Promise<void> {
    signal.addEventListener("abort", () => this.#changed.notify());
    await this.#changed.until(() => signal.aborted || !this.#running.has(key));
    signal.throwIfAborted();
  }

  #unknownKind({ kind, queue, dueAtMs }: Delivery): Error {
    const waitedMs = Date.now() - dueAtMs;
    const problem = `this worker has no task ${JSON.stringify(kind)}`;
    if (waitedMs > UNKNOWN_KIND_WAIT_MS) return new Error(`${problem}; import its module in the worker`);
    for (const [logged, at] of this.#loggedAt) {
      if (now() - at < LOG_INTERVAL_MS) break;
      this.#loggedAt.delete(logged);
    }
    if (!this.#loggedAt.has(kind)) {
      this.#loggedAt.set(kind, now());
      console.error(`bbq: ${queue}: ${problem}; its jobs wait up to a day for a worker that has it`);
    }
    return new Snooze(Math.min(Math.max(waitedMs / 10, SNOOZE_MIN_MS), SNOOZE_MAX_MS));
  }
}

/** Calls the task's function, and sets the result. */
async function call({ run }: Definition, delivery: Delivery): Promise<void> {
  const value = await run(...decodeArguments(delivery.body));
  if (value === undefined) return;
  let result: string;
  try {
    result = stringify(value);
  } catch (error) {
    // It may hold unfinished work, such as an array of promises.
    await finishResult(value);
    result = `not JSON: ${describe(error)}`;
    if (delivery.id !== "") console.error(`bbq: the result of ${delivery.label} is ${result}`);
  }
  if (!delivery.settled) delivery.setResult(result);
}

/** Fails an attempt whose function may still be running. Never rejects. */
async function timeOut(task: Definition, delivery: Delivery): Promise<void> {
  const error = new TaskTimeout(`task ${task.name} exceeded its timeout of ${task.timeoutMs} ms`);
  delivery.abort(error);
  await fail(task, delivery, error);
  // The worker now treats the slot like that of a lost lease, and stops if all its slots are stuck.
  delivery.cancel(error);
}

/** Runs the hook if the failure is final, and starts the nack. Never rejects. */
async function fail(task: Definition, delivery: Delivery, error: unknown): Promise<void> {
  const nack = nackFor(error);
  if (nack.snooze || delivery.cancelled || delivery.settled) return;
  let isDead = nack.deadLetter || delivery.attempt >= (task.attempts ?? Infinity);
  if (task.onFailure && !delivery.cancelRequested && (isDead || delivery.lastAttempt)) {
    // A circuit breaker could repeat the queue's last attempt, but not after the hook has called it final.
    isDead = true;
    const job = new JobContext(delivery, task.attempts);
    let stopTimer = () => {};
    const overdue = new Promise((_, reject) => {
      stopTimer = after(HOOK_TIMEOUT_MS, () => reject(new Error(`it still runs after ${HOOK_TIMEOUT_MS} ms`)));
    });
    try {
      await Promise.race([current.run(job, task.onFailure, job, error), overdue]);
    } catch (thrown) {
      console.error(`bbq: onFailure of ${delivery.label} has failed: ${stackTrace(thrown)}`);
    }
    stopTimer();
    if (delivery.cancelled) return;
  }
  const retry = { ...retryDelay(task, delivery.attempt), ...nack };
  // The worker waits for this settlement, and reports its failure.
  void delivery.settleForWorker(isDead ? { deadLetter: true, reason: nack.reason ?? "" } : retry);
}
