// Tracing: spans, their attributes, and their parents and links.

import assert from "node:assert/strict";
import { beforeEach, test, type TestContext } from "node:test";

import { context as current, propagation, SpanKind, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { CompositePropagator, W3CBaggagePropagator, W3CTraceContextPropagator } from "@opentelemetry/core";
import {
  InMemorySpanExporter,
  type ReadableSpan,
  SimpleSpanProcessor,
  TracerProvider,
} from "@opentelemetry/sdk-trace";

import { QueueService } from "../src/proto.js";
import { server, setUp, TIMEOUT, until } from "./server.js";

const TRACE = "0af7651916cd43dd8448eb211c80319c";
const SPAN = "b7ad6b7169203331";
const REMOTE_PARENT = `00-${TRACE}-${SPAN}-01`;

const exporter = new InMemorySpanExporter();
trace.setGlobalTracerProvider(
  new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] }),
);
current.setGlobalContextManager(new AsyncLocalStorageContextManager());
propagation.setGlobalPropagator(
  new CompositePropagator({ propagators: [new W3CTraceContextPropagator(), new W3CBaggagePropagator()] }),
);
beforeEach(() => exporter.reset());

/** The one span with this name, once it has ended. */
async function finished(name: string): Promise<ReadableSpan> {
  const found = () => exporter.getFinishedSpans().filter((span) => span.name === name);
  await until(() => found().length > 0);
  assert.equal(found().length, 1, name);
  return found()[0]!;
}

/** The span as a W3C `traceparent` header. */
function header(span: ReadableSpan): string {
  const { traceId, spanId, traceFlags } = span.spanContext();
  return `00-${traceId}-${spanId}-${traceFlags.toString(16).padStart(2, "0")}`;
}

const parent = (span: ReadableSpan) => span.parentSpanContext?.spanId;

/** A client, the empty queues `q` and `next`, and what the server receives. */
async function served(context: TestContext) {
  const { proxy, client } = await setUp(context);
  for (const name of ["q", "next"]) {
    await server.client.ensureQueue(name, { maxAttempts: 1 });
    context.after(() => server.client.admin.deleteQueue({ name }));
  }
  return {
    client,
    requests: () => proxy.requests(QueueService.method.publish),
    transactions: () => proxy.requests(QueueService.method.transact),
    traces: (method: string) =>
      proxy.calls.filter((call) => call.method === method).map(({ headers }) => headers["traceparent"]),
  };
}

const publishTraced = (body: string) =>
  server.client.publish("q", { body, attributes: { traceparent: REMOTE_PARENT } });

test("a message carries the span that sent it", TIMEOUT, async (context) => {
  const { client, requests, traces } = await served(context);
  const order = trace.getTracer("application").startSpan("order");
  const within = trace.setSpan(current.active(), order);
  const message = { body: "x", kind: "paint", attributes: { color: "red" } };
  await current.with(within, () => client.publish("q", message));
  const send = await finished("send q");
  assert.deepEqual([send.kind, parent(send)], [SpanKind.PRODUCER, order.spanContext().spanId]);
  assert.deepEqual(send.attributes, {
    "messaging.system": "bbq",
    "messaging.operation.type": "send",
    "messaging.operation.name": "send",
    "messaging.destination.name": "q",
    "messaging.message.id": "1",
    "messaging.bbq.message.kind": "paint",
  });
  assert.deepEqual(
    { ...requests()[0]!.messages[0]!.attributes },
    { color: "red", traceparent: header(send) },
  );
  assert.deepEqual(traces("Publish"), [header(send)]);
});

test(
  "a context set by the application is kept and linked, and full attributes are left unchanged",
  TIMEOUT,
  async (context) => {
    const { client, requests } = await served(context);
    const full = Object.fromEntries(Array.from({ length: 64 }, (_, index) => [`key ${index}`, ""]));
    await client.publishAll("q", [
      { body: "x", attributes: { traceparent: REMOTE_PARENT } },
      "y",
      { body: "z", attributes: full },
    ]);
    const send = await finished("send q");
    assert.deepEqual(
      send.links.map((link) => link.context.spanId),
      [SPAN],
    );
    assert.equal(send.attributes["messaging.batch.message_count"], 3);
    const carried = requests()[0]!.messages.map(({ attributes }) => attributes["traceparent"]);
    assert.deepEqual(carried, [REMOTE_PARENT, header(send), undefined]);
  },
);

test("a handler runs in the trace of its message", TIMEOUT, async (context) => {
  const { client, transactions, traces } = await served(context);
  const stop = new AbortController();
  const done = client.work(
    "q",
    async (job) => {
      if (job.text() === "bad") throw new Error("no such picture");
      await job.ackAndPublish("next", "y");
    },
    { signal: stop.signal, onError: () => {} },
  );
  await publishTraced("good");
  const [worked, ack, send] = [
    await finished("process q"),
    await finished("ack q"),
    await finished("send next"),
  ];
  assert.deepEqual(
    [worked.kind, parent(worked), worked.links[0]?.context.spanId],
    [SpanKind.CONSUMER, SPAN, SPAN],
  );
  assert.deepEqual([parent(ack), parent(send)], [worked.spanContext().spanId, worked.spanContext().spanId]);
  assert.deepEqual([ack.kind, ack.attributes["messaging.operation.type"]], [SpanKind.CLIENT, "settle"]);
  assert.equal(transactions()[0]!.publishes[0]!.messages[0]!.attributes["traceparent"], header(send));
  assert.deepEqual(traces("Transact"), [header(send)]);

  exporter.reset();
  await publishTraced("bad");
  const [failed, nack] = [await finished("process q"), await finished("nack q")];
  assert.deepEqual([failed.status.message, failed.attributes["error.type"]], ["no such picture", "Error"]);
  assert.equal(parent(nack), failed.spanContext().spanId);
  assert(traces("Heartbeat").includes(header(nack)));
  stop.abort();
  await done;
});

test("a subscription records receive spans", TIMEOUT, async (context) => {
  const { client } = await served(context);
  const subscription = client.subscribe("q");
  await publishTraced("a");
  const { value: job } = await subscription.next();
  await job.ack();
  await subscription.close();
  for (const name of ["receive q", "ack q"]) {
    const span = await finished(name);
    assert.deepEqual([span.kind, span.spanContext().traceId, span.links.length], [SpanKind.CLIENT, TRACE, 1]);
  }
});
