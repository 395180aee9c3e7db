// At-most-once messages cannot be returned, so each one that arrives is handled or counted in a warning.

import assert from "node:assert/strict";
import { once } from "node:events";
import type { ServerHttp2Stream } from "node:http2";
import { test, type TestContext } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";

import { SubscribeResponseSchema } from "../src/gen/bbq/v1/queue_service_pb.js";
import type { Delivery } from "../src/index.js";
import { framed } from "../src/unary.js";
import { connect, gate, serve, serveStreams, statusError, Streams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const SEQUENCES = Array.from({ length: 20 }, (_, index) => BigInt(index));

function logged(context: TestContext): string[] {
  const lines: string[] = [];
  context.mock.method(console, "error", (line: string) => lines.push(line));
  return lines;
}

/** A worker that is stopped during its first handler. Its stream has one more message to come. */
async function stopping(context: TestContext, graceMs: number) {
  const streams = new Streams();
  const client = await connect(context, await serve(context, { subscribe: streams.subscribe }));
  const [stop, proceed] = [new AbortController(), gate()];
  const handled: bigint[] = [];
  const handler = (job: Delivery) => {
    handled.push(job.sequence);
    stop.abort();
    return proceed.opened;
  };
  const onError = proceed.open;
  const done = client.work("q", handler, { concurrency: 1, signal: stop.signal, graceMs, onError });
  const stream = await streams.next();
  stream.send({ deliveries: SEQUENCES.slice(0, -1).map((sequence) => ({ sequence })) });
  assert((await streams.next()).request.closing);
  return { stream, handled, proceed, done };
}

test("a stopping worker handles all that the old stream carries", TIMEOUT, async (context) => {
  const lines = logged(context);
  const { stream, handled, proceed, done } = await stopping(context, 120_000);
  proceed.open();
  stream.send({ deliveries: [{ sequence: 19n }] });
  stream.send(statusError(Code.Aborted, "SESSION_TAKEN"));
  await done;
  assert.deepEqual([handled, lines], [SEQUENCES, []]);
});

test("what is left after the grace period is counted", TIMEOUT, async (context) => {
  const lines = logged(context);
  const { stream, handled, done } = await stopping(context, 0);
  stream.send(statusError(Code.Aborted, "SESSION_TAKEN"));
  await done;
  assert.deepEqual(handled, [0n]);
  assert.match(lines.join(), /of q discarded 18 at-most-once messages/);
});

test("closing a subscription counts what it discards", TIMEOUT, async (context) => {
  const lines = logged(context);
  const streams = new Streams();
  const client = await connect(context, await serve(context, { subscribe: streams.subscribe }));
  const subscription = client.subscribe("q");
  const stream = await streams.next();
  stream.send({ deliveries: SEQUENCES.map((sequence) => ({ sequence })) });
  await subscription.next();
  stream.send(statusError(Code.Aborted, "SESSION_TAKEN"));
  await subscription.close();
  assert.match(lines.join(), /of q discarded 19 at-most-once messages/);
});

test("what a lost connection has received is yielded first", TIMEOUT, async (context) => {
  const lines = logged(context);
  const schema = SubscribeResponseSchema;
  const frame = (sequence: bigint) =>
    framed(toBinary(schema, create(schema, { deliveries: [{ sequence }] })));
  const opened = gate();
  let first: ServerHttp2Stream | undefined;
  const url = await serveStreams(context, (stream) => {
    stream.respond({ ":status": 200, "content-type": "application/grpc" }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": "0" }));
    if (first !== undefined) stream.end(frame(20n));
    first ??= stream;
    opened.open();
  });
  const subscription = (await connect(context, url)).subscribe("q", { maxInFlight: 1 });
  await opened.opened;
  const session = first!.session!;
  for (const sequence of SEQUENCES) {
    await new Promise((resolve) => first!.write(frame(sequence), resolve));
    // The answer proves that the client has received the message.
    await new Promise((resolve) => session.ping(resolve));
  }
  session.destroy();
  await once(session, "close");
  const sequences: bigint[] = [];
  while (sequences.length <= SEQUENCES.length) sequences.push((await subscription.next()).value.sequence);
  assert.deepEqual(sequences, [...SEQUENCES, 20n]);
  assert.match(lines.join(), /at-most-once messages of q in transit may be lost/);
});
