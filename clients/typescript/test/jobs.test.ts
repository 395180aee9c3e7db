// Messages with an id: publishing, asking, results, progress and cancelling.

import { create, toBinary } from "@bufbuild/protobuf";
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { type Client, type Handler, MessageNotFoundError, TimeoutError } from "../src/index.js";
import { MessageStatus } from "../src/jobs.js";
import { GetMessageResponseSchema, JobState, MessageStatusSchema, QueueService } from "../src/proto.js";
import { runHandler, TestDelivery } from "../src/testing.js";
import { type Call, gate, page, peek, server, setUp, TIMEOUT, until, untilCounts } from "./server.js";

const { method } = QueueService;
const HOUR_MS = 3_600_000;
const bytes = (text: string) => new TextEncoder().encode(text);

function publishIds(client: Client, queue: string, ids: string[]) {
  const messages = ids.map((id) => ({ body: id, id }));
  return client.publishAll(queue, messages);
}

test("a status has the earlier errors and the pause", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.publish(queue, { body: "", id: "a", kind: "mail" });
  for (const reason of ["refused", "busy"]) {
    const [job] = await client.receive(queue, { waitMs: 20_000 });
    await job!.nack({ delayMs: 0, reason });
  }
  const status = await client.getMessage(queue, "a");
  const errors = status.earlierErrors.map(({ error }) => error);
  assert.deepEqual([errors, status.lastError, status.pause], [["refused"], "busy", undefined]);
  assert(status.earlierErrors[0]!.failedAt instanceof Date);

  await client.admin.updateHold({ queue, kind: "mail", paused: true, pauseDuration: { seconds: 3_600n } });
  const { kind, fairnessKey, pausedAt, pausedUntil } = (await client.getMessage(queue, "a")).pause!;
  assert.deepEqual([kind, fairnessKey, Number(pausedUntil) - Number(pausedAt)], ["mail", "", HOUR_MS]);
});

test("a waiting message is kept, replaced and cancelled by its id", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  const deliverAt = new Date(Date.now() + 400 * 24 * HOUR_MS);
  assert.equal((await client.publish(queue, { body: "first", id: "a" })).duplicate, false);
  assert.equal((await client.publish(queue, { body: "second", id: "a" })).duplicate, true);
  const { sequence } = await client.publish(queue, { body: "third", id: "a", replace: true, deliverAt });
  const status = await client.getMessage(queue, "a");
  assert.deepEqual([status.state, status.finished, status.sequence], ["scheduled", false, sequence]);
  assert(Math.abs(status.readyAt!.getTime() - deliverAt.getTime()) < 60_000);

  const cancellation = await client.cancelMessage(queue, "a");
  assert.deepEqual([cancellation.result, cancellation.status.finished], ["cancelled", true]);
  const states = async (limit?: number) =>
    (await client.listOutcomes(queue, limit)).map(({ state }) => state);
  assert.deepEqual(await states(), ["cancelled", "replaced"]);
  assert.deepEqual(await states(1), ["cancelled"]);

  for (const call of ["getMessage", "waitForMessage", "cancelMessage"] as const)
    await assert.rejects(client[call](queue, "unknown"), MessageNotFoundError);
  for (const deliverAt of [new Date(NaN), "2030-01-01" as never])
    await assert.rejects(client.publish(queue, { body: "", deliverAt }), /must be a valid Date/);
});

test("the kind outlives the message, which can be inspected until its ack", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.publish(queue, { body: "body", id: "a", kind: "mail" });
  const { message } = await client.inspectMessage(queue, "a");
  assert.deepEqual([new TextDecoder().decode(message!.body), message!.kind], ["body", "mail"]);

  const [job] = await client.receive(queue, { waitMs: 20_000 });
  assert.equal(job!.kind, "mail");
  await job!.ack();
  const details = await client.inspectMessage(queue, "a");
  assert.deepEqual([details.status.kind, details.message], ["mail", undefined]);
});

test("publishes of one id, or of one ordering key behind it, keep their order", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context, { ordering: "by-key" });
  const held: Call[] = [];
  proxy.intercept("Publish", (call) => held.push(call), 1);
  const pending = [client.publish(queue, { body: "old", id: "a", replace: true, orderingKey: "j" })];
  await until(() => held.length === 1);
  pending.push(client.publish(queue, { body: "new", id: "a", replace: true, orderingKey: "k" }));
  pending.push(client.publish(queue, { body: "later", orderingKey: "k" }));
  await client.publish(queue, { body: "other", id: "b", orderingKey: "l" });
  await held[0]!.forward();
  await Promise.all(pending);
  assert.deepEqual(await peek(queue), ["other", "new", "later"]);
});

test("a return value is the result, and a bad one does not fail the job", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const warnings = context.mock.method(console, "error", () => {});
  const values: Record<string, unknown> = {
    bytes: Uint8Array.of(0, 255),
    text: "é",
    json: { rows: 2 },
    nothing: undefined,
    surrogate: "\ud800",
    large: "x".repeat(5 << 20),
    "": { toJSON: () => assert.fail("the message has no id") },
  };
  await publishIds(client, queue, Object.keys(values));
  void client.work(queue, (job) => values[job.id], { middleware: [async (_, next) => void (await next())] });
  await untilCounts(queue, { ready: 0, leased: 0 });

  const results = { bytes: values["bytes"], text: bytes("é"), json: bytes('{"rows":2}') };
  const none = { nothing: bytes(""), surrogate: bytes(""), large: bytes("") };
  for (const [id, expected] of Object.entries({ ...results, ...none })) {
    const { state, attempts, result, resultDropped } = await client.waitForMessage(queue, id);
    assert.deepEqual([state, attempts, result, resultDropped], ["succeeded", 1, expected, id === "large"]);
  }
  assert.deepEqual((await client.getMessage(queue, "json")).resultJson(), { rows: 2 });
  assert.equal(warnings.mock.callCount(), 2);
  assert(proxy.calls.every(({ body }) => body.length < 20_000));
  assert.equal((await client.cancelMessage(queue, "text")).result, "too-late");
});

test("a result after the ack is logged", async (context) => {
  const warnings = context.mock.method(console, "error", () => {});
  await runHandler((job) => job.ackAndPublish("next", "x"), new TestDelivery({ body: "x", id: "a" }));
  assert.equal(warnings.mock.callCount(), 0);
  const late: Handler = (job) => job.ackAndPublish("next", "x").then(() => "late");
  await runHandler(late, new TestDelivery({ body: "x", id: "a" }));
  assert.match(String(warnings.mock.calls[0]?.arguments[0]), /call setResult before you settle/);
});

test("many results and much progress are spread over heartbeats", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const ids = Array.from({ length: 100 }, (_, index) => String(index));
  await publishIds(client, queue, ids);
  const subscription = client.subscribe(queue);
  const jobs = await Promise.all(ids.map(async () => (await subscription.next()).value));
  for (const job of jobs) job.reportProgress("x".repeat(1024));
  for (const id of ids)
    await until(async () => (await client.getMessage(queue, id)).progress.length === 1024);
  for (const job of jobs) job.setResult("x".repeat(16 * 1024));
  await Promise.all(jobs.map((job) => job.ack()));
  assert.equal((await client.getMessage(queue, "99")).result.length, 16 * 1024);
  assert(proxy.requests(method.heartbeat).every(({ progress }) => Object.keys(progress).length < 100));
  assert(proxy.calls.every(({ body }) => body.length < 256 * 1024));
});

test("a watcher sees the latest progress, although its heartbeat fails once", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context, { leaseDurationMs: HOUR_MS });
  await publishIds(client, queue, ["a"]);
  const { value: job } = await client.subscribe(queue).next();
  const seen: string[] = [];
  for await (const status of client.watchMessage(queue, "a")) {
    seen.push(`${status.state} ${status.progressText()}`);
    if (seen.length === 1) {
      proxy.intercept("Heartbeat", page(502), 1);
      for (const percent of [10, 20]) job.reportProgress(percent);
    } else await job.ack();
  }
  assert.deepEqual(seen, ["running ", "running 20", "succeeded "]);
  const reports = proxy.requests(method.heartbeat).filter(({ progress }) => job.receipt in progress);
  assert.deepEqual(
    reports.map(({ renewal }) => renewal),
    [undefined, undefined],
  );
});

test("a cancelled handler keeps its lease, and its outcome settles the message", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context, { leaseDurationMs: 3_000 });
  await publishIds(client, queue, ["stops", "finishes", "unstarted"]);
  const mayEnd = gate();
  const started: string[] = [];
  const cancelled: string[] = [];
  const handler: Handler = async (job) => {
    started.push(job.id);
    await once(job.signal, "abort");
    if (job.cancelRequested) cancelled.push(job.receipt);
    await mayEnd.opened;
    if (job.id === "stops") job.signal.throwIfAborted();
    return "done";
  };
  const onError = context.mock.fn();
  void client.work(queue, handler, { concurrency: 2, maxInFlight: 3, onError });
  await until(() => started.length === 2);
  await untilCounts(queue, { ready: 0, leased: 3 });
  await client.cancelMessage(queue, "unstarted");
  assert.equal((await client.waitForMessage(queue, "unstarted")).state, "cancelled");

  for (const id of started) assert.equal((await client.cancelMessage(queue, id)).result, "requested");
  await until(() => cancelled.length === 2);
  proxy.calls.length = 0;
  await until(() => proxy.requests(method.heartbeat).some(({ renewal }) => renewal?.receipts.length === 2));
  mayEnd.open();
  assert.equal((await client.waitForMessage(queue, "stops")).state, "cancelled");
  assert.equal((await client.waitForMessage(queue, "finishes")).resultText(), "done");
  assert.deepEqual([started, onError.mock.callCount()], [["stops", "finishes"], 0]);
});

test("a cancel that misses the stream comes with the next renewal", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context, { leaseDurationMs: 6_000 });
  await publishIds(client, queue, ["a"]);
  const { value: job } = await client.subscribe(queue).next();
  proxy.calls.find((call) => call.method === "Subscribe")!.stream.write = () => true;
  await server.client.cancelMessage(queue, "a");
  await until(() => job.signal.aborted);
  assert(job.cancelRequested);
});

test("a polled delivery reports through its extension, ack or transaction", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context, { leaseDurationMs: HOUR_MS });
  await publishIds(client, queue, ["a", "b", "waits"]);
  const [a, b] = await client.receive(queue, { maxMessages: 2 });
  await client.cancelMessage(queue, "a");
  a!.reportProgress({ row: 3 });
  await a!.extend(HOUR_MS);
  assert.deepEqual((await client.getMessage(queue, "a")).progressJson(), { row: 3 });
  assert(a!.cancelRequested && a!.signal.aborted);
  for (const job of [a!, b!]) job.setResult(job.id);
  await a!.ack();
  const [confirmation] = await b!.ackAndPublish(queue, { body: "", id: "waits" });
  assert.equal(confirmation?.duplicate, true);
  for (const id of ["a", "b"]) assert.equal((await client.getMessage(queue, id)).resultText(), id);
});

test("a wait ends at its timeout or signal, and outlasts a lost connection", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await publishIds(client, queue, ["a"]);
  await assert.rejects(client.waitForMessage(queue, "a", { timeoutMs: 50 }), TimeoutError);
  const signal = AbortSignal.timeout(50);
  await assert.rejects(client.waitForMessage(queue, "a", { signal }), { code: "CANCELLED" });
  proxy.intercept("GetMessage", () => proxy.dropConnections(), 1);
  const outcome = client.waitForMessage(queue, "a");
  await until(() => proxy.connections > 1);
  await client.cancelMessage(queue, "a");
  assert.equal((await outcome).state, "cancelled");
});

test("a wait pauses for as long as the server asks", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const busy = { status: { state: JobState.READY, version: 1n }, retryAfter: { seconds: 3_600n } };
  const body = toBinary(GetMessageResponseSchema, create(GetMessageResponseSchema, busy));
  proxy.intercept("GetMessage", ({ stream }) => {
    stream.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": 0 }));
    stream.end(Buffer.concat([Uint8Array.of(0, 0, 0, 0, body.length), body]));
  });
  await assert.rejects(client.waitForMessage(queue, "a", { timeoutMs: 500 }), TimeoutError);
  // The last call, at the timeout, is repeated if the timer fires early.
  assert(proxy.requests(method.getMessage).length <= 3);
});

test("a schedule with an id runs on request, but not beside its last run", TIMEOUT, async (context) => {
  const { client, queue } = await setUp(context);
  await client.ensureSchedule("s", { cron: "@daily", queue, paused: true, message: { body: "", id: "run" } });
  assert.equal((await client.runSchedule("s")).duplicate, false);
  assert.equal((await client.runSchedule("s")).duplicate, true);
  await client.ensureQueue(queue, { outcomeRetentionMs: HOUR_MS });
  const { settings } = (await client.admin.getQueue({ name: queue })).queue!;
  assert.equal(settings?.outcomeRetention?.seconds, 3_600n);
});

test("a test delivery records progress and the result, and can be cancelled", async () => {
  const job = new TestDelivery({ body: "", id: "a" });
  job.cancelMessage();
  const outcome = await runHandler((job) => (job.reportProgress(1), job.cancelRequested), job);
  assert.deepEqual(outcome, { kind: "acked", published: [], result: bytes("true") });
  assert.deepEqual(job.progress, [bytes("1")]);
});

test("the state and drop reason of a newer server are unknown", () => {
  const added: number = 99;
  const status = new MessageStatus(create(MessageStatusSchema, { state: added, dropReason: added }));
  assert.deepEqual([status.state, status.dropReason, status.finished], ["unknown", "unknown", true]);
});
