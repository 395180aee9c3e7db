// The deadline of a call, across all of its attempts.
//
// Invariants:
// - A deadline that the application has set is absolute.
// - The default one limits the time without progress, so it never ends a call whose bytes are moving.
// - Retrying cannot extend a deadline forever: a failed attempt counts only if it got the furthest.

/** How long calls may take. */
export interface Timeout {
  ms: number;
  /** The span that `ms` limits: the whole call, or the time without progress. */
  limits: "total" | "stall";
}

/** How far an attempt has come. */
export interface Progress {
  /** Sent and received. */
  readonly bytes: number;
  /** When bytes last moved, by `performance.now()`. */
  readonly movedAt: number;
}

/** A timer that fires this late was held up by a blocked event loop. */
const LATE_MS = 250;
/** The time that a call then gets, once, to be sent or to read a response that is already there. */
const CATCH_UP_MS = 5_000;

export class Deadline {
  #end: number;
  #furthestBytes = 0;
  #hasCaughtUp = false;

  /** A call in the `background` does not keep the process running. */
  constructor(
    private readonly timeout: Timeout,
    readonly mode: "foreground" | "background" = "foreground",
  ) {
    this.#end = performance.now() + timeout.ms;
  }

  get leftMs(): number {
    return Math.max(this.#end - performance.now(), 0);
  }

  /** Whether nothing can extend it, so that the server may be told. */
  get isAbsolute(): boolean {
    return this.timeout.limits === "total";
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

  /** Leaves time to retry an attempt that was moving until it failed. */
  credit({ bytes, movedAt }: Progress): void {
    if (this.isAbsolute || bytes <= this.#furthestBytes) return;
    this.#furthestBytes = bytes;
    this.#end = Math.max(this.#end, movedAt + this.timeout.ms);
  }
}
