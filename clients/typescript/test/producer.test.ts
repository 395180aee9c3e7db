// Retried publishes, and the sequence numbers by which the server deduplicates them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import type { PublishRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { Producer } from "../src/stub.js";
import { bodies, gate, published, statusError, serve } from "./server.js";

test("a retried publish keeps its sequence number", async (context) => {
  const attempts: PublishRequest[] = [];
  const url = await serve(context, {
    publish: (request) => {
      attempts.push(request);
      if (attempts.length === 2) throw new ConnectError("connection lost", Code.Unavailable);
      return published(request);
    },
  });
  const client = await Client.connect(url);
  await client.publish("q", "a");
  await client.publish("q", "b");
  assert.deepEqual(
    attempts.map((request) => [...bodies(request), request.requestSequence]),
    [
      ["a", 1n],
      ["b", 2n],
      ["b", 2n],
    ],
  );
  assert.match(attempts[0]!.producerId, /^[0-9a-f]{32}$/);
  assert.equal(new Set(attempts.map((request) => request.producerId)).size, 1);
  await client.close();
});

test("a publish carries the first unconfirmed sequence number of its namespace", async (context) => {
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
  await client.withDeadline(60_000).publish("other", "b");
  open();
  await late;
  await client.publish("q", "c");
  assert.deepEqual(
    [...seen],
    [
      ["a", [1n, 1n]],
      ["slow", [2n, 2n]],
      ["b", [3n, 2n]],
      ["c", [4n, 4n]],
    ],
  );
  await client.close();
});

test("publishes wait while as many are unconfirmed as the server remembers", async () => {
  const producer = new Producer(3);
  for (const call of [1, 2, 3]) assert.equal(await producer.begin(60_000), call);
  const started: number[] = [];
  const waiting = [producer.begin(60_000), producer.begin(60_000)].map((call) =>
    call.then((call) => started.push(call)),
  );
  // Ending later calls frees nothing: the server remembers them until the first is confirmed.
  producer.end(2);
  producer.end(3);
  await turn();
  assert.deepEqual(started, []);
  producer.end(1);
  await Promise.all(waiting);
  assert.deepEqual(started, [4, 5]);
  await producer.begin(60_000);
  await assert.rejects(producer.begin(1), { code: "DEADLINE_EXCEEDED", unprocessed: true });
});

test("an error says whether anything was stored", async (context) => {
  const answers = [
    new ConnectError("connection lost", Code.Unavailable),
    statusError(Code.InvalidArgument, "INVALID_FIELD"),
    statusError(Code.ResourceExhausted, "QUEUE_FULL"),
    new ConnectError("connection lost", Code.Unavailable),
    statusError(Code.Unauthenticated, "BAD_TOKEN"),
    statusError(Code.Unauthenticated, "BAD_TOKEN"),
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
  await assert.rejects(client.publish("q", "x"), { reason: "INVALID_FIELD", ...nothing });
  await assert.rejects(client.publish("q", "x"), { reason: "QUEUE_FULL", ...nothing });
  // Authentication fails before the server checks whether the first attempt succeeded.
  await assert.rejects(client.publish("q", "x"), { reason: "BAD_TOKEN", ...unknown });
  await assert.rejects(client.publish("q", "x"), { reason: "BAD_TOKEN", ...nothing });
  await assert.rejects(client.publish("q", "x"), { code: "INTERNAL", ...unknown });
  await client.close();
});

test("a publish is retried only within the deduplication window", async (context) => {
  const client = (await Client.connect(await serve(context, {}, Infinity))).withDeadline(3_600_000);
  let laterMs = 0;
  const now = performance.now.bind(performance);
  context.mock.method(performance, "now", () => now() + laterMs);
  // The backoff calls Math.random after a failed attempt.
  context.mock.method(Math, "random", () => {
    laterMs += 60_000;
    return 0;
  });
  await assert.rejects(client.publish("q", "x"), { code: "UNAVAILABLE", unprocessed: false });
  assert.equal(laterMs, 9 * 60_000);
  await client.close();
});
