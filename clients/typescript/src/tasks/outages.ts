// Keeps an outage from using up a task's `attempts` in a queue that has a circuit breaker.
//
// The server protects only the queue's last attempt; see "Limits of the queue" in docs/reference/tasks.md.

import type { Delivery } from "../delivery.js";
import { now } from "../time.js";

/** Bounds the memory of a guard. A forgotten job only gets a further attempt. */
const REPEATED_JOBS_MAX = 10_000;

/** Repeats a task's last attempt until the job is evidently at fault, or for `maxOpenMs`. */
export class OutageGuard {
  /** The latest start of an attempt that succeeded. A job can finish after an outage has begun. */
  #succeededAt = -Infinity;
  /** When a job's last attempt has failed in this worker, by sequence number. */
  readonly #repeated = new Map<bigint, { first: number; latest: number }>();

  constructor(
    private readonly attempts: number,
    private readonly maxOpenMs: number,
  ) {}

  recordSuccess(job: Delivery, startedAt: number): void {
    this.#repeated.delete(job.sequence);
    this.#succeededAt = Math.max(this.#succeededAt, startedAt);
  }

  /** Records the failure of a last attempt. Returns whether the job is to become a dead letter. */
  isFinal(job: Delivery): boolean {
    const failedAt = now();
    const { first, latest } = this.#repeated.get(job.sequence) ?? { first: failedAt, latest: failedAt };
    this.#repeated.delete(job.sequence);
    // The server counts no failure while the circuit is open, so only a higher number shows one that counted.
    const isAtFault = job.attempt > this.attempts && this.#succeededAt > latest;
    if (isAtFault || failedAt - first >= this.maxOpenMs) return true;
    if (this.#repeated.size >= REPEATED_JOBS_MAX) this.#repeated.clear();
    this.#repeated.set(job.sequence, { first, latest: failedAt });
    return false;
  }
}
