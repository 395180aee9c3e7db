// Connecting: timeouts, errors, failover, and what a lost connection leaves behind.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { parseAddresses } from "../src/address.js";
import { Client } from "../src/client.js";
import { Credentials } from "../src/credentials.js";
import type { BbqError } from "../src/error.js";
import type { Http2Connection } from "../src/http2.js";
import { Nodes } from "../src/nodes.js";
import { FIRST, SECOND } from "./certificates.js";
import {
  connect as connectClient,
  gate,
  serve,
  serveSecurely,
  serveStreams,
  serveWithResets,
  Streams,
} from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/** A server that accepts connections and never responds. Returns its URL and the accepted sockets. */
async function silent(context: TestContext): Promise<{ url: string; sockets: Socket[] }> {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    socket.on("error", () => {}).resume();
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

/** A proxy whose established connections can be frozen and thawed. With `all`, so can new ones. */
async function freezable(context: TestContext, target: string) {
  const sockets: Socket[] = [];
  let isFrozen = false;
  const server = createServer((socket) => {
    const backend = connect(Number(new URL(target).port), "127.0.0.1");
    for (const side of [socket, backend]) sockets.push(side.on("error", () => {}));
    socket.on("data", (data) => backend.write(data));
    backend.on("data", (data) => socket.write(data));
    if (isFrozen) backend.pause();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    for (const socket of sockets) socket.destroy();
    server.close();
  });
  const freeze = (which: "established" | "all") => {
    isFrozen = which === "all";
    for (const socket of sockets) socket.pause();
  };
  const thawFirst = () => sockets.slice(0, 2).forEach((socket) => socket.resume());
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, server, freeze, thawFirst };
}

function nodesAt(context: TestContext, url: string): Nodes {
  const nodes = new Nodes(parseAddresses(url), new Credentials({ url }));
  context.after(() => nodes.close());
  // Connections leave it to their users to keep the process running.
  const listening = createServer().listen(0, "127.0.0.1");
  context.after(() => listening.close());
  return nodes;
}

async function connected(nodes: Nodes): Promise<Http2Connection> {
  await new Promise<void>((resolve) => {
    const stop = nodes.connect((failure) => failure ?? (stop(), resolve()));
  });
  return nodes.current!;
}

/** Opens a stream that stays open. */
async function openStream(nodes: Nodes) {
  return (await nodes.request("POST", "/", {})).on("error", () => {});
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
  // The pause before the second attempt is drawn once the first has started.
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
  const urls = `${url},${await serve(context, { ack: () => ({}) })}`;
  // With mock timers, the first attempt never times out.
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const connecting = Client.connect(urls, { waitMs: 0 });
  while (sockets.length === 0) await turn();
  assert(!sockets[0]!.readableEnded, "the first attempt was aborted");
  context.mock.timers.tick(300);
  const client = await connecting;
  assert.deepEqual(await client.ack("q", ["r"]), []);
  assert.equal(sockets.length, 1);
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
  // With mock timers, a slow handshake never loses its head start.
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const urls = await Promise.all([1, 2, 3].map(() => serve(context, {})));
  const nodes = nodesAt(context, urls.join());
  const used: unknown[] = [];
  for (let connections = 0; connections < 4; connections++) {
    const connection = await connected(nodes);
    const stream = await openStream(nodes);
    const { session } = stream;
    used.push(session?.socket.remotePort);
    const gone = new Promise((resolve) => session?.once("close", resolve));
    connection.abandon();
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
    const nodes = nodesAt(context, await serve(context, {}));
    for (let calls = 0; calls < 3; calls++) {
      await connected(nodes);
      const stream = await openStream(nodes);
      stream.session?.destroy(new Error("silent"));
      await assert.rejects(openStream(nodes), { code: Code.Unavailable });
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

test("a node is replaced after five silent ticks, but not while it answers", TIMEOUT, async (context) => {
  const url = await serveStreams(context, () => {});
  const proxy = await freezable(context, url);
  context.mock.timers.enable({ apis: ["setInterval", "setTimeout"] });
  for (const isFrozen of [true, false]) {
    const nodes = nodesAt(context, `${proxy.url},${url}`);
    const first = await connected(nodes);
    const session = (await openStream(nodes)).session!;
    if (isFrozen) proxy.freeze("established");
    for (let ticks = 0; ticks < (isFrozen ? 5 : 20); ticks++) {
      assert(!first.isSilent);
      context.mock.timers.tick(250);
      // Pings are answered in order, so the keepalive's is answered by the time this one is.
      if (!isFrozen && ticks % 3 === 2) await new Promise((resolve) => session.ping(resolve));
    }
    assert.equal(first.isSilent, isFrozen);
    if (isFrozen) await new Promise((resolve) => session.once("close", resolve));
    assert.equal(nodes.current?.address.url, isFrozen ? url : proxy.url);
    nodes.close();
  }
});

test("a frozen server keeps its connection if that speaks before a new one", TIMEOUT, async (context) => {
  const proxy = await freezable(context, await serveStreams(context, () => {}));
  context.mock.timers.enable({ apis: ["setInterval", "setTimeout"] });
  const nodes = nodesAt(context, proxy.url);
  const first = await connected(nodes);
  const stream = await openStream(nodes);
  proxy.freeze("all");
  while (!first.isSilent) context.mock.timers.tick(250);
  const [rival] = (await once(proxy.server, "connection")) as [Socket];
  const dropped = new Promise((resolve) => rival.once("close", resolve));
  proxy.thawFirst();
  await new Promise((resolve) => stream.session!.ping(resolve));
  context.mock.timers.tick(250);
  await dropped;
  assert.equal(nodes.current, first);
  assert(!stream.closed);
});

test("a fresh attempt starts every 500 ms beside those that hang", TIMEOUT, async (context) => {
  const { url, sockets } = await silent(context);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  nodesAt(context, url).connect(() => {});
  for (let count = 1; count <= 5; count++) {
    while (sockets.length < count) await turn();
    context.mock.timers.tick(500);
  }
  assert(sockets.every((socket) => !socket.readableEnded));
});

test("a name is resolved until it exists, and all of its addresses are tried", TIMEOUT, async (context) => {
  const { port } = new URL(await serve(context, { ack: () => ({}) }));
  // At the same port, this address accepts and says nothing, and 127.0.0.3 refuses.
  const mute = createServer((socket) => socket.on("error", () => {}).unref());
  await once(mute.listen(Number(port), "127.0.0.2"), "listening");
  context.after(() => mute.close());
  const addresses = [3, 2, 1].map((last) => ({ address: `127.0.0.${last}`, family: 4 }));
  const { mock } = context.mock.method(dns, "lookup", async () => addresses);
  mock.mockImplementationOnce(() => Promise.reject(new Error("getaddrinfo ENOTFOUND")));
  const client = await connectClient(context, `http://localhost:${port}`);
  assert.deepEqual(await client.ack("q", ["r"]), []);
});

test("a certificate error wins over a refused connection", TIMEOUT, async (context) => {
  const { url } = await serveSecurely(context, SECOND, {});
  const connecting = Client.connect({ url: `https://127.0.0.1:1,${url}`, ca: FIRST.cert });
  await assert.rejects(connecting, { message: /CA is not trusted/ });
});

test("an IP literal must be among the names of the certificate", TIMEOUT, async (context) => {
  const { port } = new URL((await serveSecurely(context, FIRST, {})).url);
  const proxy = createServer((socket) => {
    const backend = connect(Number(port), "127.0.0.1");
    for (const side of [socket, backend]) side.on("error", () => {});
    socket.pipe(backend).pipe(socket);
  });
  await once(proxy.listen(0, "127.0.0.2"), "listening");
  context.after(() => proxy.close());
  const url = `https://127.0.0.2:${(proxy.address() as AddressInfo).port}`;
  await assert.rejects(Client.connect({ url, ca: FIRST.cert }), {
    message: /127.0.0.2 is not among the names/,
  });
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
