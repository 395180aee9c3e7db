// Publishing: batching, isolation of invalid messages, and closing.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Code } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import { encodedBytes, wireMessage } from "../src/message.js";
import { bodies, gate, outcomes, published, statusError, serve } from "./server.js";

for (const [code, reason] of [
  [Code.InvalidArgument, "DELAY_NOT_SUPPORTED"],
  [Code.FailedPrecondition, "PRIORITY_NOT_SUPPORTED"],
  [Code.FailedPrecondition, "ORDERING_KEY_NOT_SUPPORTED"],
  [Code.FailedPrecondition, "FAIRNESS_KEY_NOT_SUPPORTED"],
  [Code.FailedPrecondition, "DEDUPLICATION_DISABLED"],
  [Code.ResourceExhausted, "LIMIT_EXCEEDED"],
  [Code.ResourceExhausted, "REQUEST_TOO_LARGE"],
  [Code.ResourceExhausted, "TOO_MANY_DELAYED_MESSAGES"],
] as const) {
  test(`a message rejected with ${reason} fails alone, and the others keep their order`, async (context) => {
    const stored: string[] = [];
    const url = await serve(context, {
      publish: (request) => {
        if (bodies(request).includes("bad")) throw statusError(code, reason);
        stored.push(...bodies(request));
        return published(request, stored.length - request.messages.length + 1);
      },
    });
    const client = await Client.connect(url);
    const publisher = client.publisher("q");
    const confirmations = ["a", "b", "bad", "d", "e"].map((body) => publisher.publish(body));
    assert.deepEqual(await outcomes(confirmations), ["1", "2", reason, "3", "4"]);
    assert.deepEqual(stored, ["a", "b", "d", "e"]);
    await assert.rejects(publisher.flush(), { reason });
    await client.close();
  });
}

test("an error about the whole batch is not bisected", async (context) => {
  let calls = 0;
  const url = await serve(context, {
    publish: () => {
      calls += 1;
      throw statusError(Code.ResourceExhausted, "QUEUE_FULL");
    },
  });
  const client = await Client.connect(url);
  const publisher = client.publisher("q");
  assert.deepEqual(await outcomes(["a", "b"].map((body) => publisher.publish(body))), [
    "QUEUE_FULL",
    "QUEUE_FULL",
  ]);
  assert.equal(calls, 1);
  await client.close();
});

test("an unencodable message fails alone and is never sent", async (context) => {
  const calls: string[][] = [];
  const url = await serve(context, {
    publish: (request) => {
      calls.push(bodies(request));
      return published(request);
    },
  });
  const client = await Client.connect(url);
  const publisher = client.publisher("q");
  const confirmations = [
    publisher.publish("a"),
    publisher.publish({ body: "b", priority: 1.5 }),
    publisher.publish({ body: "c", delayMs: NaN }),
    publisher.publish("d"),
  ];
  assert.deepEqual(await outcomes(confirmations), ["1", "INVALID_ARGUMENT", "INVALID_ARGUMENT", "2"]);
  assert.deepEqual(calls, [["a", "d"]]);
  const invalid = { code: "INVALID_ARGUMENT", unprocessed: true };
  await assert.rejects(client.publish("q", { body: "e", priority: -1 }), invalid);
  await assert.rejects(client.receive("q", { maxMessages: 0.5 }), invalid);
  await assert.rejects(client.admin.listQueues({ pageSize: -1 }), invalid);
  await client.close();
});

test("the byte limit counts the encoded message", async (context) => {
  const message = { body: "body", attributes: { ключ: "значение", emoji: "🔥🍖" }, orderingKey: "漢字" };
  const bytes = encodedBytes(wireMessage(message));
  assert(bytes >= 4 + 8 + 16 + 5 + 8 + 6, `${bytes} is less than its texts take in UTF-8`);
  assert(encodedBytes(wireMessage({ body: "", fairnessKey: "k".repeat(200) })) > 200);
  const counts: number[] = [];
  const url = await serve(context, {
    publish: (request) => {
      counts.push(request.messages.length);
      return published(request);
    },
  });
  const client = await Client.connect(url);
  const publisher = client.publisher("q", { callBytesMax: 3 * bytes });
  await Promise.all(Array.from({ length: 7 }, () => publisher.publish(message)));
  assert.deepEqual(counts, [3, 3, 1]);
  await client.close();
});

test("closing the client flushes publishers and rejects later messages", async (context) => {
  // With mock timers, the close timeout never fires.
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const { opened, open } = gate();
  const arrived = gate();
  const stored: string[] = [];
  const url = await serve(context, {
    publish: async (request) => {
      arrived.open();
      await opened;
      stored.push(...bodies(request));
      return published(request);
    },
  });
  const client = await Client.connect(url);
  const publisher = client.withDeadline(600_000).publisher("q", { callMessagesMax: 2 });
  for (const body of ["a", "b", "c", "d", "e"]) void publisher.publish(body);
  const closing = client.close();
  await arrived.opened;
  await assert.rejects(publisher.publish("late"), { code: "CANCELLED", message: "the client was closed" });
  await assert.rejects(publisher.send("late"), { code: "CANCELLED" });
  open();
  await closing;
  assert.deepEqual(stored, ["a", "b", "c", "d", "e"]);
  const closed = { code: "CANCELLED", message: /^the client was closed/, unprocessed: true };
  await assert.rejects(client.publish("q", "late"), closed);
  await assert.rejects(client.publisher("q").publish("late"), closed);
  await assert.rejects(client.subscribe("q").next(), closed);
  await assert.rejects(client.admin.getQueue({ name: "q" }), closed);
  const reports = client.admin.watchStats({ name: "q" } as never)[Symbol.asyncIterator]();
  await assert.rejects(reports.next(), closed);
});

test("closing the client throws if a pending message fails", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const url = await serve(context, {
    publish: () => {
      throw statusError(Code.NotFound, "QUEUE_NOT_FOUND");
    },
  });
  const client = await Client.connect(url);
  const publisher = client.publisher("q");
  await assert.rejects(publisher.publish("awaited"), { reason: "QUEUE_NOT_FOUND" });
  void publisher.publish("a");
  await assert.rejects(client.close(), { reason: "QUEUE_NOT_FOUND" });
  const other = await Client.connect(url);
  await assert.rejects(other.publisher("q").publish("awaited"), { reason: "QUEUE_NOT_FOUND" });
  await other.close();
});

test("concurrent publishes share a call, and each has its own outcome", async (context) => {
  const calls: string[][] = [];
  let capacity = 3;
  const url = await serve(context, {
    publish: (request) => {
      calls.push(bodies(request));
      if (request.messages.length > capacity) throw statusError(Code.ResourceExhausted, "QUEUE_FULL");
      capacity -= request.messages.length;
      return published(request, 3 - capacity);
    },
  });
  const client = await Client.connect(url);
  assert.deepEqual(await outcomes(["a", "b"].map((body) => client.publish("q", body))), ["2", "3"]);
  assert.deepEqual(await outcomes(["c", "d"].map((body) => client.publish("q", body))), ["3", "QUEUE_FULL"]);
  assert.deepEqual(calls, [["a", "b"], ["c", "d"], ["c"], ["d"]]);
  await assert.rejects(client.publish("q", { body: "e", priority: 1.5 }), {
    code: "INVALID_ARGUMENT",
    unprocessed: true,
  });
  await client.close();
});

test("closing a publisher flushes it, and leaves the client open", async (context) => {
  const url = await serve(context, { publish: (request) => published(request) });
  const client = await Client.connect(url);
  const publisher = client.publisher("q");
  let confirmed = false;
  void publisher.publish("a").then(() => (confirmed = true));
  await publisher.close();
  assert(confirmed);
  await assert.rejects(publisher.publish("late"), {
    code: "CANCELLED",
    message: "the publisher was closed",
    unprocessed: true,
  });
  assert.equal((await client.publish("q", "b")).sequence, 1n);
  await client.close();
});

test("closing the client waits for each kind of write that has started", async (context) => {
  const url = await serve(context, {
    publish: (request) => published(request),
    ack: () => ({}),
    nack: () => ({}),
    transact: () => ({}),
  });
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const writes: ((client: Client) => Promise<unknown>)[] = [
    (client) => client.withDeadline(600_000).publish("q", "a"),
    (client) => client.publishAll("q", ["a"]),
    (client) => client.ack("q", ["a"]),
    (client) => client.nack("q", ["a"]),
    (client) => client.transact({}),
  ];
  for (const write of writes) {
    const client = await Client.connect(url);
    const [started, closing] = [write(client), client.close()];
    await assert.rejects(write(client), { code: "CANCELLED", unprocessed: true });
    await Promise.all([started, closing]);
  }
});
