// Publishing: how single messages share calls, and the ordered publisher.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { type BbqError, Client, type Published } from "../src/index.js";
import { QueueService } from "../src/proto.js";
import {
  type Call,
  createQueue,
  keptLog,
  peek,
  type Proxy,
  setUp,
  slowLink,
  TIMEOUT,
  until,
} from "./server.js";

const REFUSED = { body: "c", deduplicationId: "c" };
const EARLIER = "EARLIER_MESSAGE_REFUSED";
const numbers = (count: number) => Array.from({ length: count }, (_, index) => String(index));

/** The bodies in each Publish call so far. */
function calls(proxy: Proxy): string[][] {
  const requests = proxy.requests(QueueService.method.publish);
  return requests.map(({ messages }) => messages.map(({ body }) => Buffer.from(body).toString()));
}

/** Holds back the next `count` Publish calls. The result forwards them. */
function hold(proxy: Proxy, count = 1): () => void {
  const held: Call[] = [];
  proxy.intercept("Publish", (call) => held.push(call), count);
  return () => held.forEach((call) => void call.forward());
}

/** Each message's sequence number, or the reason or code of its error. */
async function outcomes(confirmations: Promise<Published>[]): Promise<string[]> {
  const settled = await Promise.allSettled(confirmations);
  return settled.map((one) =>
    one.status === "fulfilled" ? String(one.value.sequence) : (one.reason.reason ?? one.reason.code),
  );
}

test("concurrent publishes share a call, and each has its own outcome", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context, { maxMessages: 2 });
  const messages = ["a", { body: "b", deduplicationId: "b" }, { body: "c", priority: 1.5 }, "d", "e"];
  const results = await outcomes(messages.map((message) => client.publish(queue, message)));
  assert.deepEqual(results, ["1", "DEDUPLICATION_DISABLED", "INVALID_ARGUMENT", "2", "QUEUE_FULL"]);
  assert.deepEqual(calls(proxy), [["a", "b", "d", "e"]]);
});

test("a shared call has at most 1,000 messages and 256 KiB", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await Promise.all(numbers(1_001).map((body) => client.publish(queue, body)));
  await Promise.all([100, 100, 100, 300].map((kib) => client.publish(queue, new Uint8Array(kib * 1024))));
  const sizes = calls(proxy).map((call) => call.length);
  assert.deepEqual(
    sizes.sort((a, b) => a - b),
    [1, 1, 1, 2, 1_000],
  );
});

test(
  "a publish on a link of 100 ms takes one round trip, beside other publishes",
  TIMEOUT,
  async (context) => {
    const [client, queue] = [await Client.connect(await slowLink(context, 100)), await createQueue()];
    context.after(() => client.close());
    const latency = async () => {
      const start = performance.now();
      await client.publish(queue, "x");
      return performance.now() - start;
    };
    // A second publish that waited for the answer to the first would take at least 1.7 times as long.
    await until(async () => {
      const [first, second] = await Promise.all([latency(), sleep(30).then(latency)]);
      context.diagnostic(`alone ${first.toFixed()} ms, beside it ${second.toFixed()} ms`);
      return second < 150;
    });
  },
);

test(
  "a call without an answer holds up only the messages with its ordering keys",
  TIMEOUT,
  async (context) => {
    const { proxy, client, queue } = await setUp(context, { ordering: "by-key" });
    const release = hold(proxy);
    const publish = (body: string) => client.publish(queue, { body, orderingKey: body[0]! });
    const first = publish("a1");
    await until(() => calls(proxy).length === 1);
    const second = publish("a2");
    await publish("b1");
    release();
    await Promise.all([first, second]);
    assert.deepEqual(calls(proxy), [["a1"], ["b1"], ["a2"]]);
  },
);

test(
  "each message keeps its own deadline, and one that expires unsent is never sent",
  TIMEOUT,
  async (context) => {
    const { proxy, client, queue } = await setUp(context, { ordering: "by-key" });
    const release = hold(proxy);
    const publish = (body: string, ms: number) =>
      client.withDeadline(ms).publish(queue, { body, orderingKey: "k" });
    const patient = publish("patient", 600_000);
    await assert.rejects(publish("shared", 300), { code: "DEADLINE_EXCEEDED", unprocessed: false });
    await assert.rejects(publish("unsent", 50), { code: "DEADLINE_EXCEEDED", unprocessed: true });
    release();
    await patient;
    await publish("last", 600_000);
    assert.deepEqual(calls(proxy), [["patient", "shared"], ["last"]]);
  },
);

test("a publisher has one call in flight, and stores nothing after a refusal", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const release = hold(proxy);
  const publisher = client.publisher(queue, { callMessagesMax: 2 });
  const results = outcomes(["a", "b", REFUSED, "d", "e"].map((one) => publisher.publish(one)));
  await client.publish(await createQueue(), "other");
  release();
  await assert.rejects(publisher.flush(), {
    reason: "DEDUPLICATION_DISABLED",
    unprocessed: false,
    publishCounts: { stored: 2, notStored: 3, unknown: 0 },
    message:
      /(?<!was stored); the publisher has stopped: 2 stored, 3 not stored, 0 unknown; resume after the stored messages, unless several calls were in flight$/,
  });
  assert.deepEqual(await results, ["1", "2", "DEDUPLICATION_DISABLED", EARLIER, EARLIER]);
  assert.deepEqual(calls(proxy), [["a", "b"], ["other"], ["c", "d"]]);
  await publisher.close();
  await assert.rejects(publisher.send("late"), /the publisher was closed/);
});

test("`publish` never takes a publisher's error, and the stop is logged once", TIMEOUT, async (context) => {
  const { proxy, queue } = await setUp(context);
  const { logger, lines } = keptLog();
  const publisher = (await proxy.connect({}, { logger })).publisher(queue);
  await assert.rejects(publisher.publish(REFUSED), { reason: "DEDUPLICATION_DISABLED" });
  void publisher.publish("not awaited");
  await assert.rejects(publisher.publish("awaited"), {
    code: "FAILED_PRECONDITION",
    reason: EARLIER,
    unprocessed: true,
  });
  assert.match(lines.join("\n"), /^warn the publisher for \S+ stops, because a message has failed: .*$/);

  const publishCounts = { stored: 0, notStored: 4, unknown: 0 };
  await assert.rejects(publisher.send("reports"), { publishCounts, unprocessed: true });
  await publisher.send("resumed");
  await publisher.close();
  assert.deepEqual(await peek(queue), ["resumed"]);
});

test("an invalid message stops a publisher after the messages before it", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  const publisher = client.publisher(queue);
  for (const message of ["a", { body: "b", priority: 1.5 }, "c"]) void publisher.publish(message);
  const publishCounts = { stored: 1, notStored: 2, unknown: 0 };
  await assert.rejects(publisher.flush(), { code: "INVALID_ARGUMENT", publishCounts });
  assert.deepEqual(await peek(queue), ["a"]);

  for (const message of [REFUSED, { body: "b", priority: 1.5 }]) void publisher.publish(message);
  await assert.rejects(publisher.flush(), { reason: "DEDUPLICATION_DISABLED" });
});

test("concurrent sends to a stopped publisher all fail, and one has the counts", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  const publisher = client.publisher(queue);
  await assert.rejects(publisher.publish(REFUSED));
  const sends = ["a", "b"].map((body) => publisher.send(body).catch((error: BbqError) => error));
  const seen = (await Promise.all(sends)).map((error) => error?.publishCounts?.notStored ?? error?.reason);
  assert.deepEqual([seen, await peek(queue)], [[3, EARLIER], []]);
});

test("a publisher counts the messages of a call without an answer as unknown", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.onCall = () => {};
  const publisher = client.withDeadline(200).publisher(queue, { callMessagesMax: 2 });
  for (const body of ["a", "b", "c"]) void publisher.publish(body);
  const publishCounts = { stored: 0, notStored: 1, unknown: 2 };
  await assert.rejects(publisher.close(), { code: "DEADLINE_EXCEEDED", publishCounts, unprocessed: false });
});

test("`send` waits while too many messages are unconfirmed", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const release = hold(proxy);
  const publisher = client.publisher(queue, { unconfirmedMax: 2 });
  await publisher.send("a");
  let hasReturned = false;
  const sent = publisher.send("b").then(() => (hasReturned = true));
  await until(() => calls(proxy).length === 1);
  assert(!hasReturned);
  release();
  await sent;
});

test("closing the client waits for what has started, and refuses the rest", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  const publisher = client.publisher(queue);
  void publisher.publish("a");
  void client.publish(queue, "b");
  void client.publishAll(queue, ["c"]);
  void client.transact({ publishes: [{ to: queue, messages: ["d"] }] });
  void client.publisher("none").publish("fails");
  await assert.rejects(client.close(), {
    reason: "QUEUE_NOT_FOUND",
    publishCounts: { stored: 0, notStored: 1, unknown: 0 },
  });
  assert.deepEqual((await peek(queue)).sort(), ["a", "b", "c", "d"]);
  await assert.rejects(publisher.send("late"), /the client was closed/);
  await assert.rejects(client.publish(queue, "late"), { code: "CANCELLED", unprocessed: true });
});

test("messages to a topic with many queues do not fail for sharing a call", TIMEOUT, async (context) => {
  const { proxy, client } = await setUp(context);
  await client.createTopic("wide");
  for (const _ of numbers(21)) await client.createBinding("wide", await createQueue());
  const results = await Promise.all(numbers(1_000).map((body) => client.publishToTopic("wide", "", body)));
  const positions = results.map(({ routed }) => String(routed[0]!.sequence - 1n));
  assert.deepEqual(positions, numbers(1_000));
  assert.equal(calls(proxy).length, 2);
});
