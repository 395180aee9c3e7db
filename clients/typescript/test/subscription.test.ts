// What a subscription keeps when its stream is lost, what it gives back, and what ends it.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import { ReceiptFailureReason as Reason } from "../src/gen/bbq/v1/message_pb.js";
import type { ExtendRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import type { SubscribeOptions, Subscription } from "../src/subscription.js";
import { duration } from "../src/time.js";
import { ANOTHER, OURS } from "./certificates.js";
import { connect, refusal, serve, serveSecurely, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const GONE = new ConnectError("the server is going away", Code.Unavailable);

/** A subscription to streams that the test writes. */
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

test("nothing is handed out before the ack of a redelivered message is answered", TIMEOUT, async (context) => {
  const { subscription, stream, acked } = await subscribed(context);
  stream.send({ deliveries: ["r1", "r2"].map((receipt) => ({ receipt, attempt: 2 })) });
  void (await take(subscription)).ack();
  await take(subscription);
  assert.deepEqual(acked, ["r1"]);
});

test("after its stream is lost a subscription keeps what it has", TIMEOUT, async (context) => {
  const { subscription, streams, stream, acked } = await subscribed(context, { maxInFlight: 7, concurrency: 2 });
  assert.deepEqual([stream.request.receipts, stream.request.maxInFlight, stream.request.concurrency], [[], 7, 2]);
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

test("what the server says is lost is cancelled, or never handed out", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context);
  stream.deliver("a", "b", "c");
  const held = await take(subscription);
  const { signal } = held;
  const aborted = new Promise((resolve) => signal.addEventListener("abort", resolve));
  const lost = (receipt: string) => ({ receipt, reason: Reason.SUPERSEDED });
  // An empty answer only keeps the stream open.
  stream.send({});
  stream.send({ lost: [lost("a"), lost("b"), lost("unknown")] });
  await aborted;
  assert.match(String(signal.reason), /the lease was lost: another consumer got the message/);
  assert.equal((await take(subscription)).text(), "c");
});

test("a message whose lease is over is not handed out", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context, { autoExtend: false });
  const delivery = (receipt: string, ms: number) => ({ receipt, leaseRemaining: duration(ms) });
  stream.send({ deliveries: [delivery("over", 0), delivery("there", 600_000)] });
  assert.equal((await take(subscription)).receipt, "there");
});

test("a closed subscription gives back what it did not hand out, and keeps the rest until it is settled", TIMEOUT, async (context) => {
  const { subscription, streams, stream, acked } = await subscribed(context);
  stream.deliver("a", "b", "c");
  const held = await take(subscription);
  const closed = subscription.close();
  const { request, left } = await streams.next();
  // The server gives the others of the session back, and this stream gets none.
  assert.deepEqual([request.session, request.receipts, request.closing], [stream.request.session, ["a"], true]);
  await stream.left;
  await closed;
  assert((await subscription.next()).done);
  assert(!held.signal.aborted);
  await held.ack();
  await left;
  assert.deepEqual(acked, ["a"]);
});

test("leaving the loop closes the subscription", TIMEOUT, async (context) => {
  const { subscription, stream, acked } = await subscribed(context);
  stream.deliver("a");
  for await (const job of subscription) {
    await job.ack();
    break;
  }
  await stream.left;
  assert.deepEqual(acked, ["a"]);
});

test("its signal ends a subscription at once, with what the application works on", TIMEOUT, async (context) => {
  const cancel = new AbortController();
  const { subscription, stream } = await subscribed(context, { signal: cancel.signal });
  stream.deliver("a", "b");
  const held = await take(subscription);
  cancel.abort();
  await stream.left;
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
  await stream.left;
  await closed;
});

test("messages without a receipt are nobody else's: they are handed out whatever happens", TIMEOUT, async (context) => {
  const { subscription, stream } = await subscribed(context);
  stream.deliver("a");
  await take(subscription);
  stream.send({ deliveries: [{ sequence: 2n }, { sequence: 3n }, { receipt: "b" }] });
  assert.equal((await take(subscription)).sequence, 2n);
  void subscription.close();
  assert.equal((await take(subscription)).sequence, 3n);
  assert((await subscription.next()).done);
});

test("a subscription whose first open meets a server that is going away goes on trying", TIMEOUT, async (context) => {
  const streams = new Streams();
  const client = await Client.connect(await serve(context, { subscribe: streams.subscribe }, 2));
  const subscription = client.subscribe("q");
  (await streams.next()).deliver("a");
  assert.equal((await take(subscription)).text(), "a");
  await client.close();
});

test("what can't pass by itself ends a subscription", TIMEOUT, async (context) => {
  for (const [code, reason] of [
    [Code.NotFound, "QUEUE_NOT_FOUND"],
    [Code.PermissionDenied, "PERMISSION_MISSING"],
  ] as const) {
    const { subscription, stream } = await subscribed(context);
    stream.deliver("a");
    const held = await take(subscription);
    stream.send(refusal(code, reason));
    await assert.rejects(subscription.next(), { reason });
    assert(held.signal.aborted);
  }
});

test("options that can't be sent end a subscription", TIMEOUT, async (context) => {
  const client = await connect(context, await serve(context, {}));
  for (const options of [{ maxInFlight: 1.5 }, { maxInFlightBytes: 1.5 }, { leaseDurationMs: NaN }]) {
    await assert.rejects(client.subscribe("q", options).next(), { code: "INVALID_ARGUMENT", unprocessed: true });
  }
});

test("a certificate that is not accepted ends subscriptions and calls at the first try", TIMEOUT, async (context) => {
  const streams = new Streams();
  const { url, become, connections } = await serveSecurely(context, OURS, { subscribe: streams.subscribe });
  const client = await Client.connect({ url, ca: OURS.cert });
  const subscription = client.subscribe("q");
  (await streams.next()).deliver("a");
  await take(subscription);
  assert.equal(connections(), 1);
  become(ANOTHER);
  const refused = { code: "UNAVAILABLE", unprocessed: true, message: /certificate; the profile's `ca` is not what signed/ };
  await assert.rejects(subscription.next(), refused);
  assert.equal(connections(), 2);
  await assert.rejects(client.publish("q", "x"), refused);
  assert.equal(connections(), 3);
  await client.close();
});

test("leases are extended in time however the clocks differ", TIMEOUT, async (context) => {
  const hour = 3_600_000;
  const there = (ms: number) => timestampFromMs(Date.now() + ms);
  const streams = new Streams();
  let answer: (request: ExtendRequest) => void;
  const extended = new Promise<ExtendRequest>((resolve) => (answer = resolve));
  const extend = (request: ExtendRequest) => {
    answer(request);
    return {};
  };
  const begun = performance.now();
  const client = await Client.connect(await serve(context, { subscribe: streams.subscribe, extend }));
  client.subscribe("q");
  const leaseRemaining = duration(4_000);
  const ahead = { receipt: "a", leaseExpiresAt: there(hour), leaseRemaining };
  const behind = { receipt: "b", leaseExpiresAt: there(-hour), leaseRemaining };
  (await streams.next()).send({ deliveries: [ahead, behind] });
  const { receipts, leaseDuration } = await extended;
  assert.deepEqual([receipts, leaseDuration?.seconds], [["a", "b"], 4n]);
  assert.ok(performance.now() - begun > 1_000, "at half their time");
  await client.close();
});
