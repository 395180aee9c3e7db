// Handles unfinished work when the process ends without `close`.
//
// When the event loop runs empty, publishers get time to flush. `process.exit()` and an uncaught exception
// allow no more I/O, so whatever is unfinished then is reported on standard error.
//
// Invariant: the listeners are installed once, and print nothing if nothing is unfinished.

import { writeSync } from "node:fs";

/** How long the end of the process waits for the next confirmation. */
const FLUSH_TIMEOUT_MS = 10_000;

/** Work that the end of the process would lose. */
export interface Unfinished {
  /** Says what is lost if the process ends now, with the queue and the count. */
  describeLoss(): string | undefined;
}

const unfinished = new Set<Unfinished>();
/** Those of `unfinished` that are worth waiting for. */
const flushing = new Set<Unfinished>();
let isListening = false;
/** Keeps the process running. Once it has fired, it stays set, so that the process can end. */
let flushTimer: NodeJS.Timeout | undefined;

/** Reports `work` at exit, until it is forgotten. */
export function reportAtExit(work: Unfinished): void {
  unfinished.add(work);
  if (isListening) return;
  isListening = true;
  process.on("beforeExit", onBeforeExit).on("exit", onExit);
}

/** Like `reportAtExit`, and delays a normal exit until `flushed` is called. */
export function flushAtExit(work: Unfinished): void {
  flushing.add(work);
  reportAtExit(work);
}

/** Records that a flush is advancing, so that an exit waits for it anew. */
export function flushAdvanced(): void {
  clearTimeout(flushTimer);
  flushTimer = undefined;
}

/** Stops delaying the exit for `work`. It is still reported. */
export function flushed(work: Unfinished): void {
  flushing.delete(work);
  if (flushing.size === 0) flushAdvanced();
}

export function forgetAtExit(work: Unfinished): void {
  unfinished.delete(work);
}

function onBeforeExit(): void {
  if (flushing.size > 0) flushTimer ??= setTimeout(() => {}, FLUSH_TIMEOUT_MS);
}

function onExit(): void {
  for (const work of unfinished) {
    const loss = work.describeLoss();
    try {
      // `console.error` may be asynchronous, and nothing asynchronous runs any more.
      if (loss !== undefined) writeSync(2, `bbq: the process is exiting, and ${loss}\n`);
    } catch {
      // Standard error is closed.
    }
  }
}
