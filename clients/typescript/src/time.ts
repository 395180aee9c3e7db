// Times: durations of the wire as milliseconds, and waiting with a bound.

import { create } from "@bufbuild/protobuf";
import { type Duration, DurationSchema } from "@bufbuild/protobuf/wkt";

import { unsendable } from "./error.js";

/** A duration for the wire. */
export function duration(ms: number): Duration {
  if (!Number.isFinite(ms)) throw unsendable(`${ms} is no time`);
  const seconds = Math.floor(ms / 1000);
  return create(DurationSchema, { seconds: BigInt(seconds), nanos: Math.round((ms - seconds * 1000) * 1e6) });
}

/** A duration of the wire in milliseconds. */
export function durationMs(duration: Duration): number {
  return Number(duration.seconds) * 1000 + duration.nanos / 1e6;
}

/** Waits until it is settled, but no longer; says whether it is. */
export function within(what: Promise<unknown>, ms: number): Promise<boolean> {
  // Every call to a cluster comes here, and aborting a timer by a signal builds two errors with their stacks.
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, Math.max(ms, 0), false);
    const settled = () => {
      clearTimeout(timer);
      resolve(true);
    };
    what.then(settled, settled);
  });
}
