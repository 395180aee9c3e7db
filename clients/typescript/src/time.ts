// Time: conversion of protobuf durations, waiting with a timeout, and backoff between retries.
//
// All times are milliseconds.

import { create } from "@bufbuild/protobuf";
import { type Duration, DurationSchema } from "@bufbuild/protobuf/wkt";

import { type BbqError, invalidArgument } from "./error.js";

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
  // On the hot path of cluster calls. Aborting a timer by a signal would build two errors with stack traces.
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, Math.max(ms, 0), false);
    const settled = () => {
      clearTimeout(timer);
      resolve(true);
    };
    promise.then(settled, settled);
  });
}

/** The longest delay that `setTimeout` supports. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

/** The longest time between two attempts to reconnect, by how long the outage has lasted. */
export function reconnectIntervalMs(outageMs: number): number {
  return outageMs < 30_000 ? 500 : 2_000;
}

const INITIAL_MS = 100;
const MAX_MS = 2_000;
/** A call is not retried with less time left than this. */
const ATTEMPT_TIME_MIN_MS = 50;

/**
 * Exponential backoff with full jitter, as docs/protocol.md specifies: the bound doubles from 0.1 s to 2 s.
 */
export class Backoff {
  /** `bound` is that of the first delay. */
  constructor(private bound = INITIAL_MS) {}

  /** The next delay in milliseconds, including the server's `retryAfterMs`. */
  delay(error: BbqError, jitterMaxMs = MAX_MS): number {
    const jittered = Math.random() * Math.min(this.bound, jitterMaxMs);
    this.bound = Math.min(this.bound * 2 || INITIAL_MS, MAX_MS);
    return (error.retryAfterMs ?? 0) + jittered;
  }

  /** Like `delay`, but leaves time for a retry within `leftMs`; undefined if there is too little. */
  delayWithin(leftMs: number, error: BbqError): number | undefined {
    const retryAfterMs = error.retryAfterMs ?? 0;
    const delay = Math.min(this.delay(error), (leftMs + retryAfterMs) / 2);
    return leftMs - retryAfterMs > ATTEMPT_TIME_MIN_MS ? delay : undefined;
  }
}
