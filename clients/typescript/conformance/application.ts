// The conformance scenarios about the application's process: how handlers end, failure reports, the helpers
// for JSON, middleware, topics and tests, and the exit. clients/conformance/scenarios.md specifies them.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { hostname } from "node:os";
import { dirname, join } from "node:path";
import { mock } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { runInNewContext } from "node:vm";

import {
  type Client,
  type Handler,
  json,
  type Middleware,
  Permanent,
  type Published,
  RetryAfter,
  Snooze,
  type WorkOptions,
} from "../src/index.js";
import { runHandler, TestDelivery, TestServer } from "../src/testing.js";
import { fails, type Task, until, untilCounts, within } from "./harness.js";

const node = (...args: string[]) => promisify(execFile)(process.execPath, args);

/** Works until the queue is empty. */
async function workOff({ client, queue }: Task, handler: Handler, options: WorkOptions = {}): Promise<void> {
  const stop = new AbortController();
  const working = client.work(queue, handler, { concurrency: 1, signal: stop.signal, ...options });
  await untilCounts(client, queue, 0, 0).finally(() => stop.abort());
  await within(working, "the worker ends");
}

/** Waits for `count` dead letters, and returns their failures by body. */
async function deadLetters(client: Client, queue: string, count: number) {
  const request = { queue: `${queue}.dead`, pageSize: 100 };
  const peek = async () => (await client.admin.peekMessages(request)).messages;
  await until(`${count} dead letters`, async () => (await peek().catch(() => [])).length >= count);
  return new Map((await peek()).map((one) => [Buffer.from(one.message!.body).toString(), one.lastFailure!]));
}

async function endings(task: Task): Promise<void> {
  const { client, queue } = task;
  const throwing = (value: unknown) => () => {
    throw value;
  };
  const hostile = { get: throwing(new Error("a getter throws")) };
  const { proxy: revoked, revoke } = Proxy.revocable({}, {});
  revoke();
  const cyclic = new Error("cyclic");
  cyclic.cause = cyclic;
  const failLater = () => sleep(5).then(throwing(new Error("late")));
  const overflow = (): number => overflow() + 1;
  const failures: Record<string, Handler> = {
    undefined: throwing(undefined),
    null: () => Promise.reject(null),
    "empty string": throwing(""),
    symbol: throwing(Symbol("odd")),
    "no prototype": throwing(Object.create(null)),
    "revoked proxy": throwing(revoked),
    unprintable: throwing(Object.defineProperties(new Permanent(), { stack: hostile, message: hostile })),
    "cyclic cause": throwing(cyclic),
    "other realm": () => runInNewContext("null.sku"),
    "stack overflow": overflow,
    "foreign abort": () => sleep(60_000, undefined, { signal: AbortSignal.abort() }),
    "foreign timeout": () => sleep(60_000, undefined, { signal: AbortSignal.timeout(1) }),
    "rejecting thenable": () => ({ then: (_: unknown, reject: () => void) => setTimeout(reject, 5) }),
    "throwing thenable": () => Object.defineProperty({}, "then", hostile),
    "returned error": () => new Error("returned"),
    "returned function": () => () => {},
    "returned promises": () => [failLater()],
    "returned proxy": () => [failLater(), revoked],
    "failed settlement": (job) => void job.ackAndPublish(`${queue}-none`, "result"),
    "settles and throws": (job) => {
      void job.ackAndPublish(`${queue}-none`, "result");
      throw new Error("after the settlement began");
    },
  };
  const finished: string[] = [];
  // With a concurrency of 1, nothing else starts and nothing is settled while this runs.
  const finish: Handler = async (job) => {
    await sleep(20);
    if (!job.settled) finished.push(job.text());
  };
  const successes: Record<string, Handler> = {
    thenable: (job) => ({ then: (resolve: () => void) => Promise.resolve(finish(job)).then(resolve) }),
    nested: (job) => ({ results: [finish(job)] }),
    bound: finish.bind(undefined),
    ordinary: finish,
  };
  const handlers = { ...failures, ...successes };
  await client.ensureQueue(queue, { maxAttempts: 1 });
  await client.publishAll(queue, Object.keys(handlers));
  await workOff(task, (job) => handlers[job.text()]!(job));
  // A prefetched message that is returned may be overtaken.
  assert.deepEqual(finished.sort(), Object.keys(successes).sort());
  const dead = await deadLetters(client, queue, Object.keys(failures).length);
  assert.deepEqual([...dead.keys()].sort(), Object.keys(failures).sort());
  for (const [body, { error }] of dead) assert.notEqual(error, "", `${body} has no reason`);
}

async function failureReport(task: Task): Promise<void> {
  const { client, queue } = task;
  await client.ensureQueue(queue, { maxAttempts: 1 });
  await client.publish(queue, "order");
  const log = mock.method(console, "error");
  await workOff(task, function reserveStock() {
    throw new RangeError("no such sku", { cause: new Error("the catalog is empty") });
  });
  const { error, consumerName } = (await deadLetters(client, queue, 1)).get("order")!;
  const report =
    /RangeError: no such sku\n +at .*reserveStock .*application\.js[^]*Caused by: Error: the cat/;
  assert.match(error, new RegExp(`^${report.source}`));
  assert.doesNotMatch(error, /dist\/src\//);
  assert.match(log.mock.calls.map((call) => call.arguments).join("\n"), report);
  assert.equal(consumerName, `runner.js@${hostname()}:${process.pid}`);
}

async function helpers(task: Task): Promise<void> {
  const { client, queue } = task;
  const [topic, bound] = [`${queue}-topic`, `${queue}-bound`];
  const order = { id: 7, items: ["🍖"] };
  const queuesOf = (results: Published[]) => results.map(({ routed }) => routed.map((one) => one.queue));
  await client.ensureQueue(queue);
  await client.ensureQueue(bound);
  await client.createTopic(topic);
  await client.createTopic(topic);
  await client.createBinding(topic, bound, { pattern: "eu.*" });
  const listed = async () => (await client.listTopics()).find(({ name }) => name === topic);
  assert.deepEqual((await listed())?.bindings, [{ queue: bound, pattern: "eu.*", attributes: {} }]);

  await client.publishAll(queue, [json(order), "not JSON"]);
  const seen: unknown[] = [];
  const logging = (name: string): Middleware => {
    return async (job, next) => {
      seen.push(`${name} starts attempt ${job.attempt}`);
      await next().catch((error: Error) => {
        seen.push(`${name} sees ${error.name}`);
        throw error;
      });
    };
  };
  const handler: Handler = async (job) => {
    const { id, items } = job.json<typeof order>();
    seen.push({ id, items }, job.attributes["content-type"]);
    seen.push(queuesOf(await job.ackAndPublishToTopic(topic, "eu.paid", json(id))));
  };
  await workOff(task, handler, { middleware: [logging("outer"), logging("inner")] });
  const starts = ["outer starts attempt 1", "inner starts attempt 1"];
  const sees = ["inner sees Permanent", "outer sees Permanent"];
  assert.deepEqual(seen, [...starts, order, "application/json", [[bound]], ...starts, ...sees]);
  assert.match((await deadLetters(client, queue, 1)).get("not JSON")!.error, /is not JSON: SyntaxError/);

  assert.deepEqual(queuesOf([await client.publishToTopic(topic, "eu.new", json(1))]), [[bound]]);
  assert.deepEqual(queuesOf(await client.publishAllToTopic(topic, "eu.new", ["2", "3"])), [[bound], [bound]]);
  await client.deleteBinding(topic, bound, { pattern: "eu.*" });
  await fails(client.publishToTopic(topic, "eu.new", "4"), "FAILED_PRECONDITION", "UNROUTABLE");
  await client.updateTopic(topic, { discardUnroutable: true });
  assert.equal((await listed())?.discardUnroutable, true);
  assert.deepEqual(queuesOf([await client.publishToTopic(topic, "eu.new", "4")]), [[]]);
  const received = await client.receive(bound, { maxMessages: 10 });
  assert.deepEqual(received.map((job) => job.json<number>()).sort(), [1, 2, 3, 7]);
  await client.deleteTopic(topic);
  assert.equal(await listed(), undefined);
  await fails(client.publishToTopic(topic, "eu.new", "5"), "NOT_FOUND", "TOPIC_NOT_FOUND");
}

async function testing(): Promise<void> {
  const outcome = (handler: Handler) => runHandler(handler, new TestDelivery("x"));
  const published = [{ to: "results", message: { body: "y" } }];
  assert.deepEqual(await outcome(() => {}), { kind: "acked", published: [] });
  assert.deepEqual(await outcome((job) => job.ackAndPublish("results", "y")), { kind: "acked", published });
  assert.deepEqual(await outcome(() => Promise.reject("no")), { kind: "nacked", reason: "no" });
  assert.deepEqual(await outcome(() => Promise.reject(new Snooze(5))), { kind: "snoozed", delayMs: 5 });
  assert.deepEqual(await outcome((job) => job.deadLetter("bad")), { kind: "dead-lettered", reason: "bad" });
  const later = await outcome(() => Promise.reject(new RetryAfter(9)));
  assert.equal(later.kind === "nacked" && later.delayMs, 9);

  Object.assign(process.env, { BBQ_URL: "https://127.0.0.1:1", BBQ_TOKEN: "wrong" });
  const children = () => readFileSync(`/proc/self/task/${process.pid}/children`, "utf8");
  const server = await TestServer.start();
  const directory = dirname(server.profile);
  try {
    await server.client.ensureQueue("jobs");
    await server.client.publish("jobs", "hello");
    assert.equal((await server.client.receive("jobs", { waitMs: 10_000 }))[0]?.text(), "hello");
    const files = readdirSync(directory, { recursive: true, encoding: "utf8" });
    const sizes = files.map(
      (file) => statSync(join(directory, file), { throwIfNoEntry: false })?.blocks ?? 0,
    );
    const bytes = 512 * sizes.reduce((sum, blocks) => sum + blocks);
    assert(bytes < 8e6, `it uses ${bytes} bytes`);
  } finally {
    await server.stop();
  }
  assert(!existsSync(directory), "its directory is left");
  if (existsSync(`/proc/self/task/${process.pid}/children`)) assert.equal(children(), "");
}

async function exit({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const program = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    const publisher = Client.connectLazily().publisher("${queue}", { callMessagesMax: 100 });
    for (let i = 0; i < 1000; i++) await publisher.send(String(i));`;
  const run = async (end: string) => (await node("--input-type=module", "--eval", program + end)).stderr;
  assert.equal(await run(""), "");
  await untilCounts(client, queue, 1_000, 0);
  assert.match(await run("process.exit();"), new RegExp(`1000 messages for ${queue} may not be stored`));
}

/** The scenarios by name. */
export const APPLICATION_SCENARIOS: Record<string, (task: Task) => Promise<void>> = {
  endings,
  "failure-report": failureReport,
  helpers,
  testing,
  exit,
};
