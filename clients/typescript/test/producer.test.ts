// Publishes that are tried again, and how the server knows them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import type { PublishRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { Producer } from "../src/producer.js";
import { bodies, gate, published, refusal, serve } from "./server.js";

test("a publish without an answer is made again under the same number", async (context) => {
  const tries: PublishRequest[] = [];
  const url = await serve(context, {
    publish: (request) => {
      tries.push(request);
      if (tries.length === 2) throw new ConnectError("gone in the middle", Code.Unavailable);
      return published(request);
    },
  });
  const client = await Client.connect(url);
  await client.publish("q", "a");
  await client.publish("q", "b");
  assert.deepEqual(tries.map((request) => [...bodies(request), request.requestSequence]), [["a", 1n], ["b", 2n], ["b", 2n]]);
  assert.match(tries[0]!.producerId, /^[0-9a-f]{32}$/);
  assert.equal(new Set(tries.map((request) => request.producerId)).size, 1);
  await client.close();
});

test("a publish names the first call that is still open, of all clients of a connection", async (context) => {
  const { opened, open } = gate();
  const seen = new Map<string, [bigint, bigint]>();
  const slow = gate();
  const url = await serve(context, {
    publish: async (request) => {
      seen.set(bodies(request)[0]!, [request.requestSequence, request.firstUnconfirmedSequence]);
      if (bodies(request)[0] === "slow") {
        slow.open();
        await opened;
      }
      return published(request);
    },
  });
  const client = await Client.connect(url);
  await client.publish("q", "a");
  const late = client.publish("q", "slow");
  await slow.opened;
  await client.withDeadline(60_000).publish("q", "b");
  open();
  await late;
  await client.publish("q", "c");
  assert.deepEqual([...seen], [["a", [1n, 1n]], ["slow", [2n, 2n]], ["b", [3n, 2n]], ["c", [4n, 4n]]]);
  await client.close();
});

test("calls wait while as many are open as the server remembers", async () => {
  const producer = new Producer(3);
  for (const call of [1, 2, 3]) assert.equal(await producer.begin(60_000), call);
  const begun: number[] = [];
  const waiting = [producer.begin(60_000), producer.begin(60_000)].map((call) => call.then((call) => begun.push(call)));
  // Those after the first one don't count: the server remembers them until it hears that the first is over.
  producer.end(2);
  producer.end(3);
  await turn();
  assert.deepEqual(begun, []);
  producer.end(1);
  await Promise.all(waiting);
  assert.deepEqual(begun, [4, 5]);
  await producer.begin(60_000);
  await assert.rejects(producer.begin(1), { code: "DEADLINE_EXCEEDED", unprocessed: true });
});

test("an error says whether anything was stored", async (context) => {
  const answers = [
    new ConnectError("gone in the middle", Code.Unavailable),
    refusal(Code.ResourceExhausted, "QUEUE_FULL"),
    new ConnectError("gone in the middle", Code.Unavailable),
    refusal(Code.Unauthenticated, "BAD_TOKEN"),
    refusal(Code.Unauthenticated, "BAD_TOKEN"),
    new ConnectError("a mistake", Code.Internal),
  ];
  const url = await serve(context, {
    publish: () => {
      throw answers.shift()!;
    },
  });
  const client = await Client.connect(url);
  const nothing = { unprocessed: true, message: /; nothing was stored$/ };
  const unknown = { unprocessed: false, message: /; it is not known whether anything was stored$/ };
  await assert.rejects(client.publish("q", "x"), { reason: "QUEUE_FULL", ...nothing });
  // It was said before anybody looked whether the first try had succeeded.
  await assert.rejects(client.publish("q", "x"), { reason: "BAD_TOKEN", ...unknown });
  await assert.rejects(client.publish("q", "x"), { reason: "BAD_TOKEN", ...nothing });
  await assert.rejects(client.publish("q", "x"), { code: "INTERNAL", ...unknown });
  await client.close();
});

test("a publish is repeated only as long as the server knows it again", async (context) => {
  const client = (await Client.connect(await serve(context, {}, Infinity))).withDeadline(3_600_000);
  let laterMs = 0;
  const now = performance.now.bind(performance);
  context.mock.method(performance, "now", () => now() + laterMs);
  // It draws how long to wait when a try has failed.
  context.mock.method(Math, "random", () => {
    laterMs += 60_000;
    return 0;
  });
  await assert.rejects(client.publish("q", "x"), { code: "UNAVAILABLE", unprocessed: false });
  assert.equal(laterMs, 9 * 60_000);
  await client.close();
});
