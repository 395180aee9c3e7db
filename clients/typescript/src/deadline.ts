// The deadline of a call, and the state of the attempts that it spans.
//
// Invariants:
// - A deadline that the application has set is absolute.
// - The default one limits the time without progress, so it never ends a call whose bytes are moving.
// - Retrying cannot extend a deadline forever: a failed attempt counts only if it got the furthest.

import type { BbqError } from "./error.js";
import { TIMER_MAX_MS } from "./time.js";

/** How long calls may take. */
export interface Timeout {
  ms: number;
  /** The span that `ms` limits: the whole call, or the time without progress. */
  limits: "total" | "stall";
}

/** Work that extends a default deadline while it moves. */
export interface Progress {
  /** When bytes last moved, by `performance.now()`. */
  readonly movedAt: number;
}

/** How far an attempt has come. */
export interface Attempt extends Progress {
  /** Sent and received. */
  readonly bytes: number;
}

/** A timer that fires this late was held up by a blocked event loop. */
const LATE_MS = 250;
/** The time that a call then gets, once, to be sent or to read a response that is already there. */
const CATCH_UP_MS = 5_000;

export class Deadline {
  #end: number;
  #hasCaughtUp = false;

  /** A call in the `background` does not keep the process running. */
  constructor(
    private readonly timeout: Timeout,
    readonly mode: "foreground" | "background" = "foreground",
  ) {
    this.#end = performance.now() + timeout.ms;
  }

  /** A deadline that lasts as long as any of `deadlines`, which have so far seen `progress`. */
  static latest(deadlines: Deadline[], progress: Progress): Deadline {
    const { timeout } = deadlines.find((deadline) => !deadline.isAbsolute) ?? deadlines[0]!;
    const latest = new Deadline(timeout);
    latest.#end = deadlines.reduce((end, deadline) => Math.max(end, deadline.#end), -Infinity);
    latest.credit(progress);
    return latest;
  }

  /** When it passes unless it is extended, by `performance.now()`. */
  get end(): number {
    return this.#end;
  }

  get leftMs(): number {
    return Math.max(this.#end - performance.now(), 0);
  }

  /** Whether nothing can extend it, so that the server may be told. */
  get isAbsolute(): boolean {
    return this.timeout.limits === "total";
  }

  /** Calls `expired` when the deadline has passed, unless the result is called first. */
  onExpiry(expired: () => void, progress?: Progress): () => void {
    let timer: NodeJS.Timeout;
    const wait = (ms: number) => {
      const onTimeout = () => {
        const overtimeMs = ms > TIMER_MAX_MS ? this.leftMs : this.overtimeMs(progress);
        if (overtimeMs > 0) wait(overtimeMs);
        else expired();
      };
      timer = setTimeout(onTimeout, Math.min(Math.ceil(ms), TIMER_MAX_MS));
      if (this.mode === "background") timer.unref();
    };
    wait(this.leftMs);
    return () => clearTimeout(timer);
  }

  /** How much longer a wait may go on, once `leftMs` has passed. 0 ends it. */
  overtimeMs(progress?: Progress): number {
    if (this.isAbsolute) return 0;
    const now = performance.now();
    const end = Math.max(this.#end, (progress?.movedAt ?? -Infinity) + this.timeout.ms);
    if (now < end) return end > this.#end ? end - now : 0;
    if (now - end < LATE_MS || this.#hasCaughtUp) return 0;
    this.#hasCaughtUp = true;
    this.#end = now + CATCH_UP_MS;
    return CATCH_UP_MS;
  }

  /** Restarts a default deadline at the time of the last progress. */
  credit({ movedAt }: Progress): void {
    if (!this.isAbsolute) this.#end = Math.max(this.#end, movedAt + this.timeout.ms);
  }
}

/** The attempts of one call. The callers who share a call read here how far it has come. */
export class Attempts implements Progress {
  /** Why the latest attempt, or the latest try to connect, failed. Undefined while an attempt runs. */
  failure: BbqError | undefined;
  /** The start of the first failed attempt that may have been processed. */
  uncertainSince: number | undefined;
  #running: Attempt | undefined;
  #furthest: Attempt = { bytes: 0, movedAt: -Infinity };
  #isWithdrawn = false;

  get movedAt(): number {
    return Math.max(this.#furthest.movedAt, this.#running?.movedAt ?? -Infinity);
  }

  get isWithdrawn(): boolean {
    return this.#isWithdrawn;
  }

  /** Forbids further attempts, unless one may have had an effect. Returns whether it did. */
  withdraw(): boolean {
    return (this.#isWithdrawn = this.#running === undefined && this.uncertainSince === undefined);
  }

  started(attempt: Attempt): void {
    this.#running = attempt;
    this.failure = undefined;
  }

  /** Records the failure of an attempt, or of the wait for a connection, that began at `startedAt`. */
  failed(error: BbqError, startedAt: number): void {
    const { bytes, movedAt } = this.#running ?? this.#furthest;
    if (bytes > this.#furthest.bytes) this.#furthest = { bytes, movedAt };
    if (!error.unprocessed) this.uncertainSince ??= startedAt;
    this.#running = undefined;
    this.failure = error;
  }
}
