// The liveness file, whose age tells a probe whether a worker's event loop still runs.
//
// Invariant: only a timer of the event loop touches the file, and that timer never waits for the server.

import { appendFileSync, utimesSync } from "node:fs";
import { resolve } from "node:path";

import { invalidArgument, rootMessage } from "./error.js";
import type { Logger } from "./telemetry.js";
import { after } from "./time.js";

const VARIABLE = "BBQ_LIVENESS_FILE";
const INTERVAL_MS = 5_000;

/**
 * Touches the file at `option`, by default that in `BBQ_LIVENESS_FILE`, now and every 5 s until the result is
 * called. Does nothing without a path. Throws INVALID_ARGUMENT if the file cannot be created.
 */
export function keepTouching(option: string | undefined, logger: Logger): () => void {
  const given = option ?? process.env[VARIABLE] ?? "";
  if (given === "") return () => {};
  // A handler may change the working directory.
  const path = resolve(given);
  const setting = option === undefined ? VARIABLE : "`livenessFile`";
  const describe = (error: unknown) =>
    `cannot touch the liveness file ${path}: ${rootMessage(error)}; set ${setting} to a path in a writable directory`;
  try {
    touch(path);
  } catch (error) {
    throw invalidArgument(describe(error));
  }

  let isFailing = false;
  const onTimer = () => {
    stopTimer = after(INTERVAL_MS, onTimer);
    try {
      touch(path);
      isFailing = false;
    } catch (error) {
      if (!isFailing) logger.error(describe(error));
      isFailing = true;
    }
  };
  let stopTimer = after(INTERVAL_MS, onTimer);
  return () => stopTimer();
}

/** Synchronous, because handlers can occupy all threads of libuv's pool. */
function touch(path: string): void {
  appendFileSync(path, "");
  const time = new Date();
  utimesSync(path, time, time);
}
