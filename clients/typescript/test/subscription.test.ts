// Subscriptions: reconnects, closing, and the errors that end them.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import { ReceiptFailureReason as Reason } from "../src/gen/bbq/v1/message_pb.js";
import type { ExtendRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import type { SubscribeOptions, Subscription } from "../src/subscription.js";
import { duration } from "../src/time.js";
import { SECOND, FIRST } from "./certificates.js";
import { connect, statusError, serve, serveSecurely, Streams } from "./server.js";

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
  const client = await connect(context, await serve(context, { subscribe: streams.subscribe, ack }));
  const subscription = client.subscribe("q", { leaseDurationMs: 600_000, ...options });
  return { client, subscription, streams, stream: await streams.next(), acked };
}

async function take(subscription: Subscription) {
  const next = await subscription.next();
  assert(!next.done);
  return next.value;
}

test("nothing is yielded until the ack of a redelivery completes", TIMEOUT, async (context) => {
  const { subscription, stream, acked } = await subscribed(context);
  stream.send({ deliveries: ["r1", "r2"].map((receipt) => ({ receipt, attempt: 2 })) });
  void (await take(subscription)).ack();
  await take(subscription);
  assert.deepEqual(acked, ["r1"]);
});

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

test("an expired delivery is not yielded", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context, { autoExtend: false });
  const delivery = (receipt: string, ms: number) => ({ receipt, leaseRemaining: duration(ms) });
  stream.send({ deliveries: [delivery("over", 0), delivery("there", 600_000)] });
  assert.equal((await take(subscription)).receipt, "there");
});

test(
  "closing requeues buffered messages and keeps yielded ones until they are settled",
  TIMEOUT,
  async (context) => {
    const { subscription, streams, stream, acked } = await subscribed(context);
    stream.deliver("a", "b", "c");
    const held = await take(subscription);
    const closed = subscription.close();
    const { request, cancelled } = await streams.next();
    // The server requeues the session's other messages, and sends this stream no new ones.
    assert.deepEqual(
      [request.session, request.receipts, request.closing],
      [stream.request.session, ["a"], true],
    );
    await stream.cancelled;
    await closed;
    assert((await subscription.next()).done);
    assert(!held.signal.aborted);
    await held.ack();
    await cancelled;
    assert.deepEqual(acked, ["a"]);
  },
);

test("leaving the loop closes the subscription", TIMEOUT, async (context) => {
  const { subscription, stream, acked } = await subscribed(context);
  stream.deliver("a");
  for await (const job of subscription) {
    await job.ack();
    break;
  }
  await stream.cancelled;
  assert.deepEqual(acked, ["a"]);
});

test("its signal ends a subscription immediately, including yielded deliveries", TIMEOUT, async (context) => {
  const cancel = new AbortController();
  const { subscription, stream } = await subscribed(context, { signal: cancel.signal });
  stream.deliver("a", "b");
  const held = await take(subscription);
  cancel.abort();
  await stream.cancelled;
  assert(held.signal.aborted);
  assert((await subscription.next()).done);
});

test("its signal also ends a subscription that is being closed", TIMEOUT, async (context) => {
  const cancel = new AbortController();
  const { subscription, stream } = await subscribed(context, { signal: cancel.signal });
  stream.deliver("a", "b");
  await take(subscription);
  const closed = subscription.close();
  cancel.abort();
  await stream.cancelled;
  await closed;
});

test("buffered at-most-once messages are yielded even after closing", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context);
  stream.deliver("a");
  await take(subscription);
  stream.send({ deliveries: [{ sequence: 2n }, { sequence: 3n }, { receipt: "b" }] });
  assert.equal((await take(subscription)).sequence, 2n);
  void subscription.close();
  assert.equal((await take(subscription)).sequence, 3n);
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
    message: /certificate; the profile's `ca` did not sign/,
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
  const leaseRemaining = duration(4_000);
  const ahead = { receipt: "a", leaseExpiresAt: there(hour), leaseRemaining };
  const backend = { receipt: "b", leaseExpiresAt: there(-hour), leaseRemaining };
  (await streams.next()).send({ deliveries: [ahead, backend] });
  const { receipts, leaseDuration } = await extended;
  assert.deepEqual([receipts, leaseDuration?.seconds], [["a", "b"], 4n]);
  assert.ok(performance.now() - started > 1_000, "at half their time");
  await client.close();
});
