// Namespaces: the header that a proxy routes by, and the isolation of one namespace from another.

import assert from "node:assert/strict";
import { test } from "node:test";

import { QueueService } from "../src/proto.js";
import { page, setUp, TIMEOUT, until } from "./server.js";

test("every call that names a namespace repeats it in a header", TIMEOUT, async (context) => {
  const { proxy, client: administrator } = await setUp(context);
  // The server would close the proxy's connection if none of its calls had a valid token.
  await administrator.listTopics();
  // The server refuses every call of this client, so none has an effect.
  const client = await proxy.connect({ token: "wrong" });
  const header = () => proxy.calls.pop()!.headers["bbq-namespace"];
  const { admin } = client;
  const first = (stream: AsyncIterable<unknown>) => stream[Symbol.asyncIterator]().next();
  const calls: ((name: string) => Promise<unknown>)[] = [
    (name) => client.publish(name, "x"),
    (name) => client.publishAllToTopic(name, "other/key", ["x"]),
    (name) => client.subscribe(name).next(),
    (name) => client.receive(name),
    (name) => client.ack(name, ["r"]),
    (name) => client.nack(name, ["r"]),
    (name) => client.extend(name, ["r"]),
    (queue) =>
      client.transact({
        acks: [{ queue, receipts: ["r"] }],
        publishes: [{ to: "other/q", messages: ["x"] }],
      }),
    (to) => client.transact({ publishes: [{ to, messages: ["x"] }] }),
    (name) => client.getMessage(name, "other/id"),
    (name) => client.cancelMessage(name, "other/id"),
    (name) => client.listOutcomes(name),
    (name) => client.runSchedule(name),
    (name) => client.ensureQueue(name),
    (name) => client.createTopic(name),
    (name) => client.createBinding(name, "other/q"),
    (name) => client.ensureSchedule(name, { cron: "@daily", queue: "other/q" }),
    (queue) => client.listSchedules(queue),
    (queue) => client.retryFailures(queue),
    (queue) => client.listConsumers(queue),
    (prefix) => admin.listQueues({ prefix }),
    (queue) => admin.peekMessages({ queue }),
    (queue) => admin.redriveMessages({ queue }),
    (prefix) => first(admin.watchStats({ prefix })),
  ];
  const namespaces = { "A-1_.b/q": "A-1_.b", "a/": "a", a: undefined, "/q": undefined, "ü\n/q": undefined };
  for (const call of calls) {
    for (const [name, namespace] of Object.entries(namespaces)) {
      await assert.rejects(call(name), { code: "UNAUTHENTICATED" });
      assert.equal(header(), namespace, `${call} with ${name}`);
    }
  }
  await assert.rejects(admin.createToken({ name: "a/token" }));
  assert.equal(header(), undefined);
});

test("an unavailable namespace shares neither its producer nor its fate", TIMEOUT, async (context) => {
  const { proxy, client } = await setUp(context);
  for (const queue of ["lost/q", "well/q", "well/other"]) await client.ensureQueue(queue);
  proxy.onCall = (call) => (call.headers["bbq-namespace"] === "lost" ? page(503)(call) : call.forward());
  const stuck = client.withDeadline(600_000).publish("lost/q", "x");
  await until(() => proxy.requests(QueueService.method.publish).length > 0);
  await client.publish("well/q", "x");
  await client.publish("well/other", "x");
  proxy.restore();
  await stuck;
  const requests = proxy.requests(QueueService.method.publish);
  const well = requests.filter(({ producerId }) => producerId !== requests[0]!.producerId);
  assert.deepEqual(
    well.map((request) => request.firstUnconfirmedSequence),
    [1n, 2n],
  );
  assert.equal(proxy.connections, 1);
});
