// How a worker reads a handler's end: nacks and their reasons, middleware, and JSON bodies.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { IncomingMessage } from "node:http";
import { Socket } from "node:net";
import { Readable } from "node:stream";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { runInThisContext } from "node:vm";

import { nackFor, stackTrace } from "../src/failure.js";
import { type Handler, json, type Middleware, Permanent, RetryAfter, Snooze } from "../src/index.js";
import { defaultConsumerName } from "../src/session.js";
import { runHandler, TestDelivery } from "../src/testing.js";
import { server, setUp } from "./server.js";

async function kind(handler: Handler, ...middleware: Middleware[]): Promise<string> {
  return (await runHandler(handler, new TestDelivery("x"), { middleware })).kind;
}

async function failLater(): Promise<void> {
  await turn();
  await turn();
  throw new Error("late");
}

test("a wrapped Permanent, RetryAfter or Snooze still steers the nack", () => {
  const wrapped = (cause: unknown) => new Error("outer", { cause: new Error("inner", { cause }) });
  assert.equal(nackFor(wrapped(new Permanent())).deadLetter, true);
  assert.equal(nackFor(wrapped(new RetryAfter(5))).delayMs, 5);
  assert.deepEqual(nackFor(wrapped(new Snooze(5))), { delayMs: 5, snooze: true });
  assert.equal(nackFor(new RetryAfter(5, "", { cause: new Permanent() })).deadLetter, undefined);
  assert.equal(nackFor(new AggregateError([new Permanent(), wrapped(new Permanent())])).deadLetter, true);
  assert.equal(nackFor(new AggregateError([new Permanent(), new Error()])).deadLetter, undefined);
});

test("a long message leaves room for the innermost frame and the cause", () => {
  class StockError extends Error {}
  const reserve = () => new StockError(`two\nlines ${"é".repeat(2_000)}`, { cause: "the root" });
  const nested = (depth: number): Error => (depth === 0 ? reserve() : nested(depth - 1));
  const error = nested(20);
  const { reason = "" } = nackFor(error);
  const lines = reason.split("\n");
  assert.equal(lines[0], `StockError: two lines ${"é".repeat(251)}`);
  assert.match(lines[1]!, /^ {2}at reserve /);
  assert.equal(lines.at(-1), "Caused by: the root");
  assert(Buffer.byteLength(reason) <= 1_024);
  assert(stackTrace(error).includes(error.message.replace("\n", "\\n")), "the log has the whole message");
});

test("a message that was added to cannot forge a frame", () => {
  for (const wrap of [(text: string) => `order 7: ${text}`, (text: string) => `${text} (order 7)`]) {
    const error = new Error("bad\n    at first (app.js:1:1)\n    at second (app.js:2:1)");
    // V8 writes the stack's text when it is first read.
    void error.stack;
    error.message = wrap(error.message);
    for (const text of [stackTrace(error), nackFor(error).reason ?? ""]) {
      assert.doesNotMatch(text, /^\s+at (first|second)/m);
      assert.match(text, /^ {2}at .*failure\.test/m);
    }
  }
});

test("a stored trace has the handler's frames, even from deep inside a library", async (context) => {
  const { client, queue } = await setUp(context, { maxAttempts: 1 });
  const source = `(function query(depth) {
    if (depth === 0) throw new Error("x".repeat(2000));
    return [depth - 1].map(query);
  })`;
  const query = runInThisContext(source, { filename: `/${"long/".repeat(80)}node_modules/orm/index.js` });
  const loadUser = () => query(30);
  const sendMail = () => loadUser();
  void client.work(queue, sendMail, { onError() {} });
  await client.publish(queue, { body: "", id: "a" });
  const { lastError } = await client.waitForMessage(queue, "a");
  assert.match(lastError, /at query .*orm\/index\.js:2[^]*at loadUser .*\n {2}at sendMail /);
  await client.close();
});

test("the default consumer name fits the server's limit and keeps the process id", (context) => {
  const [, script] = process.argv;
  context.after(() => (process.argv[1] = script!));
  process.argv[1] = `/srv/${"é".repeat(200)}.js`;
  assert.match(defaultConsumerName(), new RegExp(`^é+@.+:${process.pid}$`));
  assert(Buffer.byteLength(defaultConsumerName()) <= 128);
});

test("work is found inside containers, and data is acked", async (context) => {
  const cycle: unknown[] = [];
  cycle.push(cycle, Promise.resolve(cycle));
  const running = spawn("cat");
  context.after(() => running.kill());
  const unfinished: Record<string, Handler> = {
    thenable: () => ({
      then: (resolve: () => void, reject: () => void) => failLater().then(resolve, reject),
    }),
    asyncGenerator: async () => (async function* () {})(),
    curried: () => () => {},
    functions: () => [async () => {}],
    generators: () => [(function* () {})()],
    nested: () => [[failLater()]],
    set: () => new Set([failLater()]),
    map: () => new Map([[1, failLater()]]),
    object: () => ({ result: failLater() }),
    resolved: () => [Promise.resolve([failLater()])],
    mixed: () => [() => {}, failLater()],
    last: () => [...new Array(200_000).fill(0), failLater()],
    iterator: () => [1].values(),
    readable: () => Readable.from([1]),
    webStream: () => new ReadableStream(),
    child: () => running,
    nestedChild: () => ({ running }),
  };
  const data: Record<string, Handler> = {
    cycle: () => cycle,
    awaitedChild: () => {
      const child = spawn("true");
      return [child, once(child, "exit")];
    },
    rows: () => Array.from({ length: 200_000 }, (_, id) => ({ id })),
    fetchResponse: () => new Response("x"),
    httpResponse: () => new IncomingMessage(new Socket()),
    plainResponse: () => ({ body: Readable.from([1]), config: { transformRequest: [() => {}] } }),
    getter: () => Object.defineProperty({}, "body", { enumerable: true, get: () => assert.fail() }),
  };
  for (const [name, handler] of Object.entries(unfinished)) assert.equal(await kind(handler), "nacked", name);
  for (const [name, handler] of Object.entries(data)) assert.equal(await kind(handler), "acked", name);
});

test("a callback-style handler or a generator function is rejected", async () => {
  const callback = (_job: unknown, done: () => void) => done();
  for (const handler of [callback, function* () {}, async function* () {}, undefined])
    await assert.rejects(server.client.work("q", handler as never), { code: "INVALID_ARGUMENT" });
});

test("a middleware can change how the handler ended", async () => {
  assert.equal(await kind(failLater, (_, next) => next().catch(() => {})), "acked");
  assert.equal(await kind(failLater, (_, next) => next().catch(() => new Permanent())), "dead-lettered");
  assert.equal(await kind(failLater, () => {}), "acked");
  assert.equal(await kind(() => {}, failLater), "nacked");
});

test("a middleware that does not wait for the handler cannot ack its work", async () => {
  assert.equal(await kind(failLater, (_, next) => void next()), "nacked");
  assert.equal(await kind(failLater, (_, next) => void next().catch(() => {})), "nacked");
});

test("a failure counts if the middleware ignores `next` and outlasts the handler", async () => {
  const fails = () => Promise.reject(new Error("early"));
  const ignores: Middleware = (_, next) => (void next(), turn());
  const catchesLater: Middleware = async (_, next) => {
    const result = next();
    await turn();
    try {
      await result;
    } catch {
      // This overrules the handler.
    }
  };
  assert.equal(await kind(fails, ignores), "nacked");
  assert.equal(await kind(() => {}, ignores), "acked");
  assert.equal(await kind(fails, catchesLater), "acked");
});

test("a chain on `next` that the middleware drops does not hide the handler's failure", async () => {
  const fails = () => Promise.reject(new Error("early"));
  assert.equal(await kind(fails, (_, next) => (void next().then(() => {}), turn())), "nacked");
  assert.equal(await kind(fails, (_, next) => (void next().finally(() => {}), turn())), "nacked");
  assert.equal(
    await kind(fails, (_, next) =>
      next()
        .then(() => {})
        .catch(() => {}),
    ),
    "acked",
  );
});

test("a middleware that throws early still waits for the handler", async () => {
  let hasEnded = false;
  const handler = () =>
    turn()
      .then(turn)
      .then(() => (hasEnded = true));
  assert.equal(await kind(handler, (_, next) => (void next(), Promise.reject(new Error()))), "nacked");
  assert(hasEnded);
});

test("a middleware in the style of Express is rejected", async () => {
  const express = (_request: unknown, _response: unknown, next: () => void) => next();
  await assert.rejects(kind(failLater, express as never), { code: "INVALID_ARGUMENT" });
});

test("a test delivery whose lease is lost stays unsettled", async () => {
  const job = new TestDelivery("x");
  assert.deepEqual(await runHandler(() => job.loseLease(), job), { kind: "unsettled" });
  assert(job.signal.aborted);
});

test("a value that JSON would change is refused", () => {
  const cycle: unknown[] = [];
  cycle.push(cycle);
  const odd = [
    undefined,
    NaN,
    Infinity,
    "\ud800",
    () => {},
    Symbol(),
    new Map(),
    turn(),
    new Date(NaN),
    cycle,
  ];
  for (const value of odd.flatMap((value) => [value, { nested: [value] }]))
    assert.throws(() => json(value), { code: "INVALID_ARGUMENT", message: /not JSON/ });
  assert.deepEqual(json({ at: new Date(0), absent: undefined }, { priority: 1, attributes: { a: "b" } }), {
    body: '{"at":"1970-01-01T00:00:00.000Z"}',
    priority: 1,
    attributes: { "content-type": "application/json", a: "b" },
  });
});

test("a body that is not UTF-8, or that the parser refuses, fails permanently", () => {
  assert.throws(() => new TestDelivery(Uint8Array.of(0x22, 0xff, 0x22)).json(), Permanent);
  assert.throws(() => new TestDelivery('"seven"').json((value) => BigInt(value as string)), Permanent);
  assert.equal(new TestDelivery('"7"').json(Number), 7);
});

test("a failed call has the frames of its caller, in the log and in the nack", async (context) => {
  const { client, queue } = await setUp(context);
  await client.publish(queue, "x");
  const [job] = await client.receive(queue);
  await server.client.admin.deleteQueue({ name: queue });
  const publisher = client.publisher("q");
  context.after(() => publisher.close().catch(() => {}));
  const callers = {
    transacts: () => job!.ackAndPublish("out", "x"),
    extends: () => job!.extend(1_000),
    acks: () => job!.ack(),
    publishes: () => client.publish("q", "x"),
    batches: () => publisher.publish("x"),
    administers: () => client.deleteTopic("t"),
  };
  for (const [name, call] of Object.entries(callers)) {
    const error = await call().catch((failure: unknown) => failure);
    for (const text of [stackTrace(error), nackFor(error).reason])
      assert.match(text ?? "", new RegExp(`^(Bbq|Receipt)Error: [^]*at ${name} .*failure\\.test`));
  }
});
