// Time: the clock, protobuf durations, waiting, and backoff between retries. All times are milliseconds.
//
// The client imports its clock and timers from Node's modules, so that a test's fake timers do not stop it.

import { create } from "@bufbuild/protobuf";
import { type Duration, DurationSchema } from "@bufbuild/protobuf/wkt";
import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";

import { type BbqError, invalidArgument } from "./error.js";

/** The longest delay that `setTimeout` supports. */
const TIMER_MAX_MS = 2 ** 31 - 1;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 1_000;

/** The monotonic clock. Deadlines are points on it. */
export function now(): number {
  return performance.now();
}

/** Calls `callback` after `ms`, unless the result is called first. A delay of over 24 days never ends. */
export function after(ms: number, callback: () => void): () => void {
  if (ms > TIMER_MAX_MS) return () => {};
  const timer = setTimeout(callback, Math.max(Math.ceil(ms), 0));
  return () => clearTimeout(timer);
}

/** Converts to a protobuf Duration. Throws INVALID_ARGUMENT unless `ms` is a finite number. */
export function duration(ms: number): Duration {
  if (!Number.isFinite(ms))
    throw invalidArgument(`${ms} is not a duration; pass a finite number of milliseconds`);
  const seconds = Math.floor(ms / 1000);
  return create(DurationSchema, { seconds: BigInt(seconds), nanos: Math.round((ms - seconds * 1000) * 1e6) });
}

export function durationMs(duration: Duration | undefined): number {
  return duration === undefined ? 0 : Number(duration.seconds) * 1000 + duration.nanos / 1e6;
}

/** Waits up to `ms` for the promise to resolve or reject. Returns whether it did. */
export function waitUpTo(promise: Promise<unknown>, ms: number): Promise<boolean> {
  return new Promise((resolve) => {
    const stopTimer = after(ms, () => resolve(false));
    const settled = () => {
      stopTimer();
      resolve(true);
    };
    promise.then(settled, settled);
  });
}

/** A condition variable: lets tasks wait until some state has changed. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  notify(): void {
    for (const check of this.#waiters) check();
  }

  /** Waits up to `ms` until `holds`, which is checked now and at each `notify`. Returns whether it does. */
  async until(holds: () => boolean, ms = Infinity): Promise<boolean> {
    if (holds()) return true;
    return new Promise((resolve) => {
      const end = (result: boolean) => {
        stopTimer();
        this.#waiters.delete(check);
        resolve(result);
      };
      const check = () => holds() && end(true);
      const stopTimer = after(ms, () => end(false));
      this.#waiters.add(check);
    });
  }
}

/** The pauses between the attempts of a call; see "Retries" in docs/reference/protocol.md. */
export class Backoff {
  #failures = 0;

  /** Full jitter from 100 ms to 1 s, plus the server's `retryAfterMs`. */
  next(error: BbqError): number {
    this.#failures += 1;
    // A proxy that recycles its connections must not cost a pause.
    if (this.#failures === 1 && error.transport !== undefined) return 0;
    const bound = Math.min(BACKOFF_MIN_MS * 2 ** (this.#failures - 1), BACKOFF_MAX_MS);
    return (error.retryAfterMs ?? 0) + Math.random() * bound;
  }
}
