// The calls on top of AdminService: what they change, and how they combine pages.

import { create } from "@bufbuild/protobuf";
import assert from "node:assert/strict";
import { test } from "node:test";

import { allPages, mergeGroups } from "../src/pages.js";
import { AdminService, FailureGroupSchema } from "../src/proto.js";
import { setUp, TIMEOUT } from "./server.js";

const { method } = AdminService;

test(
  "only settings that differ are updated, and 0 attempts differs from the default",
  TIMEOUT,
  async (context) => {
    const { proxy, client, queue } = await setUp(context, { retryBackoff: { initialMs: 5_000 } });
    await client.ensureQueue(queue, {
      retryBackoff: { initialMs: 5_000 },
      delayMs: 0,
      deadLetterExpired: false,
    });
    assert.deepEqual(proxy.requests(method.updateQueue), []);
    await client.ensureQueue(queue, {
      retryBackoff: { initialMs: 0 },
      maxAttempts: 0,
      processingTimeoutMs: 1e3,
    });
    const { updateMask, settings } = proxy.requests(method.updateQueue)[0]!;
    assert.deepEqual(updateMask?.paths, ["retry_backoff", "max_attempts", "processing_timeout"]);
    assert.deepEqual([settings?.maxAttempts, settings?.retryBackoff?.initial?.seconds], [0, 0n]);
  },
);

test("a rate limit without a period differs from one per minute", TIMEOUT, async (context) => {
  const rateLimit = { messages: 5, periodMs: 60_000 };
  const { proxy, client, queue } = await setUp(context, { rateLimit });
  await client.ensureQueue(queue, { rateLimit, circuitBreaker: null });
  await client.ensureQueue(queue, { rateLimit: { messages: 5 } });
  const paths = proxy.requests(method.updateQueue).flatMap(({ updateMask }) => updateMask!.paths);
  assert.deepEqual(paths, ["rate_limit"]);
});

test("an existing schedule keeps the settings that are not given", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.ensureSchedule("s", { cron: "0 3 * * *", queue, paused: true });
  const { spec } = await client.ensureSchedule("s", { cron: "0 4 * * *", queue });
  assert.deepEqual([spec?.cron, spec?.paused], ["0 4 * * *", true]);
});

test("failures are merged across pages", async () => {
  const group = (id: string, retrying: bigint, dead: bigint) =>
    create(FailureGroupSchema, { id, retrying, dead });
  const pages = await allPages(async (token) =>
    token === ""
      ? { groups: [group("a", 0n, 3n), group("b", 0n, 2n)], nextPageToken: "next" }
      : { groups: [group("b", 2n, 0n)], nextPageToken: "" },
  );
  const groups = mergeGroups(pages.flatMap((page) => page.groups));
  assert.deepEqual(
    groups.map((one) => `${one.id} ${one.retrying} ${one.dead}`),
    ["b 2 2", "a 0 3"],
  );
});

test("every call about failures applies its filter", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.publishAll(queue, ["first", "second", "third"]);
  for (const job of await client.receive(queue, { maxMessages: 3 }))
    await job.nack({ reason: `${job.text()} error`, delayMs: 600_000 });
  assert.equal((await client.listFailures(queue, { search: "first" })).length, 1);
  assert.equal(await client.retryFailures(queue, { search: "second" }), 1);
  assert.equal(await client.deleteFailures(queue, { search: "third" }), 1);
});
