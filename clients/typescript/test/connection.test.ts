// Connecting, and which failed calls are repeated.

import assert from "node:assert/strict";
import { once } from "node:events";
import { constants } from "node:http2";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test } from "node:test";

import { status as Code } from "@grpc/grpc-js";

import { Client } from "../src/index.js";
import { QueueService } from "../src/proto.js";
import { FIRST, SECOND } from "./certificates.js";
import {
  type Call,
  createQueue,
  loseAnswer,
  NOWHERE,
  page,
  peek,
  profile,
  Proxy,
  refuse,
  server,
  setUp,
  TIMEOUT,
  until,
} from "./server.js";

test("without a server, a call fails at its deadline and says that nothing was stored", TIMEOUT, async () => {
  const client = Client.connectLazily(NOWHERE).withDeadline(1_000);
  const message = /cannot reach .*ECONNREFUSED.*bbq serve.*nothing was stored/;
  await assert.rejects(client.publish("q", "x"), { code: "UNAVAILABLE", unprocessed: true, message });
  await assert.rejects(Client.connect(NOWHERE, { waitMs: 0 }), { code: "UNAVAILABLE" });
});

test("connecting waits for the server to start", TIMEOUT, async (context) => {
  const first = await Proxy.start(context);
  first.stop();
  await assert.rejects(Client.connect(first.url, { waitMs: 0 }));
  const connecting = first.connect();
  await Proxy.start(context, undefined, Number(new URL(first.url).port));
  await connecting;
});

test("addresses that refuse or stay silent are passed over", TIMEOUT, async (context) => {
  const sockets: Socket[] = [];
  const silent = createServer((socket) => sockets.push(socket));
  await once(silent.listen(0, "127.0.0.1"), "listening");
  context.after(() => [silent.close(), ...sockets.map((socket) => socket.destroy())]);
  const proxy = await Proxy.start(context);
  const url = [NOWHERE, `http://127.0.0.1:${(silent.address() as AddressInfo).port}`, proxy.url].join();
  await (await proxy.connect({ url })).listTopics();
});

test("a transport failure moves the client to the next address", TIMEOUT, async (context) => {
  const [first, second] = [await Proxy.start(context), await Proxy.start(context)];
  first.onCall = page(502);
  await (await second.connect({ url: `${first.url},${second.url}` })).publish(await createQueue(), "x");
  assert.deepEqual([first.calls.length, second.calls.length], [1, 1]);
});

test("allowPlaintext reaches any host by its name, without credentials", TIMEOUT, async (context) => {
  const proxy = await Proxy.start(context);
  proxy.onCall = page(502);
  // 0.0.0.0 does not count as loopback, but the kernel connects it to 127.0.0.1.
  const url = proxy.url.replace("127.0.0.1", "0.0.0.0");
  const client = Client.connectLazily({ url, ca: "/nowhere/ca.pem", allowPlaintext: true });
  await assert.rejects(client.receive("q"), { code: "UNAVAILABLE" });
  await client.close();
  const { headers } = proxy.calls[0]!;
  assert.equal(`${headers[":scheme"]}://${headers[":authority"]}`, url);
  assert.equal(headers.authorization, undefined);
});

test("the nodes that a cluster names are dialled only with discovery", TIMEOUT, async (context) => {
  const [first, second] = [await Proxy.start(context, FIRST), await Proxy.start(context, FIRST)];
  first.responseHeaders = { "bbq-nodes": [first, second].map(({ url }) => new URL(url).host).join() };
  const plain = await first.connect({ ca: FIRST.cert });
  const discovering = await first.connect({ ca: FIRST.cert, discovery: true });
  for (const client of [plain, discovering]) await client.listTopics();
  first.stop();
  await assert.rejects(plain.withDeadline(1_000).listTopics(), { code: "UNAVAILABLE" });
  assert.equal(second.connections, 0);
  await discovering.listTopics();
});

test(
  "a certificate error is not waited for, and wins over a refused connection",
  TIMEOUT,
  async (context) => {
    const { url } = await Proxy.start(context, FIRST);
    const expected = { code: "UNAVAILABLE", message: /its CA is not trusted/ };
    const client = Client.connectLazily({ url: `${url},https://127.0.0.1:1`, ca: SECOND.cert });
    await assert.rejects(client.withDeadline(600_000).publish("q", "x"), expected);
    await assert.rejects(client.subscribe("q").next(), expected);
    const otherName = { url: url.replace("127.0.0.1", "localhost"), ca: FIRST.cert };
    await assert.rejects(Client.connect(otherName, { waitMs: 600_000 }), expected);
  },
);

test("an IP address must be among the names of the certificate", TIMEOUT, async (context) => {
  const proxy = await Proxy.start(context, FIRST);
  const other = createServer((socket) => proxy.listener.emit("connection", socket));
  await once(other.listen(0, "127.0.0.2"), "listening");
  context.after(() => other.close());
  const url = `https://127.0.0.2:${(other.address() as AddressInfo).port}`;
  await assert.rejects(Client.connect({ url, ca: FIRST.cert }), /127\.0\.0\.2 is not among the names/);
});

test("proxy variables are ignored", TIMEOUT, async (context) => {
  const environment = process.env;
  context.after(() => (process.env = environment));
  process.env = { grpc_proxy: NOWHERE, https_proxy: NOWHERE };
  await (await Client.connect(profile, { waitMs: 0 })).close();
});

test("a proxy's page is a transport failure, and leaves the connection open", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  for (const status of [200, 404, 500, 502]) {
    proxy.intercept("Publish", page(status), 2);
    await client.publish(queue, String(status));
    // Receive is not idempotent, so it is sent once.
    proxy.intercept("Receive", page(status), 1);
    await assert.rejects(client.receive(queue), {
      code: "UNAVAILABLE",
      reason: undefined,
      unprocessed: false,
    });
  }
  assert.deepEqual(await peek(queue), ["200", "404", "500", "502"]);
  assert.equal(proxy.connections, 1);
});

test("a publish or transaction whose answer is lost is applied once", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.intercept("Publish", loseAnswer, 2);
  await client.publish(queue, "published");
  proxy.intercept("Transact", loseAnswer, 2);
  await client.transact({ publishes: [{ to: queue, messages: ["transacted"] }] });
  assert.deepEqual(await peek(queue), ["published", "transacted"]);
});

test("a refusal after an attempt with an unknown outcome leaves it unknown", TIMEOUT, async (context) => {
  const { proxy, client } = await setUp(context);
  await assert.rejects(client.publish("none", "x"), { unprocessed: true, message: /nothing was stored$/ });
  proxy.intercept("Publish", page(502), 1);
  await assert.rejects(client.publish("none", "x"), { reason: "QUEUE_NOT_FOUND", unprocessed: false });
});

test("a delete whose answer is lost succeeds, and a purge is not repeated", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.intercept("PurgeQueue", loseAnswer);
  await assert.rejects(client.admin.purgeQueue({ name: queue }), { code: "UNAVAILABLE", unprocessed: false });
  proxy.intercept("DeleteQueue", loseAnswer, 1);
  await client.admin.deleteQueue({ name: queue });
  await assert.rejects(client.admin.deleteQueue({ name: queue }), { reason: "QUEUE_NOT_FOUND" });
});

test("the attempts of admin calls and cancellations are numbered", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.intercept("CancelMessage", loseAnswer, 1);
  await client.publish(queue, { body: "x", id: "job" });
  await client.cancelMessage(queue, "job");
  proxy.intercept("DeleteQueue", loseAnswer, 1);
  await client.admin.deleteQueue({ name: queue });
  const headers = proxy.calls.slice(-5).map((call) => String(call.headers["bbq-attempt"] ?? ""));
  const [cancel, remove] = [headers[1]!, headers[3]!].map((header) => header.split(".")[0]);
  assert.deepEqual(headers, ["", `${cancel}.1`, `${cancel}.2`, `${remove}.1`, `${remove}.2`]);
  assert.notEqual(cancel, remove);
});

test("a stream that the server refuses is sent again, whatever the call", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.intercept("Receive", ({ stream }) => stream.close(constants.NGHTTP2_REFUSED_STREAM), 1);
  assert.deepEqual(await client.receive(queue), []);
});

test("a call ends at its deadline, or when the client is closed", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.onCall = () => {};
  await assert.rejects(client.withDeadline(200).ack(queue, ["r"]), { code: "DEADLINE_EXCEEDED" });
  const cancelled = assert.rejects(client.receive(queue), { code: "CANCELLED", unprocessed: false });
  await until(() => proxy.requests(QueueService.method.receive).length === 1);
  await client.close();
  await cancelled;
  await assert.rejects(client.receive(queue), { code: "CANCELLED", unprocessed: true });
});

test("a call that reaches its deadline after NO_LEADER reports that error", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.onCall = (call) => proxy.calls.length === 1 && refuse(call, Code.UNAVAILABLE, "NO_LEADER");
  const publish = (ms: number) => client.withDeadline(ms).publish(queue, { body: "x", orderingKey: "k" });
  const whole = assert.rejects(publish(5_000), { reason: "NO_LEADER", unprocessed: false });
  const shared = assert.rejects(publish(4_000), { reason: "NO_LEADER", unprocessed: false });
  await new Promise((resolve) => process.nextTick(resolve));
  const unsent = assert.rejects(publish(4_000), { reason: "NO_LEADER", unprocessed: true });
  await Promise.all([whole, shared, unsent]);
  await assert.rejects(publish(200), { code: "DEADLINE_EXCEEDED" });
});

test("the refusal of one call does not replace the answer to another", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  proxy.onCall = (call) => proxy.calls.length > 1 && refuse(call, Code.UNAVAILABLE, "NO_LEADER", 3600n);
  const held = assert.rejects(client.publish(queue, "x"), { reason: "DEADLINE_EXCEEDED" });
  await until(() => proxy.calls.length === 1);
  await assert.rejects(client.listTopics(), { reason: "NO_LEADER" });
  refuse(proxy.calls[0]!, Code.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED", 3600n);
  await held;
});

test("a stream of AdminService runs until its signal aborts", TIMEOUT, async () => {
  const stop = new AbortController();
  const watch = async () => {
    for await (const _ of server.client.admin.watchStats({}, { signal: stop.signal })) stop.abort();
  };
  await assert.rejects(watch, { code: "CANCELLED" });
});

test("a timeout names the error of the attempt before it", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const fail = ({ stream }: Call) => {
    const status = { "grpc-status": Code.UNAVAILABLE, "grpc-message": "no healthy upstream" };
    stream.respond({ "content-type": "application/grpc", ...status }, { endStream: true });
  };
  await client.publish(queue, "x");
  const hasty = client.withDeadline(2_000);
  const { value: job } = await hasty.subscribe(queue).next();
  // Each method fails once, and then gets no answer.
  const failed = new Set<string>();
  proxy.onCall = (call) => {
    if (!failed.has(call.method)) fail(call);
    failed.add(call.method);
  };
  // This call outlasts the message that shares it.
  const patient = client.withDeadline(4_000).publish(queue, "x");
  const waits = [
    patient,
    hasty.publish(queue, "x"),
    hasty.ensureQueue(queue),
    hasty.waitForMessage(queue, "id", { timeoutMs: 2_000 }),
    job.ack(),
  ];
  const expected = { code: "DEADLINE_EXCEEDED", message: /; previous error: .*no healthy upstream/ };
  await Promise.all(waits.map((wait) => assert.rejects(wait, expected)));
  proxy.restore();
  proxy.dropConnections();
});
