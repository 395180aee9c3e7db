// Concurrent calls of `Client.publish`: how they share a call, and what each keeps for itself.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import type { PublishRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { Client } from "../src/index.js";
import { bodies, connect, gate, mockTime, outcomes, published, serve, statusError } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/** A client whose calls are logged. One with the body `held`, and without `bad`, waits for `release`. */
async function served(context: TestContext, check: (request: PublishRequest) => void = () => {}) {
  const [arrived, release] = [gate(), gate()];
  const calls: string[][] = [];
  const url = await serve(context, {
    publish: async (request) => {
      calls.push(bodies(request));
      if (bodies(request).includes("held") && !bodies(request).includes("bad")) {
        arrived.open();
        await release.opened;
      }
      check(request);
      return published(request);
    },
  });
  return { client: await connect(context, url), url, calls, arrived: arrived.opened, release };
}

test("what arrives during a call shares the next, whatever its deadline", TIMEOUT, async (context) => {
  const { client, calls, arrived, release } = await served(context);
  const results = [client.publish("q", "held")];
  await arrived;
  results.push(client.publish("q", "a"));
  await client.publish("other", "another queue");
  await client.publish({ topic: "q" }, "a topic");
  await client.publishAll("q", ["atomic"]);
  results.push(client.withDeadline(600_000).publish("q", "b"));
  release.open();
  assert.deepEqual(await outcomes(results), ["1", "1", "2"]);
  assert.deepEqual(calls, [["held"], ["another queue"], ["a topic"], ["atomic"], ["a", "b"]]);
});

test("tasks that publish in a loop end up in one call", TIMEOUT, async (context) => {
  const { client, calls, arrived, release } = await served(context);
  const nested = async (body: string, depth: number): Promise<unknown> =>
    await (depth === 0 ? client.publish("q", body) : nested(body, depth - 1));
  const loop = async (...texts: string[]) => {
    for (const body of texts) await nested(body, 20);
  };
  const first = loop("held", "x", "x");
  await arrived;
  const others = Array.from({ length: 15 }, () => loop("x", "x"));
  release.open();
  await Promise.all([first, ...others]);
  assert.deepEqual(
    calls.map((call) => call.length),
    [1, 16, 16],
  );
});

test("a shared call has at most 1,000 messages and 1 MiB", TIMEOUT, async (context) => {
  const { client, calls } = await served(context);
  await Promise.all(Array.from({ length: 1_001 }, () => client.publish("q", "x")));
  await Promise.all(Array.from({ length: 20 }, () => client.publish("q", "x".repeat(60_000))));
  assert.deepEqual(
    calls.map((call) => call.length),
    [1_000, 1, 17, 3],
  );
});

test("a large message does not wait for the call in flight", TIMEOUT, async (context) => {
  const { client, arrived, release } = await served(context);
  const held = client.publish("q", "held");
  await arrived;
  await client.publish("q", new Uint8Array(64 * 1024));
  release.open();
  await held;
});

test("an invalid message fails alone, with its caller's stack", TIMEOUT, async (context) => {
  const { client } = await served(context, (request) => {
    if (bodies(request).includes("bad")) throw statusError(Code.InvalidArgument, "INVALID_FIELD");
  });
  const first = () => client.publish("q", "bad");
  const awaiting = async () => await client.publish("q", "bad");
  const results = [first(), client.publish("q", "a"), awaiting(), client.publish("q", "b")];
  assert.deepEqual(await outcomes(results), ["INVALID_FIELD", "1", "INVALID_FIELD", "1"]);
  await assert.rejects(results[0]!, { stack: /at first / });
  await assert.rejects(results[2]!, { stack: /at async awaiting / });
});

test("a part of a rejected call holds up only the closing of the client", TIMEOUT, async (context) => {
  const { client, arrived, release } = await served(context, (request) => {
    if (bodies(request).includes("bad")) throw statusError(Code.InvalidArgument, "INVALID_FIELD");
  });
  mockTime(context);
  const results = ["held", "bad", "a", "b"].map((body) => client.publish("q", body));
  assert.deepEqual(await outcomes(results.slice(1)), ["INVALID_FIELD", "1", "2"]);
  await arrived;
  await client.publish("q", "later");
  const closed = client.close();
  await turn();
  release.open();
  await Promise.all([results[0], closed]);
});

for (const reason of ["QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"]) {
  test(`after ${reason}, what fits is stored, without a call per message`, TIMEOUT, async (context) => {
    let room = 5;
    const { client, calls } = await served(context, ({ messages }) => {
      const bytes = messages.reduce((sum, one) => sum + (one.deduplicationId ? 0 : one.body.length), 0);
      if (bytes > room) throw statusError(Code.ResourceExhausted, reason);
      room -= bytes;
    });
    const messages = [...Array<string>(62).fill("xx"), "x", { body: "xx", deduplicationId: "seen" }];
    const results = await outcomes(messages.map((message) => client.publish("q", message)));
    assert.deepEqual(results, ["2", "3", ...Array<string>(60).fill(reason), "1", "1"]);
    assert(calls.length < 12, `${calls.length} calls`);
    room = 2;
    await client.publish("q", "xx");
  });
}

for (const reason of ["QUEUE_FULL", "TOO_MANY_DELAYED_MESSAGES"]) {
  test(`a call with an unknown outcome is not split for ${reason}`, TIMEOUT, async (context) => {
    const { client, calls } = await served(context, () => {
      if (calls.length === 1) throw new ConnectError("connection lost", Code.Unavailable);
      if (calls.length === 2) throw statusError(Code.ResourceExhausted, reason);
    });
    const results = ["a", "b"].map((body) => client.publish("q", body));
    await Promise.all(results.map((result) => assert.rejects(result, { reason, unprocessed: false })));
  });
}

test("a message that expires while it waits is never sent", TIMEOUT, async (context) => {
  const { client, calls, arrived, release } = await served(context);
  const advance = mockTime(context);
  const held = client.publish("q", "held");
  await arrived;
  const [hasty, patient] = [client.withDeadline(1_000).publish("q", "hasty"), client.publish("q", "patient")];
  advance(1_000);
  const message = "earlier publishes were not confirmed before the deadline; nothing was stored";
  await assert.rejects(hasty, { code: "DEADLINE_EXCEEDED", unprocessed: true, message });
  release.open();
  await Promise.all([held, patient]);
  assert.deepEqual(calls, [["held"], ["patient"]]);
});

test("a message that expires in a shared call fails alone", TIMEOUT, async (context) => {
  const { client, calls, arrived, release } = await served(context, () => {
    if (calls.length === 1) throw new ConnectError("connection lost", Code.Unavailable);
  });
  const advance = mockTime(context);
  const hasty = client.withDeadline(1_000).publish("q", "hasty");
  const patient = client.withDeadline(600_000).publish("q", "held");
  await arrived;
  advance(1_000);
  await assert.rejects(hasty, { code: "DEADLINE_EXCEEDED", unprocessed: false });
  advance(60_000);
  // The retry's backoff takes no time.
  context.mock.method(Math, "random", () => 0);
  context.mock.timers.reset();
  release.open();
  assert.equal((await patient).sequence, 2n);
  assert.deepEqual(calls, [
    ["hasty", "held"],
    ["hasty", "held"],
  ]);
});

test("a message that expires before there is a connection is left out", TIMEOUT, async (context) => {
  const { url, calls } = await served(context);
  const advance = mockTime(context);
  const client = Client.connectLazily(url);
  const [hasty, patient] = [client.withDeadline(1_000).publish("q", "hasty"), client.publish("q", "patient")];
  // The call has begun, and a handshake takes several turns.
  await turn();
  advance(1_000);
  await assert.rejects(hasty, { unprocessed: true, message: /^no connection to .*; nothing was stored$/ });
  await patient;
  assert.deepEqual(calls, [["patient"]]);
  await client.close();
});

test("the default deadline does not count the wait behind a call that moves", TIMEOUT, async (context) => {
  const { client, arrived, release } = await served(context, (request) => {
    if (bodies(request).includes("next")) advance(29_500);
  });
  const advance = mockTime(context);
  const held = client.publish("q", "held");
  await arrived;
  const next = client.publish("q", "next");
  advance(900);
  release.open();
  await Promise.all([held, next]);
});

test("closing the client waits for the messages that have no call yet", TIMEOUT, async (context) => {
  const { client, arrived, release } = await served(context);
  mockTime(context);
  const results = [client.publish("q", "held")];
  await arrived;
  results.push(client.publish("q", "waits"));
  const closed = client.close();
  release.open();
  assert.deepEqual(await outcomes(results), ["1", "1"]);
  await closed;
});

test("messages wait for a stuck call 1 s, or half their deadline", TIMEOUT, async (context) => {
  const { client, calls, arrived, release } = await served(context);
  const advance = mockTime(context);
  const held = client.publish("q", "held");
  await arrived;
  const waiting = [client.publish("q", "a")];
  advance(999);
  await turn();
  waiting.push(client.publish("q", "b"));
  advance(1);
  await Promise.all(waiting);
  const heldToo = client.publish("q", "held");
  await turn();
  const hasty = client.withDeadline(1_000).publish("q", "hasty");
  advance(500);
  await hasty;
  const closed = client.close();
  await turn();
  release.open();
  await Promise.all([held, heldToo, closed]);
  assert.deepEqual(calls.map(String).sort(), ["a,b", "hasty", "held", "held"]);
});
