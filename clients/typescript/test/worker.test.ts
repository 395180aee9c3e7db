// Workers: how messages are settled when handlers fail, leases are lost, or the worker stops.
// tests/interop/clients has the scenarios that all clients share.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setImmediate as turn } from "node:timers/promises";

import {
  type Delivery,
  type Handler,
  Permanent,
  type QueueSettings,
  RetryAfter,
  Snooze,
  type WorkOptions,
} from "../src/index.js";
import { NackAction, QueueService } from "../src/proto.js";
import {
  createQueue,
  gate,
  keptLog,
  page,
  peek,
  server,
  setUp,
  TIMEOUT,
  until,
  untilCounts,
} from "./server.js";

const EMPTY = { ready: 0, leased: 0 };
const forever = () => new Promise(() => {});

/** A worker on a new queue with these messages. `reported` logs the calls of `onError`. */
async function working(
  context: TestContext,
  bodies: string[],
  handler: Handler,
  { settings, ...options }: WorkOptions & { settings?: QueueSettings } = {},
) {
  const { proxy, client, queue } = await setUp(context, settings);
  await client.publishAll(queue, bodies);
  const reported: string[] = [];
  const onError = (error: unknown, job: Delivery) => void reported.push(`${job.text()} ${String(error)}`);
  const stopper = new AbortController();
  const { logger, lines, records } = keptLog();
  const done = client.work(queue, handler, { logger, onError, signal: stopper.signal, ...options });
  const stop = () => {
    stopper.abort();
    return done;
  };
  return { proxy, client, queue, reported, lines, records, done, stop };
}

test("the handler's outcome decides the settlement", TIMEOUT, async (context) => {
  const results = await createQueue();
  const ends: Record<string, Handler> = {
    returns: () => {},
    publishes: (job) => job.ackAndPublish(results, "done"),
    throws: () => Promise.reject(new Error("no such customer")),
    permanent: () => Promise.reject(new Permanent("an empty body")),
    later: () => Promise.reject(new RetryAfter(600_000, "too many calls")),
    snoozes: () => Promise.reject(new Snooze(500_000)),
    itself: (job) => job.nack({ delayMs: 700_000 }),
    unawaited: (job) => void job.deadLetter("by hand"),
    // The transaction fails before the handler ends, and nobody awaits it.
    unnoticed: async (job) => {
      void job.ackAndPublish("none", "done");
      await until(() => !job.settled);
    },
  };
  const started: string[] = [];
  const handler: Handler = (job) => (started.push(job.text()), ends[job.text()]!(job));
  const settings = { retryBackoff: { initialMs: 600_000 } };
  const { proxy, reported, stop } = await working(context, Object.keys(ends), handler, {
    settings,
    maxInFlight: 8,
  });
  await until(() => started.length === Object.keys(ends).length);
  await stop();
  const heartbeats = proxy.requests(QueueService.method.heartbeat);
  const nacks = heartbeats
    .flatMap(({ nacks }) => nacks)
    .map(({ action, delay, reason }) =>
      [NackAction[action], delay?.seconds, reason.split(":")[0]].filter(Boolean).join(" "),
    );
  const expected = [
    "DEAD_LETTER Permanent",
    "DEAD_LETTER by hand",
    "RETRY 600 RetryAfter",
    "RETRY 700",
    "RETRY BbqError",
    "RETRY Error",
    "SNOOZE 500",
  ];
  assert.deepEqual(nacks.sort(), expected);
  assert.equal(heartbeats.flatMap(({ acks }) => acks).length, 1);
  assert.deepEqual(await peek(results), ["done"]);
  assert.deepEqual(reported.map((line) => line.split(" ")[0]).sort(), [
    "later",
    "permanent",
    "throws",
    "unnoticed",
  ]);
});

test("an async `onError` that rejects is logged and does not end the process", TIMEOUT, async (context) => {
  const onError = () => Promise.reject(new Error("logger is down"));
  const { lines } = await working(context, ["a"], () => Promise.reject(new Permanent()), { onError });
  await until(() => lines.some((line) => line.includes("logger is down")));
});

test("each queue has its own slots, and a deleted one ends the worker", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const other = await createQueue();
  for (const name of [queue, other]) await client.publishAll(name, new Array(20).fill(name));
  const finish = gate();
  let started = 0;
  const handlerOf = (name: string) => async (job: Delivery) => {
    assert.equal(job.text(), name);
    started += 1;
    await finish.opened;
  };
  const handlers = { [queue]: handlerOf(queue), [other]: handlerOf(other) };
  await assert.rejects(client.work(handlers, { concurrency: { typo: 3 } }), /typo, which has no handler/);
  const done = client.work(handlers, { concurrency: { [queue]: 3 } });
  await until(() => started === 11);
  await untilCounts(queue, { ready: 17, leased: 3 });
  await untilCounts(other, { ready: 12, leased: 8 });
  assert.equal(new Set(proxy.requests(QueueService.method.heartbeat).map(({ session }) => session)).size, 1);
  finish.open();
  for (const name of [queue, other]) await untilCounts(name, EMPTY);
  const failed = assert.rejects(done, { reason: "QUEUE_NOT_FOUND", message: new RegExp(other) });
  await server.client.admin.deleteQueue({ name: other });
  await failed;
});

test("a result waits for the server, and its handler is not cancelled", TIMEOUT, async (context) => {
  const [started, finish] = [gate(), gate()];
  const handler = () => (started.open(), finish.opened);
  const settings = { leaseDurationMs: 1_000 };
  const { proxy, queue, reported, stop } = await working(context, ["a"], handler, {
    settings,
    concurrency: 1,
  });
  await started.opened;
  context.mock.method(console, "error", () => {});
  proxy.onCall = page(502);
  proxy.dropConnections();
  await until(async () => (await server.client.admin.getQueue({ name: queue })).queue!.stats!.leased === 0n);
  finish.open();
  const stopped = stop();
  await until(() => proxy.requests(QueueService.method.heartbeat).some(({ acks }) => acks.length > 0));
  proxy.restore();
  await stopped;
  assert.deepEqual([await peek(queue), reported], [[], []]);
});

test("cancelled handlers keep their slots, and end the worker if they hold all", TIMEOUT, async (context) => {
  context.mock.method(console, "error", () => {});
  let started = 0;
  const options = { concurrency: 2, graceMs: 0, settings: { processingTimeoutMs: 1_000 } };
  const { done, reported } = await working(context, [..."abcdef"], () => (started++, forever()), options);
  await assert.rejects(done, /all slots of a queue are held .*: message 1 of \S+, message 2 of/);
  assert.equal(started, 2);
  assert.match(reported[0]!, /the lease was lost: the queue's processing timeout/);
});

test("handlers that never wait for I/O do not starve the heartbeats", TIMEOUT, async (context) => {
  let blocks = false;
  const handler = () => void (blocks && Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20));
  const { proxy, client, queue } = await working(context, [], handler, { concurrency: 1, maxInFlight: 50 });
  blocks = true;
  await client.publishAll(queue, new Array(50).fill("x"));
  await untilCounts(queue, EMPTY);
  assert(proxy.requests(QueueService.method.heartbeat).every(({ acks }) => acks.length < 50));
});

/** A job that blocks the event loop. `fired` has, for each call, how many earlier calls' timers had fired. */
function blocker() {
  const fired: number[] = [];
  let count = 0;
  const block = () => {
    fired.push(count);
    setTimeout(() => (count += 1));
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
  };
  return { fired, block };
}

test("the event loop runs between handlers that block after an await", TIMEOUT, async (context) => {
  const { fired, block } = blocker();
  await working(context, [..."abcd"], () => Promise.resolve().then(block));
  await until(() => fired.length === 4);
  assert.deepEqual(fired, [0, 1, 2, 3]);
});

test("the event loop runs between the blocking iterations of a subscription", TIMEOUT, async (context) => {
  const { fired, block } = blocker();
  const { client, queue } = await setUp(context);
  await client.publishAll(queue, [..."abcd"]);
  const subscription = client.subscribe(queue);
  while (fired.length < 4) await subscription.next().then(block);
  assert.deepEqual(fired, [0, 1, 2, 3]);
});

test("a handler does not inherit the async context of another", TIMEOUT, async (context) => {
  const [storage, seen] = [new AsyncLocalStorage<string>(), [] as unknown[]];
  const handler = (job: Delivery) => (seen.push(storage.getStore()), storage.run("inner", () => job.ack()));
  await working(context, [..."abc"], handler, { concurrency: 1, maxInFlight: 1 });
  await until(() => seen.length === 3);
  assert.deepEqual(seen, [undefined, undefined, undefined]);
});

test("what a handler sets with `enterWith` does not reach the next job", TIMEOUT, async (context) => {
  const [tenant, seen] = [new AsyncLocalStorage<string>(), [] as unknown[]];
  const handler = (job: Delivery) => {
    seen.push(tenant.getStore());
    tenant.enterWith(job.text());
  };
  await working(context, [..."abc"], handler, { concurrency: 1 });
  await until(() => seen.length === 3);
  assert.deepEqual(seen, [undefined, undefined, undefined]);
});

test(
  "an exception in the worker's own code ends `work`, and returns the message",
  TIMEOUT,
  async (context) => {
    const { proxy, queue } = await setUp(context);
    await server.client.publish(queue, "x");
    const getTracer = () => assert.fail("a broken tracer");
    const client = await proxy.connect({}, { tracerProvider: { getTracer } });
    await assert.rejects(
      client.work(queue, () => {}),
      /a broken tracer/,
    );
    await untilCounts(queue, { ready: 1, leased: 0 });
  },
);

test("a worker logs the loss of its server and its return, once each", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const { logger, lines } = keptLog();
  proxy.onCall = page(502);
  const handled = gate();
  void client.work(queue, handled.open, { logger });
  await until(() => lines.length > 0);
  proxy.restore();
  await server.client.publish(queue, "x");
  await handled.opened;
  assert.match(lines.join("\n"), /^warn .*waiting for the server: .*\nwarn .*the server is back$/);
});

test(
  "SIGTERM returns waiting messages, lets handlers finish, and restores the signals",
  TIMEOUT,
  async (context) => {
    const [started, finish] = [gate(), gate()];
    const listeners = () => [process.listenerCount("SIGTERM"), process.listenerCount("SIGINT")] as const;
    const [terminate, interrupt] = listeners();
    const { client, queue } = await setUp(context);
    await client.publishAll(queue, ["begun", "waits"]);
    const done = client.work(queue, () => (started.open(), finish.opened), {
      concurrency: 1,
      maxInFlight: 2,
    });
    await started.opened;
    process.emit("SIGTERM");
    await untilCounts(queue, { ready: 1, leased: 1 });
    assert.deepEqual(listeners(), [terminate + 1, interrupt], "only a further Ctrl+C ends the process");
    finish.open();
    await done;
    assert.deepEqual(listeners(), [terminate, interrupt]);
    assert.deepEqual(await peek(queue), ["waits"]);
  },
);

test(
  "closing the client gives handlers their grace, and they can still publish",
  TIMEOUT,
  async (context) => {
    const [started, finish, results] = [gate(), gate(), await createQueue()];
    const handler = async () => {
      started.open();
      await finish.opened;
      await client.publish(results, "done");
    };
    const { client, queue, done } = await working(context, ["a"], handler);
    await started.opened;
    const closed = client.close();
    await turn().then(finish.open);
    await Promise.all([closed, done]);
    assert.deepEqual([await peek(queue), await peek(results)], [[], ["done"]]);
  },
);

test("after the grace period, handlers are cancelled and never acked", TIMEOUT, async (context) => {
  let started = 0;
  const handler = (job: Delivery) => (
    started++,
    job.text() === "deaf" ? forever() : once(job.signal, "abort")
  );
  const { queue, reported, lines, records, stop } = await working(context, ["returns", "deaf"], handler, {
    graceMs: 10,
  });
  await until(() => started === 2);
  await stop();
  const reason = "BbqError: the worker is stopping, and its grace period has ended";
  assert.deepEqual(reported, [`returns ${reason}`, `deaf ${reason}`]);
  assert.deepEqual(
    records.map(({ level, outcome }) => `${level} ${outcome}`),
    ["warn lost", "warn lost"],
  );
  assert.match(lines.at(-1)!, /message 2 of \S+ still run/);
  const again = await server.client.receive(queue, { maxMessages: 2 });
  assert.deepEqual(
    again.map((job) => job.attempt),
    [1, 1],
  );
});

test("a worker that stops loses no message of an at-most-once queue", TIMEOUT, async (context) => {
  let handled = 0;
  const handler = () => turn().then(() => void (handled += 1));
  const settings = { delivery: "at-most-once" } as const;
  const { queue, stop } = await working(context, new Array(5_000).fill("x"), handler, { settings });
  await until(() => handled >= 50);
  await stop();
  await untilCounts(queue, { ready: 5_000 - handled, leased: 0 });
});

test("an at-most-once worker stops without its server once its handlers end", TIMEOUT, async (context) => {
  context.mock.method(console, "error", () => {});
  const [started, finish] = [gate(), gate()];
  const options = { graceMs: Infinity, settings: { delivery: "at-most-once" } } as const;
  const { proxy, stop } = await working(context, ["a"], () => (started.open(), finish.opened), options);
  await started.opened;
  proxy.stop();
  const stopped = stop();
  finish.open();
  await stopped;
});

test("handlers that a stop has cancelled do not make the worker fail", TIMEOUT, async (context) => {
  context.mock.method(console, "error", () => {});
  const started = gate();
  const options = { concurrency: 1, graceMs: 0 };
  const { proxy, stop } = await working(context, ["a"], () => (started.open(), forever()), options);
  await started.opened;
  // Leaving now takes longer than the check for stuck handlers waits.
  proxy.intercept("Heartbeat", () => {});
  await stop();
});
