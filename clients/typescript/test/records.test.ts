// The record of each attempt: its outcome, its level, its text and its histogram.

import assert from "node:assert/strict";
import { test } from "node:test";

import { metrics } from "@opentelemetry/api";
import { type Histogram, MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";

import {
  type Handler,
  Permanent,
  type QueueSettings,
  Snooze,
  Tasks,
  type WorkOptions,
} from "../src/index.js";
import { createQueue, keptLog, page, server, setUp, TIMEOUT, until } from "./server.js";

const broken = () => Promise.reject(new RangeError('no "sku"'));

/** Runs one attempt in a worker, and returns its log. */
async function attempt(handler: Handler, settings: QueueSettings = {}, options: WorkOptions = {}) {
  const queue = await createQueue(settings);
  await server.client.publish(queue, { body: "", kind: "ship" });
  const log = keptLog();
  const stopper = new AbortController();
  const stopping: Handler = (job) => {
    stopper.abort();
    return handler(job);
  };
  await server.client.work(queue, stopping, { logger: log.logger, signal: stopper.signal, ...options });
  return { ...log, queue };
}

test("an error cannot forge a line of the log", TIMEOUT, async () => {
  const body = "é\x1b[2J\x9b\r\nforged\u2028\n    at forged";
  const { lines } = await attempt(() => Promise.reject(new Error(body, { cause: body })));
  const escaped = String.raw`é\u001b[2J\u009b\u000d\nforged\u2028\n    at forged`;
  assert(lines[0]!.includes(`\nError: ${escaped}\n`) && lines[0]!.endsWith(`\nCaused by: ${escaped}`));
  assert.doesNotMatch(lines[0]!, /(?!\n)\p{Cc}|^\s*(at )?forged/mu);
});

test("each attempt ends in one record, whose level follows its outcome", TIMEOUT, async () => {
  const cases: [string, Handler, QueueSettings?][] = [
    ["info succeeded", () => {}],
    ["info snoozed", () => Promise.reject(new Snooze(60_000))],
    ["info snoozed", (job) => job.snooze(60_000)],
    ["warn retrying", broken],
    ["warn retrying", (job) => job.nack()],
    ["warn succeeded", (job) => job.ack().then(broken)],
    [
      "warn lost",
      (job) => server.client.nack(job.queue, [job.receipt], { deadLetter: true }).then(() => job.ack()),
    ],
    ["error dead", () => Promise.reject(new Permanent())],
    ["error dead", (job) => job.deadLetter()],
    ["error dead", broken, { maxAttempts: 1 }],
    ["error dead", broken, { delivery: "at-most-once" }],
  ];
  for (const [expected, handler, settings] of cases) {
    const { records } = await attempt(handler, settings, { logSuccess: true });
    assert.deepEqual(
      records.map(({ level, outcome }) => `${level} ${outcome}`),
      [expected],
      String(handler),
    );
  }
});

test("a plain handler logs no success, and a failure as logfmt with its trace", TIMEOUT, async () => {
  assert.deepEqual((await attempt(() => {})).lines, []);
  const [record, ...trace] = (await attempt(broken)).lines[0]!.split("\n");
  assert.match(
    record!,
    /^warn queue=\S+ task=ship id="" sequence=1 attempt=1 duration_ms=\d+ outcome=retrying /,
  );
  assert(record!.endsWith(String.raw` error="RangeError: no \"sku\""`));
  assert.match(trace.join(), /at broken/);
});

test("the record of a failed task does not wait for the server", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  const tasks = new Tasks({ queue });
  tasks.client = client;
  const run = () => {
    proxy.intercept("Heartbeat", page(502));
    return broken();
  };
  await tasks.task("a", run, { attempts: 1 }).enqueue();
  const { logger, records } = keptLog();
  void tasks.work({ logger });
  await until(() => records[0]?.outcome === "dead");
});

test("the record of a failing logger goes to standard error", TIMEOUT, async (context) => {
  const log = context.mock.method(console, "error", () => {});
  await attempt(broken, {}, { logger: { info: broken, warn: broken, error: broken } });
  assert.match(log.mock.calls[0]!.arguments[0], /outcome=retrying[^]*The logger has failed/);
});

test("a meter provider that is registered late gets the durations", TIMEOUT, async (context) => {
  await attempt(() => {});
  const reader = new (class extends MetricReader {
    async onForceFlush() {}
    async onShutdown() {}
  })();
  metrics.setGlobalMeterProvider(new MeterProvider({ readers: [reader] }));
  context.after(() => metrics.disable());
  const { queue } = await attempt(() => {});

  const { descriptor, dataPoints } = (await reader.collect()).resourceMetrics.scopeMetrics[0]!.metrics[0]!;
  assert.deepEqual([descriptor.name, descriptor.unit], ["messaging.process.duration", "s"]);
  const { count, buckets } = dataPoints[0]!.value as Histogram;
  assert.deepEqual([count, buckets.boundaries.at(-1)], [1, 1800]);
  assert.deepEqual(dataPoints[0]!.attributes, {
    "messaging.system": "bbq",
    "messaging.operation.name": "process",
    "messaging.destination.name": queue,
    "messaging.bbq.message.kind": "ship",
    "messaging.bbq.outcome": "succeeded",
  });
});
