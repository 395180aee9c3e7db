// A client's own logger and OpenTelemetry providers. This file registers nothing globally.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type TextMapPropagator, trace } from "@opentelemetry/api";
import { MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";
import { InMemorySpanExporter, SimpleSpanProcessor, TracerProvider } from "@opentelemetry/sdk-trace";

import { Client, Tasks } from "../src/index.js";
import { createQueue, keptLog, profile, TIMEOUT, until } from "./server.js";

const propagator: TextMapPropagator<Record<string, string>> = {
  fields: () => ["span"],
  inject(context, carrier) {
    const span = trace.getSpanContext(context);
    if (span !== undefined) carrier["span"] = JSON.stringify(span);
  },
  extract: (context, { span }) => (span ? trace.setSpanContext(context, JSON.parse(span)) : context),
};

test("the providers that a client is given get its spans and durations", TIMEOUT, async () => {
  const exporter = new InMemorySpanExporter();
  const tracerProvider = new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] });
  const reader = new (class extends MetricReader {
    async onForceFlush() {}
    async onShutdown() {}
  })();
  const meterProvider = new MeterProvider({ readers: [reader] });
  const [queue, { logger, records }] = [await createQueue(), keptLog()];
  await using tasks = new Tasks({ queue, profile, logger, tracerProvider, propagator, meterProvider });
  await tasks.task("a", () => {}).enqueue();
  void tasks.work();

  const span = (name: string) => exporter.getFinishedSpans().find((one) => one.name === `${name} ${queue}`);
  await until(() => span("process"));
  assert.equal(span("process")!.parentSpanContext?.spanId, span("send")!.spanContext().spanId);
  assert.equal((await reader.collect()).resourceMetrics.scopeMetrics[0]?.metrics.length, 1);
  assert.equal(records[0]?.outcome, "succeeded");
});

test("a missing propagator and a missing context manager are logged once", TIMEOUT, async () => {
  const [queue, { logger, lines }] = [await createQueue(), keptLog()];
  await using client = await Client.connect(profile, { logger, tracerProvider: new TracerProvider() });
  for (const body of ["a", "b"]) await client.publish(queue, body);
  assert.match(lines.join("\n"), /^warn .*no propagator.*\nwarn .*no context manager.*$/);
});

test("a worker's logger takes the place of the client's, also for a delivery's lines", TIMEOUT, async () => {
  const [queue, ofClient, ofWorker] = [await createQueue(), keptLog(), keptLog()];
  await using client = await Client.connect(profile, { logger: ofClient.logger });
  await client.publish(queue, { body: "x", id: "a" });
  void client.work(queue, () => NaN, { logger: ofWorker.logger });
  await client.waitForMessage(queue, "a");
  assert.match(ofWorker.lines.join("\n"), /^error the result of .* is dropped: .*$/);
  assert.deepEqual(ofClient.lines, []);
});
