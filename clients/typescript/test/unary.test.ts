// Calls with one answer, against a server that writes HTTP/2 by hand.

import assert from "node:assert/strict";
import { once } from "node:events";
import { constants, type ServerHttp2Stream } from "node:http2";
import { test, type TestContext } from "node:test";

import { connect, gate, serve, serveStreams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const EMPTY = [0, 0, 0, 0, 0];

type Answer = (stream: ServerHttp2Stream) => void;

function answer(bytes: number[], trailers: Record<string, string> = { "grpc-status": "0" }): Answer {
  return (stream) => {
    stream.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers(trailers)).end(Buffer.from(bytes));
  };
}

/** A call that is repeated only if the server certainly did nothing. */
async function call(context: TestContext, ...answers: Answer[]) {
  const client = await connect(context, await serveStreams(context, (stream) => answers.shift()!(stream)));
  return client.admin.createToken({});
}

test("an answer without the status OK is no success", TIMEOUT, async (context) => {
  await assert.rejects(call(context, answer(EMPTY, { "grpc-status": "5" })), { code: "NOT_FOUND" });
  const lost = { code: "UNAVAILABLE", unprocessed: false };
  await assert.rejects(call(context, answer(EMPTY, {})), lost);
  await assert.rejects(call(context, (stream) => stream.respond({ ":status": 503 })), lost);
  await assert.rejects(call(context, (stream) => stream.session!.destroy()), lost);
});

test("an answer must be exactly one uncompressed message", TIMEOUT, async (context) => {
  for (const bytes of [[], [0, 0, 0, 0, 1], [1, 0, 0, 0, 0], [...EMPTY, ...EMPTY]]) {
    await assert.rejects(call(context, answer(bytes)), { code: "INTERNAL", message: /exactly one/ });
  }
});

test("a refused stream is tried again", TIMEOUT, async (context) => {
  await call(context, (stream) => stream.close(constants.NGHTTP2_REFUSED_STREAM), answer(EMPTY));
});

test("an answer of many frames arrives whole", TIMEOUT, async (context) => {
  const body = Uint8Array.from({ length: 100_000 }, (_, at) => at % 251);
  const client = await connect(context, await serve(context, { receive: () => ({ deliveries: [{ message: { body } }] }) }));
  assert.deepEqual((await client.receive("q"))[0]?.body, body);
});

test("a call is cancelled at its deadline", TIMEOUT, async (context) => {
  const cancelled = gate();
  const url = await serveStreams(context, (stream) => {
    void once(stream, "close").then(cancelled.open);
    context.mock.timers.tick(2_000);
    context.mock.timers.reset();
  });
  const client = await connect(context, url);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  await assert.rejects(client.withDeadline(2_000).ack("q", ["a"]), { code: "DEADLINE_EXCEEDED", unprocessed: false });
  await cancelled.opened;
});

test("closing the client ends a call under way", TIMEOUT, async (context) => {
  const client = await connect(context, await serveStreams(context, (): void => void client.close()));
  await assert.rejects(client.ack("q", ["a"]), { code: "CANCELLED", unprocessed: false });
});
