// Subscriptions: reconnects, closing, and the errors that end them.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";

import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import { ReceiptFailureReason as Reason } from "../src/gen/bbq/v1/message_pb.js";
import type { ExtendRequest, NackRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import type { SubscribeOptions, Subscription } from "../src/subscription.js";
import { SECOND, FIRST } from "./certificates.js";
import { connect, delivery, statusError, serve, serveSecurely, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const GONE = new ConnectError("the server is going away", Code.Unavailable);

/** A subscription to scripted streams. */
async function subscribed(context: TestContext, options: SubscribeOptions = {}) {
  const streams = new Streams();
  const acked: string[] = [];
  const ack = ({ receipts }: { receipts: string[] }) => {
    acked.push(...receipts);
    return {};
  };
  const nacks: NackRequest[] = [];
  const nack = (request: NackRequest) => (nacks.push(request), {});
  const calls = { subscribe: streams.subscribe, ack, nack, extend: () => ({}) };
  const client = await connect(context, await serve(context, calls));
  const subscription = client.subscribe("q", { leaseDurationMs: 600_000, ...options });
  return { client, subscription, streams, stream: await streams.next(), acked, nacks };
}

async function take(subscription: Subscription) {
  const next = await subscription.next();
  assert(!next.done);
  return next.value;
}

test("a subscription keeps its leases across a reconnect", TIMEOUT, async (context) => {
  const { subscription, streams, stream, acked } = await subscribed(context, {
    maxInFlight: 7,
    concurrency: 2,
  });
  assert.deepEqual(
    [stream.request.receipts, stream.request.maxInFlight, stream.request.concurrency],
    [[], 7, 2],
  );
  stream.deliver("a", "b", "c");
  const first = await take(subscription);
  const second = await take(subscription);
  await first.ack();
  stream.send(GONE);
  const again = await streams.next();
  assert.deepEqual([again.request.session, again.request.receipts], [stream.request.session, ["b", "c"]]);
  assert.match(again.request.session, /^[0-9a-f]{32}$/);
  again.deliver("d");
  assert.deepEqual([(await take(subscription)).text(), (await take(subscription)).text()], ["c", "d"]);
  assert(!second.signal.aborted);
  await second.ack();
  assert.deepEqual(acked, ["a", "b"]);
});

test("a lost lease aborts a yielded delivery and skips a buffered one", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context);
  stream.deliver("a", "b", "c");
  const held = await take(subscription);
  const { signal } = held;
  const aborted = new Promise((resolve) => signal.addEventListener("abort", resolve));
  const lost = (receipt: string) => ({ receipt, reason: Reason.SUPERSEDED });
  // An empty response is a heartbeat.
  stream.send({});
  stream.send({ lost: [lost("a"), lost("b"), lost("unknown")] });
  await aborted;
  assert.match(String(signal.reason), /the lease was lost: another consumer got the message/);
  assert.equal((await take(subscription)).text(), "c");
});

test("a lost buffered message is skipped, and its attempt is refunded", TIMEOUT, async (context) => {
  const { subscription, stream, nacks } = await subscribed(context, { autoExtend: false });
  const reasons = { a: Reason.EXPIRED, b: Reason.TIMED_OUT, c: Reason.DEAD_LETTERED };
  stream.send({ deliveries: [delivery("a", 0), delivery("b", 0), delivery("c", 0), delivery("d")] });
  stream.send({ lost: Object.entries(reasons).map(([receipt, reason]) => ({ receipt, reason })) });
  assert.equal((await take(subscription)).receipt, "d");
  await subscription.close();
  assert.deepEqual(
    nacks.map(({ receipts, unstarted }) => [receipts, unstarted]),
    [[["a", "b"], true]],
  );
});

test("a stale delivery is yielded in order, and only if its lease is confirmed", TIMEOUT, async (context) => {
  const streams = new Streams();
  const extend = () => ({ failures: [{ receipt: "a", reason: Reason.SUPERSEDED }] });
  const client = await connect(context, await serve(context, { subscribe: streams.subscribe, extend }));
  const subscription = client.subscribe("q");
  const leaseExpiresAt = timestampFromMs(Date.now() + 299_000);
  const stale = ["a", "b"].map((receipt) => ({ ...delivery(receipt), leaseExpiresAt }));
  (await streams.next()).send({ deliveries: [...stale, delivery("c")] });
  assert.deepEqual([(await take(subscription)).receipt, (await take(subscription)).receipt], ["b", "c"]);
});

test("closing sends pending acks and then ends the session", TIMEOUT, async (context) => {
  const { subscription, streams, stream, acked, nacks } = await subscribed(context);
  stream.deliver("a", "b", "c");
  const [first, held] = [await take(subscription), await take(subscription)];
  void first.ack();
  const closed = subscription.close();
  const { request } = await streams.next();
  assert.deepEqual(acked, ["a"]);
  assert.deepEqual([request.session, request.receipts, request.closing], [stream.request.session, [], true]);
  await closed;
  await stream.cancelled;
  assert((await subscription.next()).done);
  assert.deepEqual([first.signal.aborted, held.signal.aborted, nacks], [false, true, []]);
});

test("leaving the loop, a signal and closing the client each end the session", TIMEOUT, async (context) => {
  for (const how of ["break", "signal", "client"]) {
    const cancel = new AbortController();
    const { client, subscription, streams, stream } = await subscribed(context, { signal: cancel.signal });
    stream.deliver("a", "b");
    for await (const _ of subscription) {
      if (how === "break") break;
      if (how === "signal") cancel.abort();
      else await client.close();
    }
    const { request } = await streams.next();
    assert.deepEqual([request.receipts, request.closing], [[], true], how);
  }
});

test("an uncaught exception in the loop ends the process but not the session", TIMEOUT, async (context) => {
  const streams = new Streams();
  const url = await serve(context, { subscribe: streams.subscribe });
  const program = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    for await (const job of (await Client.connect("${url}")).subscribe("q")) throw new Error("poison");`;
  const exited = once(spawn(process.execPath, ["--input-type=module", "--eval", program]), "exit");
  (await streams.next()).deliver("a");
  assert.equal((await exited)[0], 1);
  assert.equal(await Promise.race([streams.next(), setImmediate("no other stream")]), "no other stream");
});

test("buffered at-most-once messages are yielded even after closing", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context);
  stream.deliver("a");
  await take(subscription);
  stream.send({ deliveries: [{ sequence: 2n }, { sequence: 3n }, delivery("b")] });
  assert.equal((await take(subscription)).sequence, 2n);
  void subscription.close();
  assert.equal((await take(subscription)).sequence, 3n);
  stream.send(statusError(Code.Aborted, "SESSION_TAKEN"));
  assert((await subscription.next()).done);
});

test("a subscription retries if the server is draining when it first opens", TIMEOUT, async (context) => {
  const streams = new Streams();
  const client = await Client.connect(await serve(context, { subscribe: streams.subscribe }, 2));
  const subscription = client.subscribe("q");
  (await streams.next()).deliver("a");
  assert.equal((await take(subscription)).text(), "a");
  await client.close();
});

test("a permanent error ends a subscription", TIMEOUT, async (context) => {
  for (const [code, reason] of [
    [Code.NotFound, "QUEUE_NOT_FOUND"],
    [Code.PermissionDenied, "PERMISSION_MISSING"],
  ] as const) {
    const { subscription, stream } = await subscribed(context);
    stream.deliver("a");
    const held = await take(subscription);
    stream.send(statusError(code, reason));
    await assert.rejects(subscription.next(), { reason });
    await subscription.close();
    assert(held.signal.aborted);
  }
});

test("options that cannot be encoded end a subscription", TIMEOUT, async (context) => {
  const client = await connect(context, await serve(context, {}));
  for (const options of [{ maxInFlight: 1.5 }, { maxInFlightBytes: 1.5 }, { leaseDurationMs: NaN }]) {
    await assert.rejects(client.subscribe("q", options).next(), {
      code: "INVALID_ARGUMENT",
      unprocessed: true,
    });
  }
});

test("an untrusted certificate ends subscriptions and calls without retries", TIMEOUT, async (context) => {
  // This stretches the pause after which a second attempt would start beside a slow handshake.
  context.mock.method(Math, "random", () => 1_000);
  const streams = new Streams();
  const { url, rotate, connections } = await serveSecurely(context, FIRST, { subscribe: streams.subscribe });
  const client = await Client.connect({ url, ca: FIRST.cert });
  const subscription = client.subscribe("q");
  (await streams.next()).deliver("a");
  await take(subscription);
  assert.equal(connections(), 1);
  rotate(SECOND);
  const expected = {
    code: "UNAVAILABLE",
    unprocessed: true,
    message: /certificate; .* not trusted: .* BBQ_CA_FILE or the profile's `ca`/,
  };
  await assert.rejects(subscription.next(), expected);
  assert.equal(connections(), 2);
  await assert.rejects(client.publish("q", "x"), expected);
  assert.equal(connections(), 3);
  await client.close();
});

test("leases are extended in time regardless of clock skew", TIMEOUT, async (context) => {
  const hour = 3_600_000;
  const there = (ms: number) => timestampFromMs(Date.now() + ms);
  const streams = new Streams();
  let respond: (request: ExtendRequest) => void;
  const extended = new Promise<ExtendRequest>((resolve) => (respond = resolve));
  const extend = (request: ExtendRequest) => {
    respond(request);
    return {};
  };
  const started = performance.now();
  const client = await Client.connect(await serve(context, { subscribe: streams.subscribe, extend }));
  client.subscribe("q");
  const ahead = { ...delivery("a", 4_000), leaseExpiresAt: there(hour) };
  (await streams.next()).send({ deliveries: [ahead] });
  const { receipts, leaseDuration } = await extended;
  assert.deepEqual([receipts, leaseDuration?.seconds], [["a"], 4n]);
  assert.ok(performance.now() - started > 1_000, "after a third of its time");
  await client.close();
});
