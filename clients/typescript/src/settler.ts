// Batches the acks and nacks of one queue: one round of calls runs while the next one fills.
//
// Invariant: `flush` returns only after every earlier settlement has completed.

import { ReceiptError } from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import type { Nack, QueueStub } from "./stub.js";
import type { Span } from "./tracing.js";

interface Entry {
  resolve: () => void;
  reject: (error: unknown) => void;
}

interface Group {
  nack: Nack | undefined;
  receipts: string[];
  /** One for each receipt. */
  entries: Entry[];
  /** The call belongs to the trace of its first receipt. */
  span: Span | undefined;
  /** Tells `flush` that all entries have their outcome. */
  done: () => void;
}

export class Settler implements Unfinished {
  /** What `flush` waits for: a promise per group, and those of `track`. Each with its receipts. */
  readonly #pending = new Map<Promise<unknown>, readonly string[]>();
  #next = new Map<string | undefined, Group>();
  #running = false;

  /** The settler is in `active` while it has pending settlements. */
  constructor(
    readonly stub: QueueStub,
    readonly active: Set<Settler>,
    readonly queue: string,
  ) {}

  /** Enqueues a nack, or an ack if `nack` is undefined. */
  settle(receipt: string, nack?: Nack, span?: Span): Promise<void> {
    // Settlements with the same key can share a call.
    const key = nack && JSON.stringify({ ...nack, delayMs: String(nack.delayMs) });
    const { receipts, entries } = this.#next.get(key) ?? this.#addGroup(key, nack, span);
    receipts.push(receipt);
    if (!this.#running) void this.#run();
    return new Promise((resolve, reject) => entries.push({ resolve, reject }));
  }

  /** Makes `flush` wait for a call that settles `receipts`. */
  track<T>(settled: Promise<T>, receipts: readonly string[]): Promise<T> {
    this.#pending.set(settled, receipts);
    this.active.add(this);
    reportAtExit(this);
    // This also marks a rejection as handled, for callers that do not await the promise.
    const done = () => {
      this.#pending.delete(settled);
      if (this.#pending.size > 0) return;
      this.active.delete(this);
      forgetAtExit(this);
    };
    settled.then(done, done);
    return settled;
  }

  /** Waits for all pending settlements. */
  async flush(): Promise<void> {
    await Promise.allSettled(this.#pending.keys());
  }

  /** The pending settlements of the queue by receipt, including those of the connection's other clients. */
  pendingByReceipt(): Map<string, Promise<unknown>> {
    const byReceipt = new Map<string, Promise<unknown>>();
    for (const settler of this.active) {
      if (settler.queue !== this.queue) continue;
      for (const [settled, receipts] of settler.#pending)
        for (const receipt of receipts) byReceipt.set(receipt, settled);
    }
    return byReceipt;
  }

  describeLoss(): string {
    const count = new Set([...this.#pending.values()].flat()).size;
    const pending = `${count} acks or nacks for ${this.queue} are unconfirmed`;
    return `${pending}, so their messages may be redelivered; await client.close() first`;
  }

  #addGroup(key: string | undefined, nack: Nack | undefined, span: Span | undefined): Group {
    const group: Group = { nack, receipts: [], entries: [], span, done: () => {} };
    void this.track(new Promise<void>((resolve) => (group.done = resolve)), group.receipts);
    this.#next.set(key, group);
    return group;
  }

  async #run(): Promise<void> {
    this.#running = true;
    while (this.#next.size > 0) {
      // Wait a tick, so that its settlements share a call.
      await new Promise((resolve) => setImmediate(resolve));
      const groups = [...this.#next.values()];
      this.#next = new Map();
      await Promise.all(groups.map((group) => this.#settle(group)));
    }
    this.#running = false;
  }

  async #settle({ nack, receipts, entries, span, done }: Group): Promise<void> {
    try {
      const call = () =>
        nack === undefined ? this.stub.ack(this.queue, receipts) : this.stub.nack(this.queue, receipts, nack);
      const failures = await (span === undefined ? call() : span.run(call));
      const failed = new Map(failures.map((failure) => [failure.receipt, failure]));
      entries.forEach((entry, index) => {
        const failure = failed.get(receipts[index]!);
        if (failure === undefined) entry.resolve();
        else entry.reject(new ReceiptError(failure));
      });
    } catch (error) {
      for (const entry of entries) entry.reject(error);
    }
    done();
  }
}
