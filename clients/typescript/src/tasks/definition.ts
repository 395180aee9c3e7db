// A task's function and options, and the job that a running attempt sees.
//
// Invariant: a bad option fails at the declaration. A queue's stricter limit only causes a warning.

import { AsyncLocalStorage } from "node:async_hooks";
import { types } from "node:util";

import type { Delivery } from "../delivery.js";
import { BbqError, invalidArgument } from "../error.js";
import type { QueueSettings } from "../gen/bbq/v1/queue_pb.js";
import type { Logger } from "../telemetry.js";
import { durationMs } from "../time.js";
import { checkShape, type Shape } from "../validation.js";
import { decodeArguments } from "./codec.js";
import { OutageGuard } from "./outages.js";

/** The server's limit on a kind. */
const NAME_BYTES_MAX = 128;
/** The server's default for the longest backoff. */
const BACKOFF_MAX_MS = 3_600_000;
/** The most time that a shortened timeout leaves for the hook and the nack. */
const TIMEOUT_MARGIN_MAX_MS = 5_000;

/** Options of `Tasks.task`. */
export interface TaskOptions<Args extends unknown[] = unknown[]> {
  /** Default: the `queue` of `Tasks`. */
  queue?: string;
  /** The attempts of a job, with counted crashes: 1 to the queue's `maxAttempts`, which is the default. */
  attempts?: number;
  /** The delay before a retry, which doubles up to 1 h unless set otherwise. Default: the queue's. */
  backoff?: { initialMs: number; multiplier?: number; maxMs?: number };
  /**
   * The time after which the job's `signal` aborts. The attempt fails with `TaskTimeout` when the task ends,
   * or 30 s later at most. A task that runs on keeps its slot. Default: no limit.
   */
  timeoutMs?: number;
  /**
   * Runs the task on a schedule, such as `0 3 * * *`, without arguments and without overlap. A worker ensures
   * the schedule at its start, which needs the grant `manage`. Default: none.
   */
  cron?: string;
  /** The IANA time zone of `cron`, such as `Europe/Berlin`. Default: `UTC`. */
  timeZone?: string;
  /**
   * Called and awaited before a job becomes a dead letter. Its errors are only logged. It is missed if the
   * server ends the job: at a cancel, an expiry, or a first crash in the last attempt that the queue allows.
   */
  onFailure?(job: JobContext<Args>, error: unknown): unknown;
}

const OPTIONS: Shape<TaskOptions> = {
  queue: "a string",
  attempts: "a number",
  backoff: "checked by the caller",
  timeoutMs: "a number",
  cron: "a string",
  timeZone: "a string",
  onFailure: "a function",
};
const BACKOFF = { initialMs: "a number", multiplier: "a number", maxMs: "a number" } as const;

export interface Definition extends TaskOptions {
  /** Set by `fitToQueue` if the task has `attempts` and the queue has a circuit breaker. */
  guard?: OutageGuard;
  name: string;
  queue: string;
  /** The most arguments that `run` takes; Infinity if that is unknown. */
  parameters: number;
  run(...args: unknown[]): unknown;
}

export function checkDeclaration(name: string, run: unknown, options: TaskOptions): void {
  if (typeof name !== "string" || !/^\P{Cc}+$/u.test(name) || Buffer.byteLength(name) > NAME_BYTES_MAX)
    throw invalidArgument(`the name of a task must be a string of 1 to ${NAME_BYTES_MAX} printable bytes`);
  if (typeof run !== "function" || types.isGeneratorFunction(run))
    throw invalidArgument(`task ${name} must be a function, and not a generator`);
  checkShape(`the options of task ${name}`, options, OPTIONS);
  if (options.cron !== undefined && run.length > 0)
    throw invalidArgument(
      `task ${name} has \`cron\`, which passes no arguments; give each parameter a default`,
    );
  const { attempts = 1, timeoutMs = Infinity, backoff = { initialMs: 0 } } = options;
  checkShape(`the backoff of task ${name}`, backoff, BACKOFF, ["initialMs"]);
  if (!Number.isInteger(attempts) || attempts < 1)
    throw invalidArgument(`task ${name} has ${attempts} attempts; pass an integer, 1 or more`);
  if (!(timeoutMs > 0)) throw invalidArgument(`the timeoutMs of task ${name} must be positive, or absent`);
  if (!Object.values(backoff).every((value = 0) => Number.isFinite(value) && value >= 0))
    throw invalidArgument(`the backoff of task ${name} must have finite numbers, 0 or more`);
}

/** The task with the limits of its queue. Warns of each option that the queue overrules. */
export function fitToQueue(task: Definition, settings: QueueSettings, logger: Logger): Definition {
  const { name, queue, attempts = 0, timeoutMs = 0 } = task;
  const { maxAttempts = 0, circuitBreaker } = settings;
  const fitted = { ...task };
  if (maxAttempts > 0 && attempts > maxAttempts)
    logger.warn(
      `${queue}: task ${name} has ${attempts} attempts, but its queue's maxAttempts is ${maxAttempts}, so that limit applies`,
    );
  const allowedMs = durationMs(settings.processingTimeout);
  if (allowedMs > 0 && timeoutMs > allowedMs) {
    // If the server ended the attempt, the hook could not run.
    fitted.timeoutMs = allowedMs - Math.min(allowedMs / 10, TIMEOUT_MARGIN_MAX_MS);
    logger.warn(
      `${queue}: task ${name} times out after ${fitted.timeoutMs} ms, because its queue's processingTimeoutMs is ${allowedMs}`,
    );
  }
  if (attempts > 0 && circuitBreaker)
    fitted.guard = new OutageGuard(attempts, durationMs(circuitBreaker.maxOpen));
  return fitted;
}

/** The delay after this attempt, with the server's defaults and jitter. Empty for the queue's backoff. */
export function retryDelay({ backoff }: Definition, attempt: number): { delayMs?: number } {
  if (backoff === undefined) return {};
  // Without the bound on the exponent, an `initialMs` of 0 would give NaN in the end.
  const delayMs = backoff.initialMs * (backoff.multiplier || 2) ** Math.min(attempt - 1, 100);
  const maxMs = backoff.maxMs || Math.max(backoff.initialMs, BACKOFF_MAX_MS);
  return { delayMs: Math.round(Math.min(delayMs * (1 + Math.random() / 2), maxMs)) };
}

/** One attempt of a job: what `currentJob` returns, and what `onFailure` gets. */
export class JobContext<Args extends unknown[] = unknown[]> {
  readonly id: string;
  /** The name of its task. */
  readonly kind: string;
  readonly queue: string;
  readonly attributes: Readonly<Record<string, string>>;
  /** The attempt number, from 1. */
  readonly attempt: number;
  /** Whether the task's `attempts` or the queue's `maxAttempts` allow no further one. */
  readonly lastAttempt: boolean;
  readonly #delivery: Delivery;

  /** @internal */
  constructor(delivery: Delivery, attempts = Infinity) {
    this.#delivery = delivery;
    this.id = delivery.id;
    this.kind = delivery.kind;
    this.queue = delivery.queue;
    this.attributes = delivery.attributes;
    this.attempt = delivery.attempt;
    this.lastAttempt = delivery.lastAttempt || delivery.attempt >= attempts;
  }

  /** The arguments as they were enqueued. Empty if the body is not in the wire format. */
  get args(): Args {
    try {
      return decodeArguments(this.#delivery.body) as Args;
    } catch {
      return [] as unknown[] as Args;
    }
  }

  /** Aborts at the task's timeout, a cancel, a lost lease, or the end of the worker's grace period. */
  get signal(): AbortSignal {
    return this.#delivery.signal;
  }

  /** Sets the progress in `Job.status`, cut to 1 KiB. See `Delivery.reportProgress`. */
  reportProgress(value: unknown): void {
    this.#delivery.reportProgress(value);
  }
}

// All copies of the package share the storage, because Next.js bundles several into one process.
const globals = globalThis as Record<symbol, AsyncLocalStorage<JobContext> | undefined>;

// The explicit type keeps node:async_hooks out of the declarations, which must compile without Node's types.
export const current: {
  getStore(): JobContext | undefined;
  run<R, A extends unknown[]>(job: JobContext, callback: (...args: A) => R, ...args: A): R;
} = (globals[Symbol.for("bbq-client.currentJob")] ??= new AsyncLocalStorage());

/** Returns the job of the running task or hook. Throws FAILED_PRECONDITION elsewhere. */
export function currentJob(): JobContext {
  const job = current.getStore();
  if (job !== undefined) return job;
  throw new BbqError("FAILED_PRECONDITION", "no job is running here; enqueue the task, or use `runInline`");
}
