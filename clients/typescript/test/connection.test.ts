// Connecting: timeouts, errors, failover, and what a lost connection leaves behind.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import type { BbqError } from "../src/error.js";
import { Nodes } from "../src/nodes.js";
import { connect as connectClient, gate, serve, serveWithResets, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/** A server that accepts connections and never responds. Returns its URL and the accepted sockets. */
async function silent(context: TestContext): Promise<{ url: string; sockets: Socket[] }> {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    socket.on("error", () => {});
    sockets.push(socket);
  });
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => {
    for (const socket of sockets) socket.destroy();
    server.close();
  });
  return { url: `https://127.0.0.1:${(server.address() as AddressInfo).port}`, sockets };
}

test("a connection attempt without a response fails as unprocessed after 5 s", async (context) => {
  const { url } = await silent(context);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  let over = false;
  const failed = Client.connect(url, { waitMs: 0 }).then(
    () => assert.fail("it connected"),
    (error: BbqError) => {
      over = true;
      return error;
    },
  );
  context.mock.timers.tick(4_999);
  for (let turns = 0; turns < 100; turns++) await turn();
  assert(!over, "it failed too early");
  context.mock.timers.tick(1);
  const { code, unprocessed, message } = await failed;
  assert.deepEqual([code, unprocessed], ["UNAVAILABLE", true]);
  assert.equal(message, `cannot reach ${url}: no response within 5 s; is the server running there?`);
});

test("connecting waits for the server to start", TIMEOUT, async (context) => {
  const server = Number(new URL(await serve(context, { ack: () => ({}) })).port);
  const proxy = createServer((socket) => {
    const backend = connect(server, "127.0.0.1");
    for (const side of [socket, backend]) side.on("error", () => {});
    socket.pipe(backend).pipe(socket);
  });
  proxy.listen(0, "127.0.0.1");
  await once(proxy, "listening");
  const { port } = proxy.address() as AddressInfo;
  proxy.close();
  await once(proxy, "close");
  context.after(() => proxy.close());
  // The backoff calls Math.random after a failed attempt.
  context.mock.method(Math, "random", () => {
    if (!proxy.listening) proxy.listen(port, "127.0.0.1");
    return 1;
  });
  const client = await Client.connect(`http://127.0.0.1:${port}`);
  assert.deepEqual(await client.ack("q", ["r"]), []);
  await client.close();
});

test("without a server, streams fail at once and calls at their deadline, as unprocessed", async () => {
  const closedPort = "http://127.0.0.1:1";
  const expected = {
    code: "UNAVAILABLE",
    unprocessed: true,
    message: /^cannot reach .*; is the server running\? start it with `bbq serve`/,
  };
  await assert.rejects(Client.connect(closedPort, { waitMs: 0 }), expected);
  const client = Client.connectLazily(closedPort).withDeadline(100);
  await assert.rejects(client.publish("q", "x"), { ...expected, message: /; nothing was stored$/ });
  await assert.rejects(client.admin.watchStats({})[Symbol.asyncIterator]().next(), expected);
  await client.close();
});

test("a call that is not connected before its deadline says that nothing was sent", async (context) => {
  const { url } = await silent(context);
  const client = Client.connectLazily(url).withDeadline(50);
  const late = {
    code: "DEADLINE_EXCEEDED",
    unprocessed: true,
    message: /^no connection to .* before the deadline; nothing was stored$/,
  };
  await assert.rejects(client.publish("q", "x"), late);
  await client.close();
});

test("a call is retried until its deadline, without a limit on attempts", TIMEOUT, async (context) => {
  context.mock.method(Math, "random", () => 0);
  const client = await Client.connect(await serve(context, { ack: () => ({}) }, 50));
  assert.deepEqual(await client.ack("q", ["r"]), []);
  await client.close();
  const late = await Client.connect(await serve(context, {}, Infinity));
  const expected = { unprocessed: false, message: /; it is not known whether anything was changed$/ };
  await assert.rejects(late.withDeadline(50).ack("q", ["r"]), expected);
  await late.close();
});

test("the next node is used if the first refuses the connection", TIMEOUT, async (context) => {
  const client = await Client.connect(`http://127.0.0.1:1,${await serve(context, { ack: () => ({}) })}`, {
    waitMs: 0,
  });
  assert.deepEqual(await client.ack("q", ["r"]), []);
  await client.close();
});

test("the next node is tried in parallel if the first is silent", TIMEOUT, async (context) => {
  const { url, sockets } = await silent(context);
  const client = await Client.connect(`${url},${await serve(context, { ack: () => ({}) })}`, { waitMs: 0 });
  assert.deepEqual(await client.ack("q", ["r"]), []);
  assert.deepEqual(
    sockets.map((socket) => socket.readableEnded),
    [false],
    "the first attempt was aborted",
  );
  await client.close();
});

test("if no node can be reached, the error is that of the first", async () => {
  const expected = { code: "UNAVAILABLE", message: /^cannot reach http:\/\/127.0.0.1:1: / };
  await assert.rejects(Client.connect("http://127.0.0.1:1,http://127.0.0.1:2", { waitMs: 0 }), expected);
});

test("the client fails over from a node without a leader", TIMEOUT, async (context) => {
  const called: string[] = [];
  const ack = (node: string) => () => (called.push(node), {});
  const first = await serve(context, { ack: ack("first") }, 1, { "bbq-leader": "" });
  const client = await Client.connect(`${first},${await serve(context, { ack: ack("second") })}`);
  for (let calls = 0; calls < 2; calls++) assert.deepEqual(await client.ack("q", ["r"]), []);
  assert.deepEqual(called, ["second", "second"]);
  await client.close();
});

test("the next connection begins with the node after the one that was lost", TIMEOUT, async (context) => {
  const urls = await Promise.all([1, 2, 3].map(() => serve(context, {})));
  const nodes = new Nodes({ url: urls.join() });
  const used: unknown[] = [];
  for (let connections = 0; connections < 4; connections++) {
    assert.equal(await nodes.connect(), undefined);
    const stream = await nodes.request("GET", "/", {}, {});
    stream.on("error", () => {});
    const { session } = stream;
    used.push(session?.socket.remotePort);
    const gone = new Promise((resolve) => session?.once("close", resolve));
    // As a ping timeout does.
    session?.destroy(new Error("silent"));
    await gone;
  }
  assert.deepEqual(
    used,
    [0, 1, 2, 0].map((index) => Number(new URL(urls[index]!).port)),
  );
  nodes.close();
});

test(
  "a call on a connection that is being destroyed does not crash the process",
  TIMEOUT,
  async (context) => {
    const nodes = new Nodes({ url: await serve(context, {}) });
    for (let calls = 0; calls < 3; calls++) {
      const stream = await nodes.request("GET", "/", {}, {});
      stream.on("error", () => {});
      stream.session?.destroy(new Error("silent"));
    }
    // An unhandled error fails the test.
    for (let turns = 0; turns < 100; turns++) await turn();
    nodes.close();
  },
);

test("a connection that was closed during a call is not pinged", async (context) => {
  // With mock timers, `tick` throws any error of the client's timers.
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  const called = gate();
  const url = await serve(context, {
    receive: async (_, { signal }) => {
      called.open();
      await new Promise((resolve) => signal.addEventListener("abort", resolve));
      return { deliveries: [] };
    },
  });
  const client = await Client.connect(url);
  const dropConnections = {
    code: "CANCELLED",
    unprocessed: false,
    message: /^the client was closed during the call; it is not known/,
  };
  const call = assert.rejects(client.receive("q"), dropConnections);
  await called.opened;
  await client.close();
  await call;
  for (let turns = 0; turns < 100; turns++) {
    await turn();
    context.mock.timers.tick(1_000);
  }
});

test("a node is dropped after five silent ticks, but not while it answers", TIMEOUT, async (context) => {
  const url = await serve(context, {});
  const mute = (await silent(context)).url.replace("https", "http");
  context.mock.timers.enable({ apis: ["setInterval"] });
  for (const first of [url, mute]) {
    const nodes = new Nodes({ url: `${first},${first}` });
    const session = (await nodes.request("POST", "/", {}, {})).on("error", () => {}).session!;
    for (let ticks = 0; ticks < (first === url ? 20 : 5); ticks++) {
      assert(!session.destroyed);
      context.mock.timers.tick(250);
      // Pings are answered in order, so the keepalive's is answered by the time this one is.
      if (first === url && ticks % 3 === 2) await new Promise((resolve) => session.ping(resolve));
    }
    assert.equal(session.destroyed, first === mute);
    nodes.close();
  }
});

// A proxy resets its streams when it loses the server.
test("a reset is a lost connection, but an INTERNAL status fails a publish", TIMEOUT, async (context) => {
  const streams = new Streams();
  const calls: bigint[] = [];
  const { url, reset } = await serveWithResets(context, {
    subscribe: streams.subscribe,
    publish: ({ requestSequence }) => {
      if (calls.push(requestSequence) > 1) throw new ConnectError("a mistake", Code.Internal);
      reset();
      return {};
    },
  });
  const client = await connectClient(context, url);

  const subscription = client.subscribe("q");
  (await streams.next()).deliver("a");
  await subscription.next();
  reset();
  assert.deepEqual((await streams.next()).request.receipts, ["a"]);

  await assert.rejects(client.publish("q", "b"), {
    code: "INTERNAL",
    message: /a mistake/,
    unprocessed: false,
  });
  assert.deepEqual(calls, [1n, 1n]);
});
