// `ensureQueue`: what it sends, and when it updates a queue.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Code } from "@connectrpc/connect";

import type { UpdateQueueRequest } from "../src/gen/bbq/v1/admin_service_pb.js";
import { duration } from "../src/time.js";
import { connect, serve, statusError } from "./server.js";

test("only settings that differ are updated, and 0 attempts differs from the default", async (context) => {
  const updates: UpdateQueueRequest[] = [];
  const retryBackoff = { initial: duration(5_000), multiplier: 2, max: duration(3_600_000) };
  const admin = {
    createQueue: () => Promise.reject(statusError(Code.AlreadyExists, "QUEUE_EXISTS")),
    getQueue: () => ({ queue: { settings: { maxAttempts: 25, retryBackoff } } }),
    updateQueue: (request: UpdateQueueRequest) => (updates.push(request), {}),
  };
  const client = await connect(context, await serve(context, { admin }));
  await client.ensureQueue("q", { retryBackoff: { initialMs: 5_000 }, delayMs: 0, deadLetterExpired: false });
  assert.equal(updates.length, 0);
  await client.ensureQueue("q", { retryBackoff: { initialMs: 0 }, maxAttempts: 0, processingTimeoutMs: 1e3 });
  const { updateMask, settings } = updates[0]!;
  assert.deepEqual(updateMask?.paths, ["retry_backoff", "max_attempts", "processing_timeout"]);
  assert.deepEqual([settings?.maxAttempts, settings?.retryBackoff?.initial?.seconds], [0, 0n]);
});
