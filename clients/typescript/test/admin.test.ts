// The calls on top of AdminService: what they change, and how they combine pages.

import { create } from "@bufbuild/protobuf";
import assert from "node:assert/strict";
import { test } from "node:test";

import { allPages, mergeGroups } from "../src/pages.js";
import { AdminService, FailureGroupSchema } from "../src/proto.js";
import { setUp, TIMEOUT } from "./server.js";

const { method } = AdminService;

test(
  "only the given settings are updated, and 0 attempts differs from the default",
  TIMEOUT,
  async (context) => {
    const { client, queue } = await setUp(context, {
      description: "kept",
      rateLimit: { messages: 5, periodMs: 60_000 },
    });
    await client.ensureQueue(queue, {
      retryBackoff: { initialMs: 0 },
      maxAttempts: 0,
      rateLimit: { messages: 5 },
    });
    const { settings } = (await client.admin.getQueue({ name: queue })).queue!;
    assert.deepEqual(
      [settings?.description, settings?.maxAttempts, settings?.retryBackoff?.initial?.seconds ?? 0n],
      ["kept", 0, 0n],
    );
    assert.equal(settings?.rateLimit?.period?.seconds, 1n);
  },
);

test("a rate for each key is set and removed", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context, {
    rateLimitPerKey: { messages: 5, periodMs: 60_000, burst: 2 },
  });
  const stored = async () => (await client.admin.getQueue({ name: queue })).queue?.settings?.rateLimitPerKey;
  const rate = await stored();
  assert.deepEqual([rate?.messages, rate?.period?.seconds, rate?.burst], [5, 60n, 2]);
  await client.ensureQueue(queue, { rateLimitPerKey: null });
  assert.equal(await stored(), undefined);
});

test("a kind's name with a colon can name a schedule", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  assert.equal((await client.ensureSchedule("mail:send", { cron: "@yearly", queue })).name, "mail:send");
  await client.deleteSchedule("mail:send");
});

test("ensuring a schedule resets the omitted settings, and keeps its pause", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.ensureSchedule("s", { cron: "0 3 * * *", queue, paused: true, timeZone: "Asia/Tokyo" });
  const { spec } = await client.ensureSchedule("s", { cron: "0 4 * * *", queue });
  assert.deepEqual([spec?.cron, spec?.timeZone, spec?.paused], ["0 4 * * *", "UTC", true]);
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
