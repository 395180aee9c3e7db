// Subscriptions: settling, reconnecting and closing.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import type { Delivery, Subscription } from "../src/index.js";
import { QueueService } from "../src/proto.js";
import { gate, page, profile, runProgram, server, setUp, TIMEOUT, until, untilCounts } from "./server.js";

const EMPTY = { ready: 0, leased: 0 };

async function next(subscription: Subscription): Promise<Delivery> {
  return (await subscription.next()).value;
}

test("a subscription keeps its leases across a lost connection", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.publishAll(queue, ["started", "waiting"]);
  const subscription = client.subscribe(queue);
  const started = await next(subscription);
  proxy.dropConnections();
  await until(() => proxy.requests(QueueService.method.subscribe).length === 2);
  const waiting = await next(subscription);
  assert.deepEqual([waiting.text(), waiting.attempt, started.signal.aborted], ["waiting", 1, false]);
  await Promise.all([started.ack(), waiting.ack()]);
});

test("a 404 ends a subscription only before its first response", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.intercept("Subscribe", page(404), 1);
  await assert.rejects(client.subscribe(queue).next(), { code: "UNAVAILABLE", message: /404/ });
  await client.publish(queue, "x");
  proxy.intercept("Subscribe", page(502), 2);
  const subscription = client.subscribe(queue);
  await (await next(subscription)).ack();
  proxy.intercept("Subscribe", page(404), 2);
  proxy.dropConnections();
  await client.publish(queue, "y");
  assert.equal((await next(subscription)).text(), "y");
});

test("a heartbeat without an answer moves the session to a new connection", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.publish(queue, "x");
  const job = await next(client.subscribe(queue));
  proxy.intercept("Heartbeat", () => {}, 1);
  await job.ack();
  assert.equal(proxy.connections, 2);
});

test("an ack does not wait for the heartbeat in flight", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.publishAll(queue, ["a", "b", "c"]);
  const subscription = client.subscribe(queue);
  const [a, b, c] = [await next(subscription), await next(subscription), await next(subscription)];
  const acks = () => proxy.requests(QueueService.method.heartbeat).flatMap((request) => request.acks);
  const held = gate();
  proxy.intercept("Heartbeat", (call) => held.opened.then(() => call.forward()), 1);
  const first = a.ack();
  await until(() => acks().length === 1);
  await b.ack();
  // The next regular heartbeat repeats an extra one that has failed.
  proxy.intercept("Heartbeat", page(502), 1);
  const third = c.ack();
  await until(() => acks().length >= 3);
  held.open();
  await Promise.all([first, third]);
  assert.deepEqual(acks(), [a.receipt, b.receipt, c.receipt, c.receipt]);
  await untilCounts(queue, EMPTY);
});

test("no message starts before a renewal is answered", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.publish(queue, "x");
  proxy.intercept("Heartbeat", page(502), 3);
  await next(client.subscribe(queue));
  assert.equal(proxy.requests(QueueService.method.heartbeat).length, 4);
});

test("an ack outlives its deadline, and only the first settlement counts", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.publish(queue, "x");
  const job = await next(client.withDeadline(200).subscribe(queue));
  proxy.intercept("Heartbeat", page(502));
  await assert.rejects(job.ack(), { code: "DEADLINE_EXCEEDED" });
  void job.nack({ delayMs: 0 });
  proxy.restore();
  await untilCounts(queue, EMPTY);
  assert(proxy.requests(QueueService.method.heartbeat).every(({ nacks }) => nacks.length === 0));
});

test("any number of nacks with any delay and reason can be sent", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  const delays = [NaN, -1, 0.5, Infinity];
  await client.publishAll(queue, new Array(1_200).fill("x"));
  const subscription = client.subscribe(queue, { maxInFlight: 1_200 });
  const jobs: Delivery[] = [];
  while (jobs.length < 1_200) jobs.push(await next(subscription));
  assert.throws(() => jobs[0]!.nack({ deadLetter: true, snooze: true }), { code: "INVALID_ARGUMENT" });
  assert.throws(() => jobs[0]!.nack({ deadLetter: true, delayMs: 1 }), { code: "INVALID_ARGUMENT" });
  const reason = (index: number) => `${index} \ud83d ${"é".repeat(2_000)}`;
  await Promise.all(
    jobs.map((job, index) => job.nack({ delayMs: delays[index % 4]!, reason: reason(index) })),
  );
});

test("without `autoExtend`, a lease expires and its signal aborts", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context, { leaseDurationMs: 1_000 });
  await client.publish(queue, "x");
  const { signal } = await next(client.subscribe(queue, { autoExtend: false }));
  if (!signal.aborted) await once(signal, "abort");
  assert.equal(signal.reason.code, "ABORTED");
});

test("every way to close sends pending acks and returns the rest unattempted", TIMEOUT, async (context) => {
  for (const way of ["break", "signal", "client"]) {
    const { client, queue } = await setUp(context, { leaseDurationMs: 600_000 });
    await client.publishAll(queue, ["acked", "started", "waiting"]);
    const stop = new AbortController();
    for await (const job of client.subscribe(queue, { signal: stop.signal })) {
      if (job.text() === "acked") void job.ack();
      else if (way === "break") break;
      else if (way === "signal") stop.abort();
      else await client.close();
    }
    await untilCounts(queue, { ready: 2, leased: 0 });
    const rest = await server.client.receive(queue, { maxMessages: 2 });
    assert.deepEqual(rest.map((job) => `${job.text()} ${job.attempt}`).sort(), ["started 1", "waiting 1"]);
  }
});

test("an uncaught exception in the loop counts as an attempt", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.publish(queue, "poison");
  const program = `for await (const job of client.subscribe("${queue}")) throw new Error("poison");`;
  await assert.rejects(runProgram(program, profile), /poison/);
  const [job] = await client.receive(queue, { waitMs: 60_000 });
  assert.equal(job?.attempt, 2);
});

test("closing loses no at-most-once message that was not yielded", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context, { delivery: "at-most-once" });
  await client.publishAll(queue, new Array(20).fill("x"));
  const subscription = client.subscribe(queue);
  assert.equal((await next(subscription)).receipt, "");
  await subscription.close();
  await untilCounts(queue, { ready: 19, leased: 0 });
});

test("a missing queue or an option that cannot be encoded ends a subscription", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await assert.rejects(client.subscribe("none").next(), { reason: "QUEUE_NOT_FOUND" });
  for (const options of [{ maxInFlight: 1.5 }, { maxInFlightBytes: 1.5 }, { leaseDurationMs: NaN }])
    await assert.rejects(client.subscribe(queue, options).next(), { code: "INVALID_ARGUMENT" });
});
