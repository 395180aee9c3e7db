// A subscription's leases. They are extended together, three times per lease.
//
// Leases are timed by the monotonic clock, because the server's wall clock may differ.
//
// Invariant: a lease stays held until it is released or the server reports it as lost, even after it has
// expired by the local clock, because a late Extend still counts.

import type { ReceiptFailure } from "./error.js";

/** The range to which the server clamps a lease. */
const LEASE_MIN_MS = 1_000;
const LEASE_MAX_MS = 12 * 3_600_000;
/** Leases are in doubt once the server has not been heard from for this long. */
const DOUBT_AFTER_MS = 1_000;

export const clampLease = (ms: number) => Math.min(Math.max(ms, LEASE_MIN_MS), LEASE_MAX_MS);

export interface LeaseOptions<T> {
  /** If false, only stale leases are extended, once. */
  autoExtend: boolean;
  /** Sends an Extend. */
  extend: (receipts: string[], lengthMs: number) => Promise<ReceiptFailure[]>;
  /** Called after each answered Extend, with the receipts that the server refused. */
  answered: (lost: ReceiptFailure[]) => void;
  /** Called, possibly repeatedly, for a lease that has expired by the local clock. */
  expired: (item: T) => void;
}

/** One consumer's leases by receipt, each with an item of the caller. */
export class Leases<T> {
  /** A lease is stale if its delivery arrived late, until an Extend has confirmed it. */
  readonly held = new Map<string, { item: T; expiresAt: number; isStale: boolean }>();
  /** The lease duration of the latest delivery. */
  lengthMs = LEASE_MIN_MS;
  /** When the server last answered an Extend or sent a response on the stream. */
  heardAt = 0;
  #extendAt = Infinity;
  #calls = 0;
  #timer: NodeJS.Timeout | undefined;
  #timerAt = Infinity;

  constructor(private readonly options: LeaseOptions<T>) {}

  /** Tracks a lease that expires in `remainingMs`, which is at `serverExpiry` by the server's clock. */
  hold(receipt: string, item: T, lengthMs: number, remainingMs: number, serverExpiry?: Date): void {
    // Only the wall clock shows that a delivery waited in a socket buffer. Clock skew merely costs an Extend.
    const isStale = serverExpiry !== undefined && serverExpiry.getTime() - Date.now() < remainingMs / 2;
    this.lengthMs = clampLease(lengthMs);
    this.held.set(receipt, { item, expiresAt: 0, isStale });
    this.renew(receipt, performance.now(), remainingMs);
    if (isStale) this.extendBy(performance.now());
  }

  /** Records that the server reset the lease to `lengthMs`, at some time since `sentAt`. */
  renew(receipt: string, sentAt: number, lengthMs = this.lengthMs): void {
    const lease = this.held.get(receipt);
    if (lease === undefined) return;
    lease.expiresAt = Math.min(Math.max(lease.expiresAt, sentAt + lengthMs), performance.now() + lengthMs);
    this.extendBy(sentAt + lengthMs / 3);
    this.#schedule(lease.expiresAt);
  }

  /**
   * Whether work on a buffered delivery may start. If not, the server is asked about its lease.
   *
   * After a silence the lease may have ended unnoticed. Asking also lets acks and a new stream get out before
   * the next handler can block the event loop again.
   */
  confirm(receipt: string): boolean {
    const [lease, now] = [this.held.get(receipt), performance.now()];
    if (lease?.isStale) return false;
    const isInDoubt = this.options.autoExtend && now >= this.heardAt + DOUBT_AFTER_MS;
    if (!isInDoubt && now < (lease?.expiresAt ?? 0)) return true;
    if (this.options.autoExtend && this.#calls === 0) this.extendBy(now);
    return false;
  }

  /** Makes sure that the next Extend is sent no later than `at`. */
  extendBy(at: number): void {
    this.#extendAt = Math.min(this.#extendAt, at);
    this.#schedule(at);
  }

  #schedule(at: number): void {
    if (at >= this.#timerAt) return;
    clearTimeout(this.#timer);
    this.#timerAt = at;
    this.#timer = setTimeout(() => this.#onTimer(), Math.max(Math.ceil(at - performance.now()), 0)).unref();
  }

  /** Reports expired leases, and starts an Extend if one is due, even if another hangs. */
  #onTimer(): void {
    const now = performance.now();
    this.#timerAt = Infinity;
    for (const { item, expiresAt } of this.held.values()) {
      if (now < expiresAt) this.#schedule(expiresAt);
      else this.options.expired(item);
    }
    if (this.#extendAt <= now) {
      this.#extendAt = this.held.size > 0 ? now + this.lengthMs / 3 : Infinity;
      // Deferred, so that a handler that has just been cancelled releases its lease first.
      setImmediate(() => void this.#extend(this.lengthMs));
      this.#calls += 1;
    }
    this.#schedule(this.#extendAt);
  }

  async #extend(lengthMs: number): Promise<void> {
    const now = performance.now();
    // A lease that the application has extended further must not be shortened.
    const due = [...this.held].filter(
      ([, lease]) => lease.isStale || (this.options.autoExtend && lease.expiresAt <= now + lengthMs),
    );
    const receipts = due.map(([receipt]) => receipt);
    const lost = await this.options.extend(receipts, lengthMs).catch(() => undefined);
    this.#calls -= 1;
    if (lost === undefined) return this.extendBy(performance.now() + DOUBT_AFTER_MS);
    for (const [receipt, lease] of due) {
      lease.isStale = false;
      this.renew(receipt, now, lengthMs);
    }
    this.heardAt = performance.now();
    this.options.answered(lost);
  }
}
