// The calls on top of AdminService: what they send, and how they combine pages.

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

test("a rate limit without a period differs from one per minute", async (context) => {
  const rateLimit = { messages: 5, period: duration(6e4), burst: 1 };
  const paths: string[] = [];
  const admin = {
    createQueue: () => Promise.reject(statusError(Code.AlreadyExists, "QUEUE_EXISTS")),
    getQueue: () => ({ queue: { settings: { rateLimit } } }),
    updateQueue: ({ updateMask }: UpdateQueueRequest) => (paths.push(...updateMask!.paths), {}),
  };
  const client = await connect(context, await serve(context, { admin }));
  await client.ensureQueue("q", { rateLimit: { messages: 5, periodMs: 6e4 }, circuitBreaker: null });
  await client.ensureQueue("q", { rateLimit: { messages: 5 } });
  assert.deepEqual(paths, ["rate_limit"]);
});

test("an existing schedule gets only the given settings", async (context) => {
  const paths: string[] = [];
  const url = await serve(context, {
    admin: {
      createSchedule: () => Promise.reject(statusError(Code.AlreadyExists, "SCHEDULE_EXISTS")),
      updateSchedule: ({ updateMask }) => (paths.push(...updateMask!.paths), {}),
    },
  });
  await (await connect(context, url)).ensureSchedule("s", { cron: "@daily", queue: "q", missedAfterMs: 1e3 });
  assert.deepEqual(paths, ["cron", "queue", "missed_after"]);
});

test("failures are merged across pages, and only listing them is retried", async (context) => {
  const listFailures = ({ pageToken }: { pageToken: string }) =>
    pageToken === ""
      ? { groups: [{ id: "a", dead: 3n }, { id: "b", dead: 2n }], nextPageToken: "next" }
      : { groups: [{ id: "b", retrying: 2n }] };
  const client = await connect(context, await serve(context, { admin: { listFailures } }, 2));
  await assert.rejects(client.retryFailures("q"), { code: "UNAVAILABLE" });
  const groups = (await client.listFailures("q")).map((one) => `${one.id} ${one.retrying} ${one.dead}`);
  assert.deepEqual(groups, ["b 2 2", "a 0 3"]);
});

test("every call about failures sends its filter", async (context) => {
  const sent: string[] = [];
  type Request = { filter?: { groupId: string; search: string } | undefined };
  const record = ({ filter }: Request) => (sent.push(`${filter?.groupId} ${filter?.search}`), {});
  const admin = { listFailures: record, retryFailures: record, deleteFailures: record };
  const client = await connect(context, await serve(context, { admin }));
  for (const call of ["listFailures", "retryFailures", "deleteFailures"] as const) {
    await client[call]("q", { groupId: "g", search: "s" });
  }
  assert.deepEqual(sent, ["g s", "g s", "g s"]);
});
