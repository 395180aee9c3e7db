// Tasks with `cron`: how the workers of successive deployments ensure, keep and prune their schedules.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type TaskOptions, Tasks } from "../src/index.js";
import { scheduleName } from "../src/tasks/cron.js";
import { createQueue, keptLog, profile, profileWithoutManage, server, TIMEOUT, until } from "./server.js";

const { client } = server;
const cron = "0 0 29 2 *";

function declare(queue: string, declared: Record<string, TaskOptions>, tasksProfile = profile): Tasks {
  const tasks = new Tasks({ queue, profile: tasksProfile });
  for (const [name, options] of Object.entries(declared)) tasks.task(name, () => {}, options);
  return tasks;
}

/** Takes a worker with these tasks through its start, and returns its log. */
async function deploy(...declaration: Parameters<typeof declare>): Promise<string[]> {
  await using tasks = declare(...declaration);
  const { logger, lines } = keptLog();
  await tasks.work({ logger, signal: AbortSignal.abort() });
  return lines;
}

async function sync(...declaration: Parameters<typeof declare>): Promise<void> {
  await using tasks = declare(...declaration);
  await tasks.syncSchedules();
}

test("a sync creates the queue and the schedule without a worker", TIMEOUT, async () => {
  await sync("synced", { report: { cron: "@every 90m" } });
  assert.equal((await client.getSchedule("synced.cron.report")).spec!.cron, "@every 90m");
});

test("the schedule of a queue's last task is deleted once that queue is named", TIMEOUT, async () => {
  await sync("left", { report: { cron } });
  await using tasks = declare("moved-to", { report: { cron } });
  await tasks.syncSchedules();
  assert.equal((await client.listSchedules("left")).length, 1);
  await tasks.syncSchedules("left");
  assert.deepEqual(await client.listSchedules("left"), []);
});

test("runs do not overlap, and leave an outcome", TIMEOUT, async () => {
  await deploy("new", { report: { cron } });
  await client.runSchedule("new.cron.report");
  assert((await client.runSchedule("new.cron.report")).duplicate);
  await using tasks = new Tasks({ queue: "new", profile });
  const report = tasks.task("report", (days = 7) => days, { cron });
  void tasks.work({ logSuccess: false });
  assert.equal(await report.job("cron:report").result(), 7);
});

test("a deployment changes the times, and keeps an operator's pause", TIMEOUT, async () => {
  const queue = await createQueue();
  await deploy(queue, { report: { cron, timeZone: "Europe/Berlin" } });
  await client.ensureSchedule(`${queue}.cron.report`, { queue, cron, paused: true, missedAfterMs: 60_000 });
  await deploy(queue, { report: { cron: "0 4 * * *" } });
  const { spec } = await client.getSchedule(`${queue}.cron.report`);
  assert.deepEqual([spec!.cron, spec!.timeZone, spec!.paused], ["0 4 * * *", "UTC", true]);
  assert.equal(spec!.missedAfter!.seconds, 60n, "a task cannot declare this setting");
});

test("an undeclared schedule is only named, until a sync", TIMEOUT, async () => {
  const queue = await createQueue();
  const names = async () => (await client.listSchedules(queue)).map(({ name }) => name);
  await client.ensureSchedule("by-hand", { queue, cron, message: { body: "", kind: "removed" } });
  await deploy(queue, { kept: { cron }, manual: { cron }, removed: { cron }, unused: { cron } });
  for (const task of ["manual", "removed"]) await client.runSchedule(`${queue}.cron.${task}`);

  const next = { kept: { cron }, manual: {} };
  await using tasks = declare(queue, next);
  const { logger, lines } = keptLog();
  await tasks.work({ logger, signal: AbortSignal.abort() });
  await until(() => lines.length === 3);
  assert.match(lines.join(), /^warn .*cron\.manual.*cron\.removed.*cron\.unused/);
  assert.equal((await names()).length, 5);
  await sync(queue, next);
  assert.deepEqual(await names(), ["by-hand", `${queue}.cron.kept`]);
  assert.equal((await client.getMessage(queue, "cron:manual")).state, "ready");
  assert.equal((await client.getMessage(queue, "cron:removed")).state, "cancelled");
});

test("a schedule that cannot work fails the declaration or the start", TIMEOUT, async () => {
  assert.throws(() => new Tasks({ defaults: { cron } as never }), /cannot be in `defaults`/);
  assert.throws(
    () => new Tasks({ queue: "shop" }).task("a", (id: number) => id, { cron }),
    /passes no arguments/,
  );
  const [queue, limited] = [await createQueue(), await profileWithoutManage()];
  await assert.rejects(deploy(queue, { report: { cron: "often" } }), /task report: .*correct its `cron`/);
  await assert.rejects(deploy(queue, { report: { cron } }, limited), /task report: .*grant `manage`/);
  assert.deepEqual(await deploy(queue, { report: {} }, limited), []);
  await assert.rejects(sync(queue, { report: {} }, limited), /permission manage/);
});

test("any task's name gives a valid name of a schedule", () => {
  const named = (name: string) => scheduleName({ queue: "shop/q", name });
  assert.equal(named("x".repeat(121)), `shop/q.cron.${"x".repeat(121)}`);
  assert.equal(named("x".repeat(122)), `shop/q.cron.${"x".repeat(108)}-9b98fad0cbd5`);
  assert.equal(named("a/🍖"), "shop/q.cron.a---c4b1dbf07ee8");
});
