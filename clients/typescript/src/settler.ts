// Batches the acks and nacks of one queue: one round of calls runs while the next one fills.
//
// Invariant: `flush` returns only after every earlier settlement has completed.

import { ReceiptError } from "./error.js";
import { forgetAtExit, reportAtExit, type Unfinished } from "./exit.js";
import type { Nack, QueueStub } from "./stub.js";
import type { Span } from "./tracing.js";

interface Entry {
  receipt: string;
  resolve: () => void;
  reject: (error: unknown) => void;
}

interface Group {
  nack: Nack | undefined;
  entries: Entry[];
  /** The call belongs to the trace of its first receipt. */
  span: Span | undefined;
}

export class Settler implements Unfinished {
  readonly #pending = new Set<Promise<void>>();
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
    const settled = new Promise<void>((resolve, reject) => {
      // Settlements with the same key can share a call.
      const key = nack && JSON.stringify({ ...nack, delayMs: String(nack.delayMs) });
      const group = this.#next.get(key) ?? { nack, entries: [], span };
      group.entries.push({ receipt, resolve, reject });
      this.#next.set(key, group);
    });
    if (!this.#running) void this.#run();
    return this.track(settled);
  }

  /** Makes `flush` wait for a settlement. */
  track(settled: Promise<void>): Promise<void> {
    this.#pending.add(settled);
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
    await Promise.allSettled(this.#pending);
  }

  describeLoss(): string {
    const pending = `${this.#pending.size} acks or nacks for ${this.queue} are unconfirmed`;
    return `${pending}, so their messages may be redelivered; await client.close() first`;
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

  async #settle({ nack, entries, span }: Group): Promise<void> {
    const receipts = entries.map((entry) => entry.receipt);
    try {
      const call = () =>
        nack === undefined ? this.stub.ack(this.queue, receipts) : this.stub.nack(this.queue, receipts, nack);
      const failures = await (span === undefined ? call() : span.run(call));
      const failed = new Map(failures.map((failure) => [failure.receipt, failure]));
      for (const entry of entries) {
        const failure = failed.get(entry.receipt);
        if (failure === undefined) entry.resolve();
        else entry.reject(new ReceiptError(failure));
      }
    } catch (error) {
      for (const entry of entries) entry.reject(error);
    }
  }
}
