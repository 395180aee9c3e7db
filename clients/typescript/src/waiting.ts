// The rules for a handler or task that waits for the outcome of another job.
//
// Invariants:
// - The wait ends when the waiting job should stop, even if its code has not passed the job's signal on.
// - A job never waits for its own queue. Once such jobs hold all slots, the jobs that they await cannot start.

import { AsyncLocalStorage } from "node:async_hooks";

import { Permanent } from "./failure.js";

/** A job that holds a slot of `queue`. */
export interface Caller {
  /** The URL of the client that has brought the job. */
  readonly url: string | undefined;
  readonly queue: string;
  /** A function, because a job creates its signal only on demand. */
  signal(): AbortSignal | undefined;
  /** Work that the job has left running in the background still has it in its context. */
  isRunning: boolean;
}

const callers = new AsyncLocalStorage<Caller>();

export function runAs<Result>(caller: Caller, work: () => Result): Result {
  return callers.run(caller, work);
}

export function currentCaller(): Caller | undefined {
  const caller = callers.getStore();
  return caller?.isRunning ? caller : undefined;
}

export function ownQueueError(queue: string, id: string): Permanent {
  const problem = `a job of ${queue} cannot wait for job ${JSON.stringify(id)} of the same queue`;
  const remedy = "put that job into another queue, or snooze until it has finished";
  return new Permanent(`${problem}, because waiting jobs could take all its slots; ${remedy}`);
}
