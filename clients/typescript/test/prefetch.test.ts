// A worker's prefetch: what it asks the server for, and which messages it returns.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { Code, ConnectError } from "@connectrpc/connect";

import { ReceiptFailureReason as Reason } from "../src/gen/bbq/v1/message_pb.js";
import type { Delivery, Handler, WorkOptions } from "../src/index.js";
import { connect, delivery, gate, mockTime, serve, statusError, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/**
 * A worker under a mock clock. `events` logs the handlers that start and the calls that arrive. Each call is
 * answered when its entry of `answers` resolves.
 */
async function working(context: TestContext, handler: Handler, options: WorkOptions) {
  const [streams, stop, events] = [new Streams(), new AbortController(), [] as string[]];
  let logged = gate();
  const log = (event: string) => {
    events.push(event);
    logged.open();
    logged = gate();
  };
  const answers = { ack: async () => ({}), nack: async () => ({}), extend: async () => ({}) };
  const url = await serve(context, {
    subscribe: streams.subscribe,
    ack: ({ receipts }) => (log(`ack ${receipts}`), answers.ack()),
    nack: ({ receipts, unstarted }) => (log(`${unstarted ? "return" : "nack"} ${receipts}`), answers.nack()),
    extend: ({ receipts }) => (log(`extend ${receipts}`), answers.extend()),
  });
  const client = await connect(context, url);
  const advance = mockTime(context);
  const logging = (job: Delivery) => (log(`start ${job.receipt}`), handler(job));
  const onError = (_: unknown, job: Delivery) => log(`error ${job.receipt}`);
  const done = client.work("q", logging, { signal: stop.signal, graceMs: 0, onError, ...options });
  const until = async (event: string) => {
    while (!events.includes(event)) await logged.opened;
  };
  /** Stops the worker, which flushes its nacks, and lists those that it has sent. */
  const returned = async () => {
    context.mock.timers.reset();
    stop.abort();
    await done;
    return events.filter((event) => event.startsWith("return"));
  };
  return { stream: await streams.next(), events, answers, advance, until, returned };
}

/** Runs until it is cancelled. */
const slow: Handler = (job) => new Promise((resolve) => job.signal.addEventListener("abort", resolve));

test("messages that have waited 50 ms for a handler are returned in one call", TIMEOUT, async (context) => {
  const { stream, events, advance, until, returned } = await working(context, slow, { concurrency: 2 });
  assert.deepEqual([stream.request.maxInFlight, stream.request.maxPrefetch], [2, 1_000]);
  stream.deliver("a", "b", "c");
  await until("start b");
  advance(49);
  // The lost lease of `a` shows that `d` has arrived, and makes room for `c`.
  const lost = [{ receipt: "a", reason: Reason.TIMED_OUT }];
  stream.send({ deliveries: [delivery("d"), delivery("e")], lost });
  await until("start c");
  advance(1);
  advance(49);
  await until("return d,e");
  assert.deepEqual(await returned(), ["return d,e"]);
  assert(!events.includes("start d"));
});

test("an explicit `maxInFlight` is a hard limit, and nothing is returned", TIMEOUT, async (context) => {
  const options = { concurrency: 1, maxInFlight: 3 };
  const { stream, advance, until, returned } = await working(context, slow, options);
  assert.deepEqual([stream.request.maxInFlight, stream.request.maxPrefetch], [3, 0]);
  stream.deliver("a", "b", "c");
  await until("start a");
  advance(500);
  assert.deepEqual(await returned(), []);
});

test("a handler that blocks the timer does not keep the prefetched messages", TIMEOUT, async (context) => {
  const handler = (job: Delivery) => {
    if (job.receipt === "a") context.mock.method(performance, "now", () => 50);
  };
  const { stream, until, returned } = await working(context, handler, { concurrency: 1 });
  stream.deliver("a", "b", "c", "d");
  await until("return c,d");
  await until("start b");
  await returned();
});

test("a message that has a slot and waits for its lease's confirmation is kept", TIMEOUT, async (context) => {
  const { stream, answers, advance, until, returned } = await working(context, slow, { concurrency: 2 });
  const confirmed = gate();
  answers.extend = () => confirmed.opened.then(() => ({}));
  stream.deliver("a");
  await until("start a");
  const late = (receipt: string) => ({ ...delivery(receipt), leaseExpiresAt: { seconds: 1n } });
  stream.send({ deliveries: [late("b"), late("c")], lost: [{ receipt: "a", reason: Reason.TIMED_OUT }] });
  await until("error a");
  advance(50);
  advance(50);
  confirmed.open();
  await until("start c");
  assert.deepEqual(await returned(), []);
});

test("the successor of a message that its handler has acked early is kept", TIMEOUT, async (context) => {
  const handler = (job: Delivery) => job.ack().then(() => slow(job));
  const { stream, advance, until, returned } = await working(context, handler, { concurrency: 1 });
  stream.deliver("a", "b", "c");
  await until("ack a");
  advance(50);
  await until("return c");
  await returned();
});

test("a message that cannot be returned is not extended", TIMEOUT, async (context) => {
  const logged = gate();
  context.mock.method(console, "error", (line: string) => line.includes("cannot return 1") && logged.open());
  const { stream, answers, advance, until, returned } = await working(context, slow, { concurrency: 1 });
  answers.nack = () => Promise.reject(new ConnectError("a mistake", Code.Internal));
  stream.deliver("a", "b");
  await until("start a");
  advance(50);
  await logged.opened;
  advance(200_000);
  await until("extend a");
  await returned();
});

test("a buffer of prefetched messages does not pause the stream", TIMEOUT, async (context) => {
  const { stream, until, returned } = await working(context, slow, { concurrency: 1 });
  stream.deliver("a", ...Array.from({ length: 1_000 }, (_, index) => String(index)));
  await until("start a");
  stream.send({ lost: [{ receipt: "a", reason: Reason.TIMED_OUT }] });
  await until("start 0");
  await returned();
});

test("at-most-once messages pause the stream early, and are not returned", TIMEOUT, async (context) => {
  context.mock.method(console, "error", () => {});
  const { stream, events, advance, until, returned } = await working(context, slow, { concurrency: 1 });
  stream.send({ deliveries: [delivery("a"), { sequence: 2n }, { sequence: 3n }] });
  stream.send({ lost: [{ receipt: "a", reason: Reason.TIMED_OUT }] });
  await until("start a");
  advance(200_000);
  await until("extend a");
  assert.deepEqual(events, ["start a", "extend a"]);
  stream.send(statusError(Code.Aborted, "SESSION_TAKEN"));
  assert.deepEqual(await returned(), []);
});

test("a slot is free before the ack is confirmed, and the lease is kept", TIMEOUT, async (context) => {
  const { stream, answers, advance, until, returned } = await working(context, () => {}, { concurrency: 1 });
  const confirmed = gate();
  answers.ack = () => confirmed.opened.then(() => ({}));
  stream.send({ deliveries: [delivery("a", 9_000), delivery("b", 9_000)] });
  await until("ack a,b");
  advance(3_000);
  await until("extend a,b");
  confirmed.open();
  await returned();
});
