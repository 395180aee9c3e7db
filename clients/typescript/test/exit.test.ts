// Programs that end without closing their client.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";

import { Code } from "@connectrpc/connect";

import { published, serve, serveStreams, statusError, Streams } from "./server.js";

const TIMEOUT = { timeout: 120_000 };
/** Make the wait at exit, the only timer of 10 s, end at once or never. */
const flushTimeout = (ms: number) => `
  const real = setTimeout;
  globalThis.setTimeout = (run, ms, ...rest) => real(run, ms === 10_000 ? ${ms} : ms, ...rest);`;
const [IMPATIENT, PATIENT] = [flushTimeout(1), flushTimeout(1e9)];

async function run(url: string, program: string) {
  const prelude = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    const client = Client.connectLazily("${url}").withDeadline(600_000);
    const publisher = client.publisher("q", { callMessagesMax: 2 });`;
  return promisify(execFile)(process.execPath, ["--input-type=module", "--eval", prelude + program]);
}

test("a normal exit flushes a publisher, and says nothing", TIMEOUT, async (context) => {
  let stored = 0;
  const url = await serve(context, {
    publish: (request) => ((stored += request.messages.length), published(request)),
  });
  const { stderr } = await run(url, `${PATIENT} for (let i = 0; i < 9; i++) await publisher.send("x");`);
  assert.deepEqual([stored, stderr], [9, ""]);
});

test("the flush at exit is bounded, and reports what it leaves", TIMEOUT, async (context) => {
  const url = await serveStreams(context, () => {});
  const { stderr } = await run(url, `${IMPATIENT} for (let i = 0; i < 9; i++) publisher.publish("x");`);
  assert.match(stderr, /^bbq: the process is exiting, and 9 messages for q may not be stored/);
});

test("failures that nobody has seen are reported at exit", TIMEOUT, async (context) => {
  const refuse = () => Promise.reject(statusError(Code.NotFound, "QUEUE_NOT_FOUND"));
  const program = `${IMPATIENT}
    await publisher.send("flushed");
    await publisher.flush().catch(() => {});
    await publisher.send("unseen");
    publisher.publish("unseen");
    await publisher.publish("awaited").catch(() => {});
    console.log("an awaited publish keeps the process running");`;
  const { stdout, stderr } = await run(await serve(context, { publish: refuse }), program);
  assert.match(stdout, /keeps the process running/);
  assert.match(stderr, /and 2 messages for q may not be stored \(rejected: QUEUE_NOT_FOUND/);
});

test("a handler that ends the process does not do so silently", TIMEOUT, async (context) => {
  const streams = new Streams();
  const url = await serve(context, { subscribe: streams.subscribe, extend: () => ({}) });
  const ended = run(url, `await client.work("q", (job) => { job.ack(); process.exit(); });`);
  (await streams.next()).deliver("a");
  assert.match((await ended).stderr, /1 handlers of q are running\n.*1 acks or nacks for q are unconfirmed/);
});
