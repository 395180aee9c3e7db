// Arguments that the client does not understand are rejected before anything is sent.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { runInNewContext } from "node:vm";

import { Client } from "../src/client.js";
import type { Message, Target } from "../src/message.js";
import { QueueService } from "../src/proto.js";
import { peek, server, setUp } from "./server.js";

/** A client and a delivery. `sent` has the calls that reach the server after that. */
async function withDelivery(context: TestContext) {
  const { proxy, client, queue } = await setUp(context);
  await client.publish(queue, "x");
  const [job] = await client.receive(queue);
  proxy.calls.length = 0;
  // Untyped, as in JavaScript.
  return { proxy, client: client as any, job: job as any, sent: proxy.calls, url: proxy.url };
}

const rejects = (call: () => unknown, message: RegExp) =>
  assert.rejects(async () => call(), { code: "INVALID_ARGUMENT", unprocessed: true, message });

const detached = new Uint8Array(1);
structuredClone(detached, { transfer: [detached.buffer] });

const INVALID_MESSAGES: [unknown, RegExp][] = [
  [{ orderId: 7 }, /no `body`.*orderId.*JSON\.stringify/],
  [{}, /no `body`/],
  [detached, /`body`.*detached/],
  [{ body: detached }, /`body`.*detached/],
  ["a\ud83d", /`body`.*lone surrogate/],
  [{ body: "x", attributes: { a: "\ud83d" } }, /`attributes`.*lone surrogate/],
  [{ body: "x", attributes: { "\ud83d": "a" } }, /`attributes`.*lone surrogate/],
  [{ body: "x", orderingKey: "\ud83d" }, /`orderingKey`.*lone surrogate/],
  [{ body: "x", deduplicationId: "\ud83d" }, /`deduplicationId`.*lone surrogate/],
  [{ body: undefined, priority: 1 }, /no `body`/],
  [{ body: "x", delay: 5 }, /unknown key `delay`.*delayMs/],
  [{ body: { orderId: 7 } }, /`body`.*got an object.*JSON\.stringify/],
  [{ body: null }, /`body`.*got null/],
  [{ body: 7 }, /`body`.*got the number 7/],
  [{ body: new ArrayBuffer(2) }, /`body`.*ArrayBuffer.*new Uint8Array/],
  [7, /got the number 7.*JSON\.stringify/],
  [null, /got null/],
  [undefined, /got undefined/],
  [["a"], /got an array.*publishAll/],
  [Promise.resolve("x"), /Promise.*await/],
  [new Date(), /Date/],
  [new Map([["body", "x"]]), /Map/],
  [new Blob(["x"]), /Blob.*arrayBuffer\(\)/],
  [new Response("x"), /Response/],
  [new ArrayBuffer(2), /ArrayBuffer.*new Uint8Array/],
  [new Uint16Array(2), /Uint16Array.*new Uint8Array/],
  [new DataView(new ArrayBuffer(2)), /DataView.*new Uint8Array/],
  [{ body: "x", attributes: { n: 1 } }, /`attributes`.*string values/],
  [{ body: "x", attributes: new Map([["a", "b"]]) }, /`attributes`.*Map/],
  [{ body: "x", attributes: ["a"] }, /`attributes`.*an array/],
  [{ body: "x", delayMs: "5" }, /`delayMs`.*must be a number, got a string/],
  [{ body: "x", priority: "5" }, /`priority`.*must be a number, got a string/],
  [{ body: "x", orderingKey: 7 }, /`orderingKey`.*must be a string/],
  [{ body: "x", deduplicationId: {} }, /`deduplicationId`.*must be a string/],
];

test("an invalid message is rejected by every way to publish", async (context) => {
  const { client, job, sent } = await withDelivery(context);
  // Each case needs a publisher that has not stopped.
  const publisher = () => {
    const created = client.publisher("q");
    context.after(() => created.close().catch(() => {}));
    return created;
  };
  context.mock.method(console, "warn", () => {});
  const ways = [
    (message: unknown) => client.publish("q", message),
    (message: unknown) => client.publish({ topic: "t" }, message),
    (message: unknown) => client.publishAll("q", ["valid", message]),
    (message: unknown) => publisher().publish(message),
    (message: unknown) => publisher().send(message),
    (message: unknown) => client.transact({ publishes: [{ to: "q", messages: [message] }] }),
    (message: unknown) => job.ackAndPublish("q", [message]),
  ];
  for (const publish of ways) {
    for (const [message, error] of INVALID_MESSAGES) await rejects(() => publish(message), error);
  }
  // A caller that does not await must notice too, or a worker would ack the job without its result.
  assert.throws(() => void job.ackAndPublish("q", { orderId: 7 }), /no `body`/);
  assert.deepEqual([sent, job.settled], [[], false]);
});

test("invalid targets, batches and options are rejected", async (context) => {
  const { client, job, sent, url } = await withDelivery(context);
  // Each case needs a publisher that has not stopped.
  const publisher = () => {
    const created = client.publisher("q");
    context.after(() => created.close().catch(() => {}));
    return created;
  };
  context.mock.method(console, "warn", () => {});
  const cases: [() => unknown, RegExp][] = [
    [() => client.publish({ queue: "q" }, "x"), /unknown key `queue`/],
    [() => client.publish({ topic: "t", routingkey: "k" }, "x"), /unknown key `routingkey`/],
    [() => client.publish(undefined, "x"), /target.*got undefined/],
    [() => client.publishAll({}, ["x"]), /`topic`.*missing/],
    [() => client.publishAll("q", "text"), /array of messages, got a string/],
    [() => client.publishAll("q", new Array(1)), /got undefined/],
    [() => client.publish("q", "x", { delayMs: 5 }), /too many arguments.*\{ body, /],
    [() => client.publishAll("q", ["x"], { delayMs: 5 }), /too many arguments/],
    [() => publisher().publish("x", { delayMs: 5 }), /too many arguments/],
    [() => publisher().send("x", { delayMs: 5 }), /too many arguments/],
    [() => job.ackAndPublish("q", "x", "y"), /too many arguments/],
    [() => client.publisher("q", { batchSize: 5 }), /unknown key `batchSize`/],
    [() => client.transact({ publish: [] }), /unknown key `publish`/],
    [() => client.transact({ publishes: [{ to: "q", message: "x" }] }), /unknown key `message`/],
    [() => client.transact({ acks: [{ queue: "q", receipt: "r1" }] }), /unknown key `receipt`/],
    [() => client.ack("q", "r1"), /array of receipts/],
    [() => client.nack("q", ["r1"], { delay: 5 }), /unknown key `delay`/],
    [() => job.nack(5_000), /must be an object, got the number 5000/],
    [() => client.receive("q", { wait: 5 }), /unknown key `wait`/],
    [() => client.subscribe("q", { prefetch: 5 }), /unknown key `prefetch`/],
    [() => client.work("q", () => {}, { concurency: 5 }), /unknown key `concurency`/],
    [() => client.work({}), /a handler for each queue/],
    [() => client.createBinding("t", "q", "orders.*"), /must be an object, got a string/],
    [() => client.deleteBinding("t", "q", { routingKey: "k" }), /unknown key `routingKey`/],
    [() => Client.connect(url, { timeout: 5 } as never), /unknown key `timeout`/],
  ];
  for (const [call, error] of cases) await rejects(call, error);
  assert.deepEqual(sent, []);
});

test("empty bodies, buffers, class instances and values of another realm are published", async (context) => {
  const { client, queue } = await setUp(context, { ordering: "fifo" });
  class Order {
    body = "d";
  }
  const foreign = runInNewContext("[new Uint8Array([98]), { body: 'c', attributes: { k: 'v' } }]");
  await client.publishAll(queue, [
    "",
    Buffer.from("a"),
    ...foreign,
    new Order(),
    { body: "", delayMs: undefined } as never,
  ]);
  await client.publisher(queue, { callsInFlight: undefined } as never).publish("e");
  assert.deepEqual(await peek(queue), ["", "a", "b", "c", "d", "", "e"]);
});

test("every way to publish copies its arguments before it returns", async (context) => {
  const { proxy, client, job } = await withDelivery(context);
  await server.client.createTopic("t");
  await server.client.updateTopic("t", { discardUnroutable: true });
  const calls: ((to: Target, message: Message) => Promise<unknown>)[] = [
    (to, message) => client.publish(to, message),
    (to, message) => client.publishAll(to, [message]),
    (to, message) => client.publisher(to).publish(message),
    (to, message) => {
      const publisher = client.publisher(to);
      return publisher.send(message).then(() => publisher.close());
    },
    (to, message) => client.transact({ publishes: [{ to, messages: [message] }] }),
    (to, message) => job!.ackAndPublish(to, message),
  ];
  for (const call of calls) {
    const to = { topic: "t", routingKey: "old" };
    const message = { body: Buffer.from("old"), attributes: { key: "old" } };
    const confirmed = call(to, message);
    message.body.write("new");
    message.attributes.key = to.routingKey = "new";
    await confirmed;
  }
  const { publish, transact } = QueueService.method;
  const sent = [...proxy.requests(publish), ...proxy.requests(transact).flatMap((one) => one.publishes)].map(
    ({ routingKey, messages: [first] }) =>
      `${routingKey} ${Buffer.from(first!.body)} ${first!.attributes["key"]}`,
  );
  assert.deepEqual(sent, new Array(calls.length).fill("old old old"));
});
