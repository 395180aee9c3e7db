// Compile the files with `tsc`, and leave `node worker.mjs` running.

import { tasks } from "./mails.mjs";

await tasks.work(); // Runs until SIGTERM or Ctrl+C.
await tasks.close();
process.exit(); // A task that ignores its signal would keep the process alive.
