// Reports work that is lost because the process ends without `close`.
//
// Running calls keep the process alive, but `process.exit()` and an uncaught exception allow no more I/O.
//
// Invariant: the listener is installed once, and prints nothing if nothing is unfinished.

import { writeSync } from "node:fs";

/** Work that the end of the process would lose. */
export interface Unfinished {
  /** Says what is lost if the process ends now, with the queue and the count. */
  describeLoss(): string | undefined;
}

const unfinished = new Set<Unfinished>();
let isListening = false;

/** Reports `work` on standard error at exit, until it is forgotten. */
export function reportAtExit(work: Unfinished): void {
  unfinished.add(work);
  if (!isListening) process.on("exit", onExit);
  isListening = true;
}

export function forgetAtExit(work: Unfinished): void {
  unfinished.delete(work);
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
