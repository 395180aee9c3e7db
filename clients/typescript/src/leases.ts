// Tracks a consumer's leases and extends them when half their time has passed.
//
// It uses only the monotonic clock, because the server's wall clock may differ.
//
// Invariant: a lease counts as lost only when the server says so. A consumer that reconnects after an outage
// usually keeps its leases.

import type { ReceiptFailure } from "./error.js";

const LEASE_MIN_MS = 1_000;

interface Lease<T> {
  item: T;
  /** When to extend it next. */
  extendAt: number;
  /** When it expires unless it is extended. */
  expiresAt: number;
}

export interface LeaseCallbacks<T> {
  /** Sends an Extend. Undefined disables extension. */
  extend?: ((receipts: string[], lengthMs: number) => Promise<ReceiptFailure[]>) | undefined;
  /** Called for each lease that the server reports as lost. */
  lost: (item: T, failure: ReceiptFailure) => void;
}

/** One consumer's leases by receipt, each with an item of the caller. */
export class Leases<T> {
  readonly #held = new Map<string, Lease<T>>();
  #timer: NodeJS.Timeout | undefined;
  #timerAt = Infinity;
  #lengthMs: number;

  /** Extensions request `lengthMs`, or the longest lease that was delivered if that is longer. */
  constructor(
    private readonly callbacks: LeaseCallbacks<T>,
    lengthMs = LEASE_MIN_MS,
  ) {
    this.#lengthMs = lengthMs;
  }

  get size(): number {
    return this.#held.size;
  }

  /** The receipts, oldest first. */
  get receipts(): string[] {
    return [...this.#held.keys()];
  }

  /** Tracks a lease that expires in `remainingMs`, until it is released. */
  hold(receipt: string, item: T, remainingMs = this.#lengthMs): void {
    this.#lengthMs = Math.max(this.#lengthMs, remainingMs);
    const now = performance.now();
    const extendAt = now + remainingMs / 2;
    this.#held.set(receipt, { item, extendAt, expiresAt: now + remainingMs });
    this.#schedule(extendAt);
  }

  /** Whether the lease has expired by the local clock, or is not tracked. */
  hasExpired(receipt: string): boolean {
    const lease = this.#held.get(receipt);
    return lease === undefined || lease.expiresAt <= performance.now();
  }

  /** Stops tracking a lease. */
  release(receipt: string): void {
    this.#held.delete(receipt);
  }

  /** Records that the server has just renewed these leases. */
  renew(receipts: string[]): void {
    for (const receipt of receipts) {
      const lease = this.#held.get(receipt);
      if (lease !== undefined) this.hold(receipt, lease.item);
    }
  }

  /** Records that the server has reported these leases as lost. */
  lose(failures: ReceiptFailure[]): void {
    for (const failure of failures) {
      const lease = this.#held.get(failure.receipt);
      if (lease === undefined) continue;
      this.#held.delete(failure.receipt);
      this.callbacks.lost(lease.item, failure);
    }
  }

  /** Stops tracking all leases and returns their items. */
  clear(): T[] {
    const items = [...this.#held.values()].map((lease) => lease.item);
    this.#held.clear();
    clearTimeout(this.#timer);
    this.#timerAt = Infinity;
    return items;
  }

  #schedule(at: number): void {
    if (this.callbacks.extend === undefined || at >= this.#timerAt) return;
    clearTimeout(this.#timer);
    this.#timerAt = at;
    this.#timer = setTimeout(() => void this.#extendDue(), Math.max(at - performance.now(), 0));
  }

  /** Extends all leases that are due or nearly due, in one call. */
  async #extendDue(): Promise<void> {
    this.#timerAt = Infinity;
    const lengthMs = this.#lengthMs;
    const now = performance.now();
    const due = [...this.#held].filter(([, lease]) => lease.extendAt <= now + lengthMs / 8);
    for (const [, lease] of due) lease.extendAt = Infinity;
    if (due.length > 0) {
      // Counting from `now` is safe: the server starts counting later.
      let next = now + lengthMs / 2;
      try {
        this.lose(
          await this.callbacks.extend!(
            due.map(([receipt]) => receipt),
            lengthMs,
          ),
        );
        for (const [, lease] of due) lease.expiresAt = Math.max(lease.expiresAt, now + lengthMs);
      } catch {
        next = performance.now() + lengthMs / 8;
      }
      for (const [, lease] of due) lease.extendAt = next;
    }
    const next = Math.min(...[...this.#held.values()].map((lease) => lease.extendAt));
    if (next < Infinity) this.#schedule(next);
  }
}
