// Declares the task. worker.mts runs its jobs, and signup.mts enqueues them.

import { Tasks } from "bbq-client";

export const tasks = new Tasks({ queue: "shop" });

export const welcome = tasks.task(
  "welcome",
  async (userId: number) => {
    // A job can run twice, so give your mail provider an idempotency key, such as `welcome-${userId}`.
    // Also pass it currentJob().signal, so that the timeout stops the request.
    return `welcomed user ${userId}`;
  },
  { timeoutMs: 60_000 },
);
