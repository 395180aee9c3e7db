// Compile with `tsc`, and run with `node --test`. Only the last test starts a server.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Delivery, json, Snooze } from "bbq-client";
import { runHandler, TestDelivery, TestServer } from "bbq-client/testing";

async function ship(job: Delivery) {
  const order = job.json<{ id: number; paid: boolean }>();
  if (!order.paid) throw new Snooze(60_000);
  await job.ackAndPublish("shipped", `order ${order.id}`);
}

test("a paid order is shipped", async () => {
  const outcome = await runHandler(ship, new TestDelivery(json({ id: 7, paid: true })));
  assert.deepEqual(outcome, { kind: "acked", published: [{ to: "shipped", message: { body: "order 7" } }] });
});

test("an unpaid order waits", async () => {
  const outcome = await runHandler(ship, new TestDelivery(json({ id: 7, paid: false })));
  assert.deepEqual(outcome, { kind: "snoozed", delayMs: 60_000 });
});

test("a malformed order is not retried", async () => {
  assert.equal((await runHandler(ship, new TestDelivery("not JSON"))).kind, "dead-lettered");
});

test("an order passes through a worker", async (context) => {
  const server = await TestServer.start();
  context.after(() => server.stop());
  const client = server.client;
  await client.ensureQueue("orders");
  await client.ensureQueue("shipped");
  void client.work("orders", ship);
  await client.publish("orders", json({ id: 7, paid: true }));
  const [shipped] = await client.receive("shipped", { waitMs: 20_000 });
  assert.equal(shipped?.text(), "order 7");
});
