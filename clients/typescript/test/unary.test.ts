// Unary calls, against a server that writes raw HTTP/2.

import assert from "node:assert/strict";
import { once } from "node:events";
import { constants, type ServerHttp2Stream } from "node:http2";
import { test, type TestContext } from "node:test";

import { connect, gate, serve, serveStreams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };
const EMPTY = [0, 0, 0, 0, 0];

type Response = (stream: ServerHttp2Stream) => void;

function respond(bytes: number[], trailers: Record<string, string> = { "grpc-status": "0" }): Response {
  return (stream) => {
    stream.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers(trailers)).end(Buffer.from(bytes));
  };
}

/** Makes a call that is not idempotent, so it is retried only if it was certainly not processed. */
async function call(context: TestContext, ...answers: Response[]) {
  const client = await connect(context, await serveStreams(context, (stream) => answers.shift()!(stream)));
  return client.admin.createToken({});
}

test("a response without status OK fails the call", TIMEOUT, async (context) => {
  await assert.rejects(call(context, respond(EMPTY, { "grpc-status": "5" })), { code: "NOT_FOUND" });
  const lost = { code: "UNAVAILABLE", unprocessed: false };
  await assert.rejects(call(context, respond(EMPTY, {})), lost);
  await assert.rejects(
    call(context, (stream) => stream.respond({ ":status": 503 })),
    lost,
  );
  await assert.rejects(
    call(context, (stream) => stream.session!.destroy()),
    lost,
  );
});

test("a response must be exactly one uncompressed message", TIMEOUT, async (context) => {
  for (const bytes of [[], [0, 0, 0, 0, 1], [1, 0, 0, 0, 0], [...EMPTY, ...EMPTY]]) {
    await assert.rejects(call(context, respond(bytes)), { code: "INTERNAL", message: /exactly one/ });
  }
});

test("a refused stream is retried", TIMEOUT, async (context) => {
  await call(context, (stream) => stream.close(constants.NGHTTP2_REFUSED_STREAM), respond(EMPTY));
});

test("a response of many frames is reassembled", TIMEOUT, async (context) => {
  const body = Uint8Array.from({ length: 100_000 }, (_, at) => at % 251);
  const client = await connect(
    context,
    await serve(context, { receive: () => ({ deliveries: [{ message: { body } }] }) }),
  );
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
  await assert.rejects(client.withDeadline(2_000).ack("q", ["a"]), {
    code: "DEADLINE_EXCEEDED",
    unprocessed: false,
  });
  await cancelled.opened;
});

test("closing the client ends a running call after 10 s", TIMEOUT, async (context) => {
  const url = await serveStreams(context, () => {
    void client.close();
    context.mock.timers.tick(10_000);
  });
  const client = await connect(context, url);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  await assert.rejects(client.ack("q", ["a"]), { code: "CANCELLED", unprocessed: false });
});
