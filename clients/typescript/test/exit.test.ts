// The client as a part of a process: exits, dropped clients, pauses and fake timers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { createQueue, NOWHERE, peek, profile, runProgram, setUp, TIMEOUT, until } from "./server.js";

test("an idle client lets the process end, and prints nothing", TIMEOUT, async () => {
  const queue = await createQueue();
  const { stderr } = await runProgram(`
    await client.publish("${queue}", "x");
    await (await client.receive("${queue}"))[0].ack();
    globalThis.kept = client;`);
  assert.equal(stderr, "");
});

test("a normal exit flushes a publisher", TIMEOUT, async () => {
  const queue = await createQueue();
  const { stderr } = await runProgram(`
    const publisher = client.publisher("${queue}", { callMessagesMax: 2 });
    for (let i = 0; i < 9; i++) await publisher.send("x");`);
  assert.deepEqual([(await peek(queue)).length, stderr], [9, ""]);
});

test("a publisher's failures that no flush has thrown are reported at exit", TIMEOUT, async () => {
  const { stderr } = await runProgram(`
    const publisher = client.publisher("none");
    await publisher.send("flushed");
    await publisher.flush().catch(() => {});
    await publisher.send("unseen");
    publisher.publish("unseen");`);
  assert.match(
    stderr,
    /^bbq: the publisher for none stops.*\nbbq: the process is exiting, and nobody has seen .* 2 not stored.*\n$/,
  );
});

test("`process.exit` reports running handlers and unconfirmed messages", TIMEOUT, async () => {
  const queue = await createQueue();
  const { stderr } = await runProgram(`
    await client.publish("${queue}", "x");
    await client.work("${queue}", () => { client.publish("out", "x"); process.exit(); });`);
  assert.match(stderr, /1 handlers of \S+ are running\n.*1 messages for out may not be stored/);
});

test("a worker without a server keeps the process running until it is stopped", TIMEOUT, async () => {
  const program = `
    await client.work("q", () => {}, { signal: AbortSignal.timeout(1_500) });
    console.log("stopped");`;
  assert.equal((await runProgram(program, { url: NOWHERE })).stdout, "stopped\n");
});

test("100 clients that are dropped without `close` leave no connection", TIMEOUT, async (context) => {
  const { proxy, client, queue } = await setUp(context);
  await client.close();
  const program = runProgram(
    `const use = () => Client.connectLazily(profile).publish("${queue}", "x");
    await Promise.all(Array.from({ length: 100 }, use));
    const collecting = setInterval(gc, 100);
    process.stdin.on("end", () => clearInterval(collecting)).resume();`,
    { url: proxy.url, token: profile.token! },
  );
  await until(() => proxy.connections > 100 && proxy.calls.length >= 100 && proxy.sessions.size === 0);
  assert.equal(program.child.exitCode, null);
  program.child.stdin!.end();
  await program;
});

test(
  "a process that was frozen, and lost its connection meanwhile, publishes again",
  TIMEOUT,
  async (context) => {
    const { proxy, queue } = await setUp(context);
    const program = runProgram(
      `await client.publish("${queue}", "before");
    process.stdout.write("frozen", () => {
      process.kill(process.pid, "SIGSTOP");
      client.publish("${queue}", "after");
    });`,
      { url: proxy.url, token: profile.token! },
    );
    await once(program.child.stdout!, "data");
    proxy.dropConnections();
    await until(() => program.child.kill("SIGCONT") === false || program.child.exitCode !== null);
    await program;
    assert.deepEqual(await peek(queue), ["before", "after"]);
  },
);

test("a test's fake timers do not stop the client", TIMEOUT, async () => {
  const queue = await createQueue();
  await runProgram(`
    (await import("node:test")).mock.timers.enable();
    await client.publishAll("${queue}", ["a", "b"]);
    const stop = new AbortController();
    await client.work("${queue}", (job) => job.text() === "b" && stop.abort(), { signal: stop.signal });
    await client.close();`);
  assert.deepEqual(await peek(queue), []);
});
