// Keeps application code that blocks the event loop from starving the heartbeats.
//
// Node.js runs all microtasks before it looks at sockets and timers. Jobs that each block for a fraction of a
// lease would run back to back, and together outlast the lease and the server's keepalive timeout.
//
// Invariant: a job starts only if the event loop has just done I/O. The state is global, like the loop.

import { setImmediate as nextIteration, setTimeout as sleep } from "node:timers/promises";

import { now } from "./time.js";

/** How long jobs start one after another without I/O in between. */
const TURN_MAX_MS = 10;
/** Enough iterations of the event loop to read the answer to one heartbeat and write the next. */
const ITERATIONS = 4;
/**
 * After a stall of `LONG_STALL_MS`, jobs also wait for a round trip. grpc-js sends its overdue ping then, and
 * would close the connection if the next job kept it from reading the answer for 5 s.
 */
const LONG_STALL_MS = 3_000;
const ROUND_TRIP_MS = 200;

let turnBeganAt = -Infinity;
let resumeAt = -Infinity;
let pause: Promise<void> | undefined;

/** Whether a job must wait for `nextTurn`. Check again after that, because another may have used it up. */
export function isTurnOver(): boolean {
  return now() - turnBeganAt >= TURN_MAX_MS;
}

/** Lets the event loop do I/O. */
export function nextTurn(): Promise<void> {
  return (pause ??= yieldToIo());
}

async function yieldToIo(): Promise<void> {
  for (let count = 0; count < ITERATIONS; count += 1) await nextIteration();
  const waitMs = resumeAt - now();
  if (waitMs > 0) await sleep(Math.min(waitMs, ROUND_TRIP_MS));
  turnBeganAt = now();
  pause = undefined;
  void watchForLongStall();
}

async function watchForLongStall(): Promise<void> {
  const since = now();
  await sleep(TURN_MAX_MS, undefined, { ref: false });
  if (now() - since >= LONG_STALL_MS) resumeAt = now() + ROUND_TRIP_MS;
}
