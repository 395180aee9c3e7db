// Workers: how messages are settled when handlers fail, leases are lost, or the worker stops.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { IncomingMessage } from "node:http";
import { Socket } from "node:net";
import { Readable } from "node:stream";
import { test, type TestContext } from "node:test";

import { Code } from "@connectrpc/connect";

import { type Delivery, logFailure } from "../src/delivery.js";
import { ReceiptFailureReason as Reason } from "../src/gen/bbq/v1/message_pb.js";
import type { NackRequest, TransactRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { type Handler, Permanent, RetryAfter, Snooze, type WorkOptions } from "../src/index.js";
import { bodies, connect, delivery, gate, statusError, serve, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

/** A worker on a scripted stream. `settled` logs the settlements, `reported` the calls of `onError`. */
async function working(
  context: TestContext,
  handler: Handler,
  options: WorkOptions = {},
  staleReceipt?: string,
) {
  const streams = new Streams();
  const settled: string[] = [];
  const waiting: (() => void)[] = [];
  const extension = { answer: Promise.resolve({}) };
  const respond = (receipts: string[], how: string) => {
    settled.push(...receipts.map((receipt) => `${receipt} ${how}`));
    for (const resolve of waiting.splice(0)) resolve();
    return {
      failures: receipts
        .filter((receipt) => receipt === staleReceipt)
        .map((receipt) => ({ receipt, reason: Reason.SUPERSEDED })),
    };
  };
  const describe = ({ deadLetter, delay, snooze, reason }: NackRequest) =>
    [deadLetter ? "dead" : "nacked", delay && `after ${delay.seconds} s`, snooze && "snoozed", reason]
      .filter(Boolean)
      .join(" ")
      .replace(/(\n +at .*)+$/, "");
  const url = await serve(context, {
    subscribe: streams.subscribe,
    extend: () => extension.answer,
    ack: ({ receipts }) => respond(receipts, "acked"),
    nack: (request) => respond(request.receipts, describe(request)),
    transact: ({ acks, publishes, transactionId }: TransactRequest) => {
      const [publish] = publishes;
      assert.match(transactionId, /^[0-9a-f]{32}$/);
      if (publish!.target.value === "full") throw statusError(Code.ResourceExhausted, "QUEUE_FULL");
      respond(acks[0]!.receipts, `acked for ${publish!.target.value} ${bodies(publish!)}`);
      return { publishes: [{ results: [{ sequence: 1n }] }] };
    },
  });
  const client = await connect(context, url);
  const reported: string[] = [];
  const onError = (error: unknown, job: Delivery) => void reported.push(`${job.receipt} ${String(error)}`);
  // With a `maxInFlight`, messages are not returned however long they wait.
  const done = client.work("q", handler, { onError, leaseDurationMs: 600_000, maxInFlight: 100, ...options });
  const until = async (count: number) => {
    while (settled.length < count) await new Promise<void>((resolve) => waiting.push(resolve));
  };
  return { streams, stream: await streams.next(), settled, until, reported, done, extension };
}

test("the handler's outcome decides the settlement", TIMEOUT, async (context) => {
  const ends: Record<string, Handler> = {
    returns: () => {},
    throws: () => {
      throw new Error("no such customer");
    },
    permanent: async () => {
      throw new Permanent("an empty body");
    },
    later: () => {
      throw new RetryAfter(60_000, "too many calls");
    },
    snoozes: () => Promise.reject(new Snooze(5_000)),
    itself: (job) => job.nack({ delayMs: 7_000 }),
    unawaited: (job) => void job.deadLetter("by hand"),
    publishes: (job) => job.ackAndPublish("results", "done"),
    full: (job) => job.ackAndPublish("full", "done"),
    // This value also makes the test's `onError` throw.
    odd: () => {
      throw { toString: null };
    },
  };
  const stop = new AbortController();
  const { stream, settled, until, reported, done } = await working(context, (job) => ends[job.text()]!(job), {
    signal: stop.signal,
  });
  stream.deliver(...Object.keys(ends));
  await until(10);
  stop.abort();
  await done;
  assert.deepEqual(settled.sort(), [
    "full nacked BbqError: rejected: QUEUE_FULL; nothing was stored",
    "itself nacked after 7 s",
    "later nacked after 60 s RetryAfter: too many calls",
    "odd nacked { toString: null }",
    "permanent dead Permanent: an empty body",
    "publishes acked for results done",
    "returns acked",
    "snoozes nacked after 5 s snoozed",
    "throws nacked Error: no such customer",
    "unawaited dead by hand",
  ]);
  assert.deepEqual(reported.map((line) => line.split(" ")[0]).sort(), [
    "full",
    "later",
    "permanent",
    "throws",
  ]);
});

test(
  "a job is acked only after the work that its handler returned has finished",
  TIMEOUT,
  async (context) => {
    const fail = async () => {
      await new Promise((resolve) => setImmediate(resolve));
      throw new Error("failed late");
    };
    const handlers: Record<string, Handler> = {
      thenable: () => ({ then: (resolve: () => void, reject: () => void) => fail().then(resolve, reject) }),
      promises: () => [1, fail()],
      generator: () => (function* () {})(),
      asyncGenerator: async () => (async function* () {})(),
      curried: () => () => {},
      values: () => [1, new Map()],
    };
    const stop = new AbortController();
    const handler: Handler = (job) => handlers[job.text()]!(job);
    const { stream, settled, until, done } = await working(context, handler, { signal: stop.signal });
    stream.deliver(...Object.keys(handlers));
    await until(6);
    stop.abort();
    await done;
    assert.deepEqual(settled.map((line) => line.split(/[,;]/)[0]).sort(), [
      "asyncGenerator nacked TypeError: the handler returned a generator",
      "curried nacked TypeError: the handler returned a function",
      "generator nacked TypeError: the handler returned a generator",
      "promises nacked Error: failed late",
      "thenable nacked Error: failed late",
      "values acked",
    ]);
  },
);

test("work is found inside containers, and data is acked", TIMEOUT, async (context) => {
  const fail = async () => {
    await new Promise((resolve) => setImmediate(resolve));
    throw new Error("failed late");
  };
  const cycle: unknown[] = [];
  cycle.push(cycle, Promise.resolve(cycle));
  const running = spawn("cat");
  context.after(() => running.kill());
  const unfinished: Record<string, Handler> = {
    functions: () => [async () => {}],
    generators: () => [(function* () {})()],
    nested: () => [[fail()]],
    set: () => new Set([fail()]),
    map: () => new Map([[1, fail()]]),
    object: () => ({ result: fail() }),
    resolved: () => [Promise.resolve([fail()])],
    mixed: () => [() => {}, fail()],
    last: () => [...new Array(200_000).fill(0), fail()],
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
  const handlers = { ...unfinished, ...data };
  const stop = new AbortController();
  const handler: Handler = (job) => handlers[job.text()]!(job);
  const { stream, settled, until, done } = await working(context, handler, { signal: stop.signal });
  stream.deliver(...Object.keys(handlers));
  await until(Object.keys(handlers).length);
  stop.abort();
  await done;
  const acked = settled.filter((line) => line.endsWith(" acked")).map((line) => line.split(" ")[0]);
  assert.deepEqual(acked.sort(), Object.keys(data).sort());
});

test("a callback-style handler is rejected before subscribing", TIMEOUT, async (context) => {
  const client = await connect(context, await serve(context, {}));
  const handler = (_job: Delivery, done: () => void) => done();
  await assert.rejects(client.work("q", handler as never), { code: "INVALID_ARGUMENT", message: /callback/ });
});

test("a generator function is rejected before subscribing", TIMEOUT, async (context) => {
  const client = await connect(context, await serve(context, {}));
  const expected = { code: "INVALID_ARGUMENT", message: /generator function|must be a function/ };
  for (const handler of [function* () {}, async function* () {}, undefined as never]) {
    await assert.rejects(client.work("q", handler), expected);
  }
});

test("an async `onError` that rejects is logged and does not end the process", TIMEOUT, async (context) => {
  const logged = gate();
  context.mock.method(console, "error", (line: string) => line.includes("logger is down") && logged.open());
  const stop = new AbortController();
  const options = { signal: stop.signal, onError: () => Promise.reject(new Error("logger is down")) };
  const { stream, done } = await working(context, () => Promise.reject(new Error("failed")), options);
  stream.deliver("a");
  await logged.opened;
  stop.abort();
  await done;
});

test("a worker runs `concurrency` handlers at once", TIMEOUT, async (context) => {
  const stop = new AbortController();
  const { opened, open } = gate();
  const full = gate();
  let running = 0;
  const handler = async () => {
    running += 1;
    assert(running <= 4);
    if (running === 4) full.open();
    await opened;
    running -= 1;
  };
  const { stream, until, done } = await working(context, handler, { concurrency: 4, signal: stop.signal });
  assert.equal(stream.request.concurrency, 4);
  stream.deliver("a", "b", "c", "d", "e");
  await full.opened;
  open();
  await until(5);
  stop.abort();
  await done;
});

test("a cancelled handler is settled only by its own call", TIMEOUT, async (context) => {
  const stop = new AbortController();
  let started = gate();
  const handler = async (job: Delivery) => {
    started.open();
    await once(job.signal, "abort");
    if (job.text() === "fails") job.signal.throwIfAborted();
    if (job.text() === "acks") await job.ack();
  };
  const { stream, settled, until, reported, done } = await working(context, handler, { signal: stop.signal });
  for (const receipt of ["fails", "returns", "acks"]) {
    started = gate();
    stream.deliver(receipt);
    await started.opened;
    stream.send({ lost: [{ receipt, reason: Reason.TIMED_OUT }] });
  }
  await until(1);
  stop.abort();
  await done;
  assert.deepEqual(settled, ["acks acked"]);
  const reason = "BbqError: the lease was lost: the queue's processing timeout has passed";
  assert.deepEqual(reported, [`fails ${reason}`, `returns ${reason}`, `acks ${reason}`]);
});

test("a handler that ignores its cancellation gives up its slot", TIMEOUT, async (context) => {
  const logged: string[] = [];
  context.mock.method(console, "error", (line: string) => logged.push(line));
  const [stop, started] = [new AbortController(), gate()];
  const handler = (job: Delivery) => (job.text() === "hangs" ? new Promise(() => started.open()) : undefined);
  const options = { concurrency: 1, graceMs: 0, signal: stop.signal, onError: logFailure };
  const { stream, settled, until, done } = await working(context, handler, options);
  stream.deliver("hangs");
  await started.opened;
  stream.send({ lost: [{ receipt: "hangs", reason: Reason.TIMED_OUT }] });
  stream.deliver("next");
  await until(1);
  stop.abort();
  await done;
  assert.deepEqual(settled, ["next acked"]);
  assert.match(logged[0]!, /timeout has passed; a handler that ignores `job.signal` keeps running$/);
});

test("a handler is cancelled when no extension succeeds for a lease", TIMEOUT, async (context) => {
  const stop = new AbortController();
  const handler: Handler = async (job) => {
    extension.answer = new Promise(() => {});
    await once(job.signal, "abort");
    stop.abort();
    job.signal.throwIfAborted();
  };
  const options = { signal: stop.signal };
  const { stream, settled, reported, done, extension } = await working(context, handler, options);
  stream.send({ deliveries: [delivery("a", 1_000)] });
  await done;
  assert.deepEqual(settled, []);
  assert.deepEqual(reported, ["a BbqError: the lease was lost: it could not be extended in time"]);
});

test("a handler that blocks the event loop is acked before the next one starts", TIMEOUT, async (context) => {
  const stop = new AbortController();
  const seen: string[][] = [];
  const handler = (job: Delivery) => {
    seen.push([...settled]);
    if (job.text() === "a") Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_100);
  };
  const { stream, settled, until, done } = await working(context, handler, { signal: stop.signal });
  stream.deliver("a", "b");
  await until(2);
  stop.abort();
  await done;
  assert.deepEqual(seen, [[], ["a acked"]]);
});

test("a settlement is retried for as long as the server is unavailable", TIMEOUT, async (context) => {
  const stop = new AbortController();
  const streams = new Streams();
  const acked = gate();
  let attempts = 0;
  const ack = () => {
    attempts += 1;
    // As if the call's deadline had passed.
    if (attempts < 4) throw statusError(Code.DeadlineExceeded, "DEADLINE_EXCEEDED");
    setImmediate(acked.open);
    return {};
  };
  const client = await connect(context, await serve(context, { subscribe: streams.subscribe, ack }));
  const reported: unknown[] = [];
  const onError = (error: unknown) => void reported.push(error);
  const done = client.work("q", () => {}, { signal: stop.signal, onError, leaseDurationMs: 600_000 });
  (await streams.next()).deliver("a");
  await acked.opened;
  stop.abort();
  await done;
  assert.deepEqual(reported, []);
});

test("a rejected receipt is reported once", TIMEOUT, async (context) => {
  for (const handler of [() => {}, (job: Delivery) => job.ack(), (job: Delivery) => void job.ack()]) {
    const stop = new AbortController();
    const { stream, until, reported, done } = await working(context, handler, { signal: stop.signal }, "a");
    stream.deliver("a");
    await until(1);
    stop.abort();
    await done;
    assert.deepEqual(reported, ["a ReceiptError: receipt a was rejected: another consumer got the message"]);
  }
});

test(
  "SIGTERM requeues buffered messages, lets handlers finish, and ends the worker normally",
  TIMEOUT,
  async (context) => {
    const { opened, open } = gate();
    const started = gate();
    const listeners = () => [process.listenerCount("SIGTERM"), process.listenerCount("SIGINT")] as const;
    const [terminate, interrupt] = listeners();
    const handler = async () => {
      started.open();
      await opened;
    };
    const { streams, stream, settled, done } = await working(context, handler, { concurrency: 1 });
    stream.deliver("begun", "waits");
    await started.opened;
    process.emit("SIGTERM");
    const { request } = await streams.next();
    assert.deepEqual(request.receipts, ["begun"]);
    assert.deepEqual(listeners(), [terminate + 1, interrupt], "only a further Ctrl+C ends the process");
    process.emit("SIGTERM");
    open();
    await done;
    assert.deepEqual(listeners(), [terminate, interrupt]);
    assert.deepEqual(settled, ["begun acked"]);
  },
);

test(
  "after the grace period, handlers are cancelled and their messages requeued",
  TIMEOUT,
  async (context) => {
    const stop = new AbortController();
    const started = gate();
    let count = 0;
    const handler = async (job: Delivery) => {
      count += 1;
      if (count === 2) started.open();
      await new Promise((_, reject) => {
        if (job.text() === "listens") job.signal.addEventListener("abort", () => reject(job.signal.reason));
      });
    };
    const { streams, stream, settled, reported, done } = await working(context, handler, {
      signal: stop.signal,
      graceMs: 10,
    });
    stream.deliver("listens", "deaf");
    await started.opened;
    stop.abort();
    await done;
    const reason = "BbqError: the worker is stopping, and its grace period has ended";
    assert.deepEqual(settled, []);
    let { request } = await streams.next();
    while (request.receipts.length > 0) ({ request } = await streams.next());
    assert(request.closing, "the session ends");
    assert.deepEqual(reported, [`listens ${reason}`, `deaf ${reason}`]);
  },
);

test("a handler that returns because the grace period has ended is not acked", TIMEOUT, async (context) => {
  const stop = new AbortController();
  const handler = (job: Delivery) => {
    stop.abort();
    return new Promise((resolve) => job.signal.addEventListener("abort", resolve));
  };
  const { stream, settled, done } = await working(context, handler, { signal: stop.signal, graceMs: 10 });
  stream.deliver("a");
  await done;
  assert.deepEqual(settled, []);
});

test("a worker throws if the queue does not exist", TIMEOUT, async (context) => {
  const { stream, done } = await working(context, () => {});
  stream.send(statusError(Code.NotFound, "QUEUE_NOT_FOUND"));
  await assert.rejects(done, { reason: "QUEUE_NOT_FOUND" });
});

test("a publish that fails unawaited before its handler ends prevents the ack", TIMEOUT, async (context) => {
  const [stop, logged] = [new AbortController(), gate()];
  context.mock.method(console, "error", logged.open);
  const handler = async (job: Delivery) => {
    void job.ackAndPublish("full", "result");
    await logged.opened;
  };
  const { stream, settled, until, done } = await working(context, handler, { signal: stop.signal });
  stream.deliver("a");
  await until(1);
  stop.abort();
  await done;
  assert.match(settled[0]!, /^a nacked .*QUEUE_FULL/);
});
