// Tasks: arguments, attempts, hooks, timeouts, the helpers for tests, and the README's programs.

import { create } from "@bufbuild/protobuf";
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { test, type TestContext } from "node:test";
import { setImmediate as turn, setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { JobState, MessageStatusSchema } from "../src/gen/bbq/v1/message_pb.js";
import * as bbq from "../src/index.js";
import { currentJob, JobFailed, type QueueSettings, Tasks } from "../src/index.js";
import { MessageStatus } from "../src/jobs.js";
import { AttemptEnd } from "../src/proto.js";
import { resultOf } from "../src/tasks/registry.js";
import { Runner } from "../src/tasks/runner.js";
import { parameterCount } from "../src/tasks/signature.js";
import { recordJobs, runHandler, runInline, TestDelivery } from "../src/testing.js";
import { runJob } from "../src/worker.js";
import {
  createQueue,
  gate,
  keptLog,
  NOWHERE,
  profile,
  profileWithoutManage,
  server,
  TIMEOUT,
  until,
} from "./server.js";

const HOUR_MS = 3_600_000;
const QUIET = { logger: keptLog().logger };
const INVALID = { code: "INVALID_ARGUMENT" };
const nothing = () => {};
const broken = () => Promise.reject(new Error("broken"));

async function setUp(context: TestContext, settings: QueueSettings = {}) {
  const queue = await createQueue({ retryBackoff: { initialMs: 0 }, ...settings });
  const tasks = new Tasks({ queue, profile });
  context.after(() => tasks.close());
  return { tasks, queue };
}

/** Stops the client's timers until the test ends. The result advances them. */
function fakeTimers(context: TestContext): (ms: number) => Promise<void> {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  syncBuiltinESMExports();
  context.after(() => {
    context.mock.timers.reset();
    syncBuiltinESMExports();
  });
  return (ms) => {
    context.mock.timers.tick(ms);
    return turn();
  };
}

test("the compiler sees a wrong call", async () => {
  const tasks = new Tasks({ queue: "shop" });
  using _ = runInline(tasks);
  const greet = tasks.task("greet", async (id: number, title?: string) => `${title} ${id}`, {
    onFailure: (job) => job.args[0] satisfies number,
  });
  // @ts-expect-error: the wrong type
  await greet.enqueue("7");
  // @ts-expect-error: too few arguments
  await greet.using({ priority: 1 }).enqueue();
  // @ts-expect-error: too many arguments
  greet.message(7, "Dr", 1);
  // @ts-expect-error: the result is a string
  (await (await greet.enqueue(7)).result()) satisfies number;
  // @ts-expect-error: an unknown option
  assert.throws(() => greet.using({ delay: 1 }), INVALID);
});

test("a task with a parameter that JSON would change does not compile", () => {
  const tasks = new Tasks({ queue: "shop" });
  type Json = string | number | boolean | null | Json[] | { [key: string]: Json };
  interface Tree<Leaf> {
    readonly leaf?: Leaf;
    readonly children: readonly Tree<Leaf>[];
  }
  tasks.task(
    "a",
    (_json: Json, _tree: Tree<string>, _pair: [string, number?], _any: any, _unknown?: unknown) => {},
  );
  tasks.task(
    "a",
    (_id: string & { brand: "id" }, _byName: Record<string, number>, ..._rest: boolean[]) => {},
  );
  // @ts-expect-error: a Date
  tasks.task("a", (_: Date) => {});
  // @ts-expect-error: an optional Date
  tasks.task("a", (_id: number, _at?: Date) => {});
  // @ts-expect-error: a Date as the default
  tasks.task("a", (_: Date = new Date()) => {});
  // @ts-expect-error: a Date in a union, in an array, in an object
  tasks.task("a", (_: { times: (string | Date)[] }) => {});
  // @ts-expect-error: a Date in a recursive type
  tasks.task("a", (_: Tree<Date>) => {});
  // @ts-expect-error: a Map
  tasks.task("a", (_: { prices: Map<string, number> }) => {});
  // @ts-expect-error: a Set
  tasks.task("a", (..._: ReadonlySet<string>[]) => {});
  // @ts-expect-error: a bigint
  tasks.task("a", (_: [string, bigint]) => {});
  // @ts-expect-error: bytes
  tasks.task("a", (_: Record<string, Uint8Array>) => {});
  // @ts-expect-error: a function
  tasks.task("a", (_: { onDone?: () => void }) => {});
  // @ts-expect-error: undefined in an array
  tasks.task("a", (_: { names: (string | undefined)[] }) => {});
});

test("the type of a result is what arrives after JSON", async (context) => {
  const tasks = new Tasks({ queue: "shop" });
  using _ = runInline(tasks);
  class Order {
    times: [Date, Date[]] = [new Date(0), []];
    parent: Order | null = null;
    cancel() {}
  }
  const order = await (await tasks.task("order", async () => new Order()).enqueue()).result();
  const expected: typeof order = { times: ["1970-01-01T00:00:00.000Z", []], parent: null };
  assert.deepEqual(order, expected);
  // @ts-expect-error: the Date is a string
  order.times[0] satisfies Date;
  // @ts-expect-error: the method is gone
  assert.equal(order.cancel, undefined);

  context.mock.method(console, "error", nothing);
  const lost: bbq.Job<never> = await tasks.task("map", () => new Map<string, number>()).enqueue();
  await assert.rejects(lost.result(), bbq.ResultLost);
});

test("a number arrives unchanged as an argument and as a result, or not at all", async () => {
  const tasks = new Tasks({ queue: "shop" });
  using _ = runInline(tasks);
  const echo = tasks.task("echo", (value: { id: number | bigint }) => value.id);
  for (const id of [3889108265204450030n, 3889108265204450000n, 2n ** 60n, 2 ** 60, 1e18, -0, 0.1])
    assert.equal(await (await echo.enqueue({ id })).result(), id);
  assert.equal(await (await echo.enqueue({ id: 7n })).result(), 7);
  Reflect.set(BigInt.prototype, "toJSON", () => "a string");
  const { body } = echo.message({ id: 7n });
  Reflect.deleteProperty(BigInt.prototype, "toJSON");
  assert.equal(body, '{"args":[{"id":7}]}');

  const succeeded = (result: Uint8Array) =>
    new MessageStatus(create(MessageStatusSchema, { state: JobState.SUCCEEDED, result }));
  assert.throws(() => resultOf(succeeded(Buffer.from("99999999999999.99"))), /cannot hold 99999999999999.99/);
  assert.throws(() => resultOf(succeeded(Buffer.of(0x22, 0xe9, 0x22))), bbq.ResultLost);
  assert.throws(() => succeeded(Buffer.of(0xe9)).resultText(), TypeError);
});

test("a result that would arrive empty is lost, and not an empty object", async () => {
  class Money {
    #cents = 7;
    get cents() {
      return this.#cents;
    }
  }
  const tasks = new Tasks({ queue: "shop" });
  using _ = runInline(tasks);
  await assert.rejects((await tasks.task("a", () => [new Money()]).enqueue()).result(), bbq.ResultLost);
  assert.deepEqual(await (await tasks.task("b", () => [{}]).enqueue()).result(), [{}]);
});

test("a bad declaration or argument fails without a connection", async () => {
  const tasks = new Tasks({ queue: "shop", profile: "/no/such/profile" });
  const task = tasks.task("a", (..._: unknown[]) => {});
  for (const name of ["", "\n", "é".repeat(65)]) assert.throws(() => tasks.task(name, nothing), INVALID);
  for (const options of [{ attempts: 0 }, { timeoutMs: 0 }, { backoff: { initialMs: -1 } }, { retries: 1 }])
    assert.throws(() => tasks.task("b", nothing, options as never), INVALID);

  const cycle: unknown[] = [];
  cycle.push(cycle);
  const objects = [new Date(), new Map(), new (class User {})(), Buffer.of(1), { [Symbol()]: 1 }, cycle];
  for (const value of [...objects, NaN, "\ud800", nothing, { toJSON: () => 1 }, [undefined], new Array(1)])
    for (const argument of [value, { value }]) await assert.rejects(task.enqueue(argument), /only JSON/);
  await assert.rejects(task.enqueue(undefined, 1), /args\[0\] is undefined/);
  assert.equal(task.message(null, { a: undefined }, undefined).body, '{"args":[null,{}]}');
});

test("a body in the wire format runs, and any other is dead at once", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  const echo = tasks.task("echo", (...args: unknown[]) => args);
  void tasks.work(QUIET);
  const run = async (body: string) => {
    await server.client.publish(queue, { body, kind: "echo", id: "a" });
    return echo.job("a").result();
  };
  for (const body of ["", "{}", '{"args":null,"x":1}', '{"kwargs":{}}'])
    assert.deepEqual(await run(body), []);
  assert.deepEqual(await run('{"args":[1],"kwargs":{"a":2}}'), [1, { a: 2 }]);
  for (const body of ["x", "null", "[]", '{"x":1}', '{"args":{}}', '{"kwargs":[]}'])
    await assert.rejects(run(body), (error: JobFailed) => error.status.attempts === 1);
});

test("a result cannot fail its job, but returned work can", TIMEOUT, async (context) => {
  context.mock.method(console, "error", nothing);
  const { tasks } = await setUp(context, { maxAttempts: 1 });
  const values = ["7", null, undefined, NaN, "x".repeat(20_000)];
  const pick = tasks.task("pick", (index: number) => (index < 0 ? [broken()] : values[index]));
  void tasks.work(QUIET);
  const run = async (index: number) => (await pick.enqueue(index)).result();
  for (const index of [0, 1, 2]) assert.equal(await run(index), values[index]);
  for (const index of [3, 4]) await assert.rejects(run(index), bbq.ResultLost);
  await assert.rejects(run(-1), JobFailed);
});

test("only a declared queue is created, and a duplicate names the first job", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  const task = tasks.task("a", nothing, { queue: "declared" });
  await task.enqueue();
  await server.client.ensureQueue("declared", { deduplicationWindowMs: HOUR_MS });
  await task.using({ deduplicationId: "once" }).enqueue();
  const second = await task.using({ deduplicationId: "once" }).enqueue();
  assert.deepEqual([second.duplicate, (await second.status()).state], [true, "ready"]);
  await assert.rejects(task.using({ queue: "typo" }).enqueue(), { code: "NOT_FOUND" });
  await Promise.all([tasks.work(), tasks.close()]);
});

test("an enqueue gives up without a server", TIMEOUT, async () => {
  await using tasks = new Tasks({ queue: "shop", profile: { url: NOWHERE }, enqueueTimeoutMs: 50 });
  await assert.rejects(tasks.task("a", nothing).enqueue(), { retryable: true });
});

test("a worker refuses an at-most-once queue", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context, { delivery: "at-most-once" });
  tasks.task("a", nothing);
  await assert.rejects(tasks.work({ signal: AbortSignal.abort() }), { code: "FAILED_PRECONDITION" });
});

test("a queue's stricter limits apply, and the hook runs at its last attempt", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context, { maxAttempts: 2, processingTimeoutMs: 60_000 });
  const { logger, lines } = keptLog();
  const hooked: number[] = [];
  const onFailure = (job: bbq.JobContext) => hooked.push(job.attempt);
  const job = await tasks.task("a", broken, { attempts: 3, timeoutMs: HOUR_MS, onFailure }).enqueue();
  await Promise.race([tasks.work({ logger }), assert.rejects(job.result(), JobFailed)]);
  assert.deepEqual(hooked, [2]);
  assert.match(lines[0]!, /^warn .*has 3 attempts, but its queue's maxAttempts is 2/);
  assert.match(lines[1]!, /^warn .*times out after 55000 ms/);
});

test("with a circuit breaker, attempts end a bad job but no job of an outage", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context, { maxAttempts: 0, circuitBreaker: { failures: 3 } });
  const onFailure = context.mock.fn(nothing);
  let runs = 0;
  // The outage lasts for the first seven runs.
  const run = (isBad: boolean) => (++runs <= 7 || isBad ? broken() : undefined);
  const task = tasks.task("a", run, { attempts: 1, backoff: { initialMs: 10, multiplier: 1 }, onFailure });
  const jobs = await Promise.all(Array.from({ length: 4 }, () => task.enqueue(false)));
  void tasks.work(QUIET);
  for (const job of jobs) await job.result();
  const bad = await task.enqueue(true);
  while ((await bad.status()).state !== "dead") await (await task.enqueue(false)).result();
  assert.equal(onFailure.mock.callCount(), 1);
});

test("the hook runs once, before the dead letter, and may fail", TIMEOUT, async (context) => {
  context.mock.method(console, "error", nothing);
  const { tasks, queue } = await setUp(context, { maxAttempts: 3 });
  const seen: string[] = [];
  const onFailure = async ({ id, attempt }: bbq.JobContext) => {
    seen.push(`${attempt} ${(await server.client.getMessage(queue, id)).state}`);
    throw new Error("the hook");
  };
  const declared = [
    tasks.task("permanent", () => Promise.reject(new bbq.Permanent("broken")), { onFailure }),
    tasks.task("limited", broken, { attempts: 2, onFailure }),
    tasks.task("default", broken, { onFailure }),
  ];
  void tasks.work(QUIET);
  for (const task of declared) await assert.rejects((await task.enqueue()).result(), /is dead: .*broken/);
  assert.deepEqual(seen, ["1 running", "2 running", "3 running"]);
});

test("a hanging hook gives up its slot after a minute, and the job is dead", TIMEOUT, async (context) => {
  const log = context.mock.method(console, "error", nothing);
  const started = gate();
  const onFailure = () => {
    started.open();
    return gate().opened;
  };
  const task = { name: "a", queue: "q", parameters: 0, run: broken, attempts: 1, onFailure };
  const { handle } = new Runner(new Map([["a", task]]));
  const advance = fakeTimers(context);
  // A worker frees the slot when the handler ends.
  const ended = runHandler(handle, new TestDelivery({ body: "", kind: "a" }));
  await started.opened;
  await advance(60_000);
  assert.equal((await ended).kind, "dead-lettered");
  assert(log.mock.calls.some((call) => /onFailure .* still runs/.test(String(call.arguments))));
});

test("a task has no default queue that applications could share", () => {
  assert.throws(() => new Tasks().task("a", nothing), /task a has no queue.*no other application/);
  assert.equal(new Tasks().task("a", nothing, { queue: "shop" }).queue, "shop");
});

test("only a crash takes the second attempt from a job", async () => {
  const cases: [bbq.TaskOptions, boolean, AttemptEnd, string][] = [
    [{ attempts: 1 }, false, AttemptEnd.NACKED, "acked"],
    [{ attempts: 1 }, false, AttemptEnd.LOST, "dead-lettered"],
    [{ attempts: 1 }, false, AttemptEnd.UNSPECIFIED, "dead-lettered"],
    [{ onFailure: nothing }, true, AttemptEnd.LOST, "dead-lettered"],
    [{ onFailure: nothing }, true, AttemptEnd.NACKED, "acked"],
    [{ onFailure: nothing }, true, AttemptEnd.UNSPECIFIED, "acked"],
    [{ onFailure: nothing }, false, AttemptEnd.LOST, "acked"],
    [{}, true, AttemptEnd.LOST, "acked"],
  ];
  for (const [options, lastAttempt, previousAttempt, expected] of cases) {
    const { handle } = new Runner(
      new Map([["a", { name: "a", queue: "q", parameters: 0, run: nothing, ...options }]]),
    );
    const delivery = new TestDelivery({ body: "", kind: "a" }, { attempt: 2, lastAttempt });
    assert.equal((await runHandler(handle, Object.assign(delivery, { previousAttempt }))).kind, expected);
  }
});

test("a long progress is cut between characters", () => {
  const delivery = new TestDelivery({ body: "", id: "a" });
  for (const report of ["x".repeat(1025), `a${"😀".repeat(300)}`]) delivery.reportProgress(report);
  const kept = delivery.progress.map((bytes) => Buffer.from(bytes).toString());
  assert.deepEqual(kept, ["x".repeat(1024), `a${"😀".repeat(255)}`]);
});

test("a wait for another job never blocks the worker", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  const unserved = await createQueue();
  const child = tasks.task("child", () => 7);
  const waiting = gate();
  const wait = async (other: string) => {
    const job = await child.using({ queue: other, delayMs: HOUR_MS }).enqueue();
    if (other === unserved) waiting.open();
    await job.result();
  };
  const awaits = tasks.task("awaits", wait);
  const awaitsBriefly = tasks.task("awaitsBriefly", wait, { attempts: 1, timeoutMs: 100 });
  const collects = tasks.task("collects", (id: string) => child.job(id).result());
  void tasks.work({ ...QUIET, concurrency: 1 });

  const own = await awaits.enqueue(queue);
  await assert.rejects(own.result(), /of the same queue/);
  assert.equal((await own.status()).attempts, 1);
  const cancelled = await awaits.enqueue(unserved);
  await waiting.opened;
  await cancelled.cancel();
  await assert.rejects((await awaitsBriefly.enqueue(unserved)).result(), /TaskTimeout.*and then threw/);
  const finished = await child.enqueue();
  assert.equal(await (await collects.enqueue(finished.id)).result(), 7);
});

const block = (ms: number) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

test(
  "a job that has waited behind a blocked event loop gets a new processing timeout",
  TIMEOUT,
  async (context) => {
    const { tasks, queue } = await setUp(context, { maxAttempts: 1, processingTimeoutMs: 5_000 });
    let unblockedAt = 0;
    const blocks = tasks.task("blocks", () => (block(600), (unblockedAt = Date.now())));
    const behind = tasks.task("behind", nothing);
    await tasks.client.publishAll(queue, [blocks.message(), behind.using({ id: "b" }).message()]);
    void tasks.work(QUIET);
    await behind.job("b").result();
    const { attempts, startedAt } = await behind.job("b").status();
    assert(attempts === 1 && startedAt!.getTime() > unblockedAt - 300, "it was delivered again");
  },
);

test("a blocked event loop does not time out a task that has not started", async () => {
  const task = { name: "a", queue: "q", parameters: 0, run: () => turn(), timeoutMs: 200 };
  for (const resume of [async () => {}, () => sleep(1)]) {
    const middleware: bbq.Middleware = async (_, next) => {
      // Stands for another job, which runs while the middleware waits.
      await turn().then(() => block(250));
      await resume();
      await next();
    };
    const { handle } = new Runner(new Map([["a", task]]), [middleware]);
    assert.equal((await runHandler(handle, new TestDelivery({ body: "", kind: "a" }))).kind, "acked");
  }
});

test("a lost lease uses an attempt", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  let failure: unknown;
  const task = tasks.task("a", nothing, { attempts: 1, onFailure: (_, error) => (failure = error) });
  const job = await task.enqueue();
  await server.client.receive(queue, { leaseDurationMs: 1_000 });
  void tasks.work(QUIET);
  await assert.rejects(job.result(), JobFailed);
  assert(failure instanceof bbq.TaskCrashed);
});

test("the backoff grows, also after a middleware's error, and RetryAfter overrules it", async () => {
  const task = {
    name: "a",
    queue: "q",
    parameters: 0,
    run: nothing,
    backoff: { initialMs: 100, maxMs: 1_000 },
  };
  const delay = async (attempt: number, error = new Error()) => {
    const { handle } = new Runner(new Map([["a", task]]), [() => Promise.reject(error)]);
    const outcome = await runHandler(handle, new TestDelivery({ body: "", kind: "a" }, { attempt }));
    assert(outcome.kind === "nacked");
    return outcome.delayMs!;
  };
  assert(Math.abs((await delay(3)) - 500) <= 100);
  assert.deepEqual([await delay(5_000), await delay(1, new bbq.RetryAfter(7))], [1_000, 7]);
});

test("a task that returns at its timeout has still failed", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  const options = { attempts: 1, timeoutMs: 10, onFailure: () => server.client.listTopics() };
  const run = async () => void (await once(currentJob().signal, "abort"));
  const job = await tasks.task("a", run, options).enqueue();
  void tasks.work(QUIET);
  await assert.rejects(job.result(), /TaskTimeout/);
});

test("a timeout names the place where the task has thrown", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  async function exportRows(checksSignal: boolean) {
    await once(currentJob().signal, "abort");
    if (checksSignal) currentJob().signal.throwIfAborted();
    throw new bbq.Snooze(HOUR_MS);
  }
  const task = tasks.task("a", exportRows, { attempts: 1, timeoutMs: 10 });
  void tasks.work(QUIET);
  for (const checksSignal of [true, false])
    await assert.rejects((await task.enqueue(checksSignal)).result(), /TaskTimeout.*\n +at exportRows/);
});

test("a hanging job keeps its lease for 30 s, and its retry waits without an attempt", async (context) => {
  const finish = gate();
  const run = context.mock.fn(() => finish.opened);
  const { handle } = new Runner(
    new Map([["a", { name: "a", queue: "q", parameters: 0, run, timeoutMs: 10 }]]),
  );
  const { logger, records } = keptLog();
  const errors: unknown[] = [];
  const reporting = { logger, logSuccess: true, onError: (error: unknown) => errors.push(error) };
  const message = { body: "", kind: "a", id: "7" };
  const [first, retry] = [new TestDelivery(message), new TestDelivery(message, { attempt: 2 })];
  const advance = fakeTimers(context);

  const ended = runJob(handle, first, reporting);
  await advance(10);
  await advance(29_999);
  assert.deepEqual([first.signal.aborted, first.outcome.kind], [true, "unsettled"]);
  await advance(1);
  assert.equal(first.outcome.kind, "nacked");
  assert(first.cancelled, "the worker counts the slot as stuck");
  assert(errors[0] instanceof bbq.TaskTimeout);

  const retried = runJob(handle, retry, reporting);
  finish.open();
  await Promise.all([ended, retried]);
  assert.deepEqual(retry.outcome, { kind: "snoozed", delayMs: 1_000 });
  assert.equal(retry.settledNack?.reason, undefined);
  assert.deepEqual([run.mock.callCount(), errors.length], [1, 1]);
  assert.deepEqual(
    records.map(({ outcome }) => outcome),
    ["retrying"],
  );
});

test("a cancel aborts the signal and skips the hook", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  const onFailure = context.mock.fn(nothing);
  const run = async () => {
    currentJob().reportProgress(50);
    await once(currentJob().signal, "abort");
    currentJob().signal.throwIfAborted();
  };
  const job = await tasks.task("a", run, { attempts: 1, onFailure }).enqueue();
  const { logger, records } = keptLog();
  void tasks.work({ logger });
  await until(async () => (await job.status()).progressJson() === 50);
  await job.cancel();
  await assert.rejects(job.result(), /is cancelled/);
  assert.equal(onFailure.mock.callCount(), 0);
  assert.deepEqual(
    records.map(({ level, outcome }) => `${level} ${outcome}`),
    ["info cancelled"],
  );
  assert.throws(currentJob, /no job is running/);
});

test("an unknown kind is snoozed until an hour after it was due", async (context) => {
  const log = context.mock.method(console, "error", nothing);
  context.mock.timers.enable({ apis: ["Date"], now: 25 * HOUR_MS });
  const { handle } = new Runner(new Map());
  const run = (options: object) =>
    runHandler(handle, new TestDelivery({ body: "", kind: "new", ...options }, { publishedAt: new Date(0) }));
  assert.deepEqual(await run({ deliverAt: new Date() }), { kind: "snoozed", delayMs: 5_000 });
  assert.deepEqual(await run({ delayMs: 24.5 * HOUR_MS }), { kind: "snoozed", delayMs: 180_000 });
  assert.deepEqual(await run({ delayMs: 24 * HOUR_MS }), { kind: "snoozed", delayMs: 300_000 });
  assert.equal((await run({ delayMs: 24 * HOUR_MS - 1 })).kind, "nacked");
  assert.equal(log.mock.calls.filter((call) => /no task "new"/.test(String(call.arguments))).length, 1);
});

test("a call with surplus arguments waits for a newer worker, for an hour", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  const { logger, lines } = keptLog();
  const run = (id: number, cents = 0) => [id, cents];
  const refund = tasks.task("refund", run, { attempts: 1 });
  const middleware = context.mock.fn<bbq.Middleware>((_, next) => next());
  void tasks.work({ logger, logSuccess: false, middleware: [middleware] });
  const message = { kind: "refund", id: "new", body: '{"args":[7,100,"EUR"]}' };
  await server.client.publish(queue, message);
  assert.deepEqual(await (await refund.enqueue(7, 100)).result(), [7, 100]);
  await tasks.close();
  const { attempts, finished } = await server.client.getMessage(queue, "new");
  assert.deepEqual([attempts, finished, middleware.mock.callCount()], [0, false, 1]);
  assert.match(lines[0]!, /^error .*task refund got 3 arguments, but takes 2/);

  const { handle } = new Runner(
    new Map([["refund", { name: "refund", queue, parameters: 2, run, attempts: 1 }]]),
  );
  const overdue = new TestDelivery(message, { publishedAt: new Date(0) });
  assert.equal((await runHandler(handle, overdue)).kind, "dead-lettered");
  const delayed = new TestDelivery(message, { publishedAt: new Date(Date.now() - 2 * HOUR_MS) });
  assert.equal(
    (await runHandler(new Runner(new Map(), [], logger, 2 * HOUR_MS).handle, delayed)).kind,
    "snoozed",
  );
});

test("only a snooze for another worker has a reason", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  tasks.task("refund", (_id: number) => Promise.reject(new bbq.Snooze(HOUR_MS)));
  void tasks.work(QUIET);
  for (const [id, kind, body, reason] of [
    ["a", "newer", "", 'this worker has no task "newer"'],
    ["b", "refund", '{"args":[7,"secret"]}', "task refund got 2 arguments, but takes 1 in this worker"],
    ["c", "refund", '{"args":[7]}', ""],
  ] as const) {
    await server.client.publish(queue, { id, kind, body });
    await until(async () => (await server.client.getMessage(queue, id)).state === "scheduled");
    assert.equal((await server.client.getMessage(queue, id)).lastError, reason);
  }
  const groups = await server.client.listFailures(queue);
  assert.deepEqual(
    groups.map((group) => group.examples[0]?.failure?.unhandled),
    [true, true],
  );
});

test("a surplus argument is ignored only if it is zero", async () => {
  const run = (...args: unknown[]) => assert.deepEqual(args, [0]);
  const task = { name: "a", queue: "q", parameters: 1, run };
  const { handle } = new Runner(new Map([["a", task]]), [], QUIET.logger);
  const values = {
    acked: 'null false 0 -0.0 "" [] {} {"a":{"b":0},"c":[]} "0001-01-01T00:00:00Z"',
    snoozed: 'true 1 "0" [0] {"a":{"b":1}}',
  };
  for (const [outcome, texts] of Object.entries(values))
    for (const value of texts.split(" "))
      for (const body of [`{"args":[0,${value}]}`, `{"args":[0],"kwargs":{"new":${value}}}`]) {
        const job = new TestDelivery({ kind: "a", body }, { publishedAt: new Date() });
        assert.equal((await runHandler(handle, job)).kind, outcome, body);
      }
});

test("parameters are counted only where the source leaves no doubt", () => {
  const counts = {
    "() => f(1, 2)": 0,
    "async a => f(1, 2)": 1,
    "async function f(a, b = g(1, 2), c,) {}": 3,
    "({ a, ...b } = {}, [c, d] = []) => {}": 2,
    "(a = ')\\'', /* ) */ b = \",\", // )\n c) => {}": 3,
    "({ send(a, b = (c, d) => c) {} }).send": 2,
    "({ [String(1)](a, b) {} })[1]": Infinity,
    "async (call) => call.arguments": 1,
    "(a, ...b) => {}": Infinity,
    "function () { return arguments[0]; }": Infinity,
    "(a = /[)]\\)/, b) => {}": Infinity,
    "(a = `)`, b) => {}": Infinity,
    "((a) => {}).bind(null)": Infinity,
  };
  for (const [source, count] of Object.entries(counts))
    assert.equal(parameterCount(eval(`(${source})`)), count, source);
});

test("a task can be declared again, as in a hot reload, but not in a worker", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  tasks.task("welcome", nothing);
  await tasks.task("welcome", nothing).enqueue();
  await assert.rejects(tasks.work({ signal: AbortSignal.abort() }), /two tasks are named welcome/);
});

test("any first call creates a declared queue, and a missing queue has no jobs", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  const { client } = tasks;
  const calls: Record<string, (queue: string) => Promise<unknown>> = {
    status: (queue) => assert.rejects(client.getMessage(queue, "a"), bbq.MessageNotFoundError),
    batch: (queue) => client.publishAll(queue, ["a"]),
    transaction: (to) => client.transact({ publishes: [{ to, messages: ["a"] }] }),
    schedule: (queue) => client.ensureSchedule("first", { queue, cron: "0 0 1 1 *" }),
  };
  for (const [queue, call] of Object.entries(calls)) {
    tasks.task(queue, nothing, { queue });
    await call(queue);
  }

  await using limited = new Tasks({ queue: "missing", profile: await profileWithoutManage() });
  const job = limited.task("a", nothing).job("a");
  for (const method of ["status", "cancel", "result"] as const)
    await assert.rejects(job[method](), bbq.MessageNotFoundError);
});

test("a message gets an id, which a schedule replaces unless it was chosen", TIMEOUT, async (context) => {
  const { tasks, queue } = await setUp(context);
  const task = tasks.task("a", nothing);
  assert.notEqual(task.message().id, task.message().id);
  const scheduledId = async (message: bbq.Message) =>
    (await tasks.client.ensureSchedule("yearly", { queue, cron: "0 0 1 1 *", message })).spec!.message!.id;
  assert.equal(await scheduledId({ ...task.message(), priority: 1 }), "schedule:yearly");
  assert.equal(await scheduledId({ ...task.message(), id: "chosen" }), "chosen");
});

test("tests record jobs, or run them inline", async () => {
  const tasks = new Tasks({ queue: "shop", profile: "/no/such/profile" });
  const task = tasks.task("a", (n: number) => (currentJob().attempt < n ? broken() : n), { attempts: 2 });
  using recording = recordJobs(tasks);
  {
    using _ = runInline(tasks);
    assert.equal(await (await task.enqueue(2)).result(), 2);
    await assert.rejects(task.enqueue(3), { message: "broken" });
  }
  const job = await task.using({ delayMs: 5 }).enqueue(1);
  const [recorded] = recording.jobs;
  assert.deepEqual([recorded!.name, recorded!.args, recorded!.message.delayMs], ["a", [1], 5]);
  await assert.rejects(job.result(), /only recorded/);
  await recorded!.run();
  assert.equal(await task.job(job.id).result(), 1);
});

/** Runs a program of the README, and `rest`, inside the package, where it can import `bbq-client` by name. */
function runFromReadme(context: TestContext, marker: string, rest = "") {
  const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8");
  const block = (name: string) => readme.split(`<!-- test:${name} -->\n\`\`\`js`)[1]!.split("```")[0]!;
  const cwd = mkdtempSync(fileURLToPath(new URL("../readme-", import.meta.url)));
  writeFileSync(`${cwd}/fibonacci.mjs`, block("thread"));
  writeFileSync(`${cwd}/main.mjs`, block(marker) + rest);
  const env = { BBQ_PROFILE: server.profile };
  const program = promisify(execFile)(process.execPath, ["main.mjs"], { cwd, env });
  context.after(() => {
    program.child.kill("SIGKILL");
    rmSync(cwd, { recursive: true });
  });
  return program;
}

test("the README's task prints its result", TIMEOUT, async (context) => {
  assert.equal((await runFromReadme(context, "tasks")).stdout, "Hello, Ada\n");
});

test("the README's pool recovers after all of its threads have hung", TIMEOUT, async (context) => {
  const { tasks } = await setUp(context);
  const fibonacci = tasks.task("fibonacci", (n: number) => n, { queue: "numbers" });
  const endless = [await fibonacci.enqueue(100), await fibonacci.enqueue(100)];
  const program = runFromReadme(context, "pool");
  for (const job of endless) {
    await until(async () => (await job.status()).lastError.includes("TaskTimeout"));
    await job.cancel();
  }
  assert.equal(await (await fibonacci.enqueue(10)).result(), 55);
  program.child.kill("SIGTERM");
  await program;
});

test("with the README's middleware, Sentry gets each dead job in its own scope", TIMEOUT, async (context) => {
  const application = `
    import { once } from "node:events";
    import { currentJob, Snooze, Tasks } from "bbq-client";
    function beforeSend({ message, tags, user, exception }) {
      if (message) console.log(message.split(";")[0]);
      else console.log(tags.task, exception.values[0].type, user?.id);
      return null;
    }
    Sentry.init({ dsn: "http://key@127.0.0.1:1/1", beforeSend });
    const tasks = new Tasks({ queue: "sentry", defaults: { attempts: 1 } });
    await tasks.task("crashes", () => {}).using({ id: "a" }).enqueue();
    await tasks.client.receive("sentry", { leaseDurationMs: 1_000 });
    await tasks.client.publish("sentry", { kind: "unknown", body: "" });
    let snoozes = 0;
    const declared = [
      tasks.task("throws", () => { Sentry.setUser({ id: "ada" }); throw new RangeError(); }),
      tasks.task("snoozes", () => { throw snoozes++ === 0 ? new Snooze(1) : new TypeError(); }),
      tasks.task("slow", async () => { Sentry.setUser({ id: "bob" }); await once(currentJob().signal, "abort"); },
        { timeoutMs: 10 }),
    ];
    void tasks.work(sentry);
    for (const task of declared) await (await task.enqueue()).result().catch(() => {});
    await tasks.client.waitForMessage("sentry", "a");
    await tasks.close();
    await Sentry.close();`;
  const { stdout } = await runFromReadme(context, "sentry", application);
  assert.deepEqual(stdout.trim().split("\n").sort(), [
    "crashes TaskCrashed undefined",
    'sentry: this worker has no task "unknown"',
    "slow TaskTimeout bob",
    "snoozes TypeError undefined",
    "throws RangeError ada",
  ]);
});
