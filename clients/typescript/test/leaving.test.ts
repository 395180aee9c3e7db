// Closing a subscription: its session outlasts the settlements that are pending.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import type { Client, Delivery } from "../src/index.js";
import { connect, gate, mockTime, serve, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/** A client under a mock clock. Its settlements are answered once `answer` is open. */
async function served(context: TestContext, check = () => {}) {
  const [streams, arrived, answer] = [new Streams(), gate(), gate()];
  const settle = async () => {
    check();
    arrived.open();
    await answer.opened;
    return {};
  };
  const calls = { subscribe: streams.subscribe, ack: settle, transact: settle, extend: () => ({}) };
  context.after(answer.open);
  const client = await connect(context, await serve(context, calls));
  const advance = mockTime(context);
  /** The receipts that the next stream keeps. */
  const kept = async () => {
    const { request } = await streams.next();
    assert(request.closing);
    return request.receipts;
  };
  return { client, streams, arrived: arrived.opened, answer, advance, kept };
}

const SETTLEMENTS: Record<string, (job: Delivery, client: Client) => Promise<unknown>> = {
  "an ack": (job) => job.ack(),
  "an ack with a publish": (job) => job.ackAndPublish("results", "x"),
  "an ack by receipt": ({ receipt }, client) => client.withDeadline(600_000).ack("q", [receipt]),
  "a transaction": ({ receipt }, client) => client.transact({ acks: [{ queue: "q", receipts: [receipt] }] }),
};

for (const [name, settle] of Object.entries(SETTLEMENTS)) {
  test(`${name} that outlasts \`close\` keeps its lease until it is answered`, TIMEOUT, async (context) => {
    const { client, streams, arrived, answer, advance, kept } = await served(context);
    const subscription = client.subscribe("q");
    (await streams.next()).deliver("done", "unfinished", "buffered");
    const done: Delivery = (await subscription.next()).value;
    const unfinished: Delivery = (await subscription.next()).value;
    const settled = settle(done, client);
    await arrived;
    const closed = subscription.close();
    advance(2_000);
    assert.deepEqual(await kept(), ["done"]);
    assert.deepEqual([done.signal.aborted, unfinished.signal.aborted], [false, true]);
    advance(2_000);
    await closed;
    answer.open();
    await settled;
    assert.deepEqual(await kept(), []);
  });
}

test("a stopping worker keeps the lease of an ack between its retries", TIMEOUT, async (context) => {
  const refused = gate();
  let isDown = true;
  const { client, streams, answer, advance, kept } = await served(context, () => {
    if (!isDown) return;
    refused.open();
    throw new ConnectError("too slow", Code.DeadlineExceeded);
  });
  const stop = new AbortController();
  const done = client.work("q", () => {}, { signal: stop.signal, graceMs: 0 });
  (await streams.next()).deliver("done");
  await refused.opened;
  stop.abort();
  assert.deepEqual(await kept(), ["done"]);
  let isDone = false;
  void done.then(() => (isDone = true));
  for (; !isDone; await turn()) advance(100);
  assert.deepEqual(await kept(), ["done"]);
  isDown = false;
  answer.open();
  assert.deepEqual(await kept(), []);
});
