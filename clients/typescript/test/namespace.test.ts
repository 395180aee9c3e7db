// Namespaces: the header that a proxy routes by, and the isolation of one namespace from another.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Code, ConnectError } from "@connectrpc/connect";

import type { PublishRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { Producers } from "../src/stub.js";
import { connect, gate, published, serve, serveStreams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const status = (code: Code) => ({ "content-type": "application/grpc", "grpc-status": String(code) });

test("every call that names a namespace repeats it in a header", TIMEOUT, async (context) => {
  let header: unknown;
  const url = await serveStreams(context, (stream, headers) => {
    header = headers["bbq-namespace"];
    stream.respond(status(Code.NotFound), { endStream: true });
  });
  const client = await connect(context, url);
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
    (name) => client.ensureQueue(name),
    (name) => client.createTopic(name),
    (name) => client.createBinding(name, "other/q"),
    (name) => client.ensureSchedule(name, { cron: "@daily", queue: "other/q" }),
    (queue) => client.listSchedules(queue),
    (queue) => client.retryFailures(queue),
    (queue) => client.listConsumers(queue),
    (prefix) => admin.listQueues({ prefix }),
    (queue) => admin.peekMessages({ queue }),
    (queue) => first(admin.redriveMessages({ queue })),
    (prefix) => first(admin.watchStats({ prefix })),
  ];
  const namespaces = { "A-1_.b/q": "A-1_.b", "a/": "a", a: undefined, "/q": undefined, "ü\n/q": undefined };
  for (const call of calls) {
    for (const [name, namespace] of Object.entries(namespaces)) {
      header = "no call";
      await assert.rejects(call(name), { code: "NOT_FOUND" });
      assert.equal(header, namespace, `${call} with ${name}`);
    }
  }
  await assert.rejects(admin.createToken({ name: "a/token" }));
  assert.equal(header, undefined);
});

test("an unavailable namespace shares neither its producer nor its fate", TIMEOUT, async (context) => {
  const [refused, requests] = [gate(), [] as PublishRequest[]];
  let isLost = true;
  const url = await serve(context, {
    publish: (request) => {
      if (request.target.value === "lost/q" && isLost) {
        refused.open();
        throw new ConnectError("no healthy upstream", Code.Unavailable);
      }
      requests.push(request);
      return published(request);
    },
  });
  const client = (await connect(context, url)).withDeadline(600_000);
  const stuck = client.publish("lost/q", "x");
  await refused.opened;
  await client.publish("well/q", "x");
  await client.publish("well/other", "x");
  isLost = false;
  await stuck;
  const ids = requests.map((request) => request.producerId);
  assert.deepEqual([ids[0] === ids[1], ids[0] === ids[2]], [true, false]);
  assert.deepEqual(
    requests.map((request) => request.firstUnconfirmedSequence),
    [1n, 2n, 1n],
  );
});

test("UNAVAILABLE from a proxy leaves the connection open", TIMEOUT, async (context) => {
  const sessions = new Set<unknown>();
  const url = await serveStreams(context, (stream) => {
    sessions.add(stream.session);
    stream.respond(status(Code.Unavailable), { endStream: true });
  });
  const client = await connect(context, url);
  for (const queue of ["a/q", "b/q"]) await assert.rejects(client.receive(queue), { code: "UNAVAILABLE" });
  assert.equal(sessions.size, 1);
});

test("a producer is dropped once the server has forgotten it", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const producers = new Producers();
  const names = ["busy", "recent", "idle"];
  const before = names.map((name) => producers.of(name));
  await before[0]!.begin(0);
  now = 599_000;
  producers.of("recent");
  now = 600_000;
  producers.of("another");
  assert.deepEqual(
    names.map((name, index) => producers.of(name) === before[index]),
    [true, true, false],
  );
});
