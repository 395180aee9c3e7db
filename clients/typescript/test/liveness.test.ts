// The liveness file: it is touched exactly while a worker's event loop runs.

import assert from "node:assert/strict";
import { existsSync, mkdtempSync, rmSync, statSync, utimesSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";

import { Client, Tasks } from "../src/index.js";
import { createQueue, gate, keptLog, NOWHERE, profile, server, TIMEOUT, until } from "./server.js";

const directory = mkdtempSync(join(tmpdir(), "bbq-liveness-"));
after(() => rmSync(directory, { recursive: true }));
const { logger } = keptLog();

async function untilTouched(path: string): Promise<void> {
  utimesSync(path, 0, 0);
  await until(() => statSync(path).mtimeMs > 0);
}

test("the file is touched while the server has never been reached", TIMEOUT, async () => {
  const [ofClient, ofTasks] = [join(directory, "client"), join(directory, "tasks")];
  await using client = Client.connectLazily(NOWHERE, { logger });
  await using tasks = new Tasks({ queue: "shop", profile: { url: NOWHERE }, logger });
  tasks.task("a", () => {});
  void client.work("q", () => {}, { livenessFile: ofClient });
  void tasks.work({ livenessFile: ofTasks });
  await Promise.all([ofClient, ofTasks].map(untilTouched));
});

test("the file is not touched while a task blocks the event loop", TIMEOUT, async () => {
  const livenessFile = join(directory, "blocked");
  await using tasks = new Tasks({ queue: await createQueue(), profile, logger });
  const block = tasks.task("block", () => {
    utimesSync(livenessFile, 0, 0);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 6_000);
    return statSync(livenessFile).mtimeMs;
  });
  void tasks.work({ livenessFile });
  assert.equal(await (await block.enqueue()).result(), 0);
  await until(() => statSync(livenessFile).mtimeMs > 0);
});

test("the file in BBQ_LIVENESS_FILE is created again while the worker drains", TIMEOUT, async (context) => {
  const path = (process.env["BBQ_LIVENESS_FILE"] = join(directory, "draining"));
  context.after(() => delete process.env["BBQ_LIVENESS_FILE"]);
  const [queue, stopper, finish] = [await createQueue(), new AbortController(), gate()];
  await server.client.publish(queue, "x");
  const handler = () => {
    stopper.abort();
    return finish.opened;
  };
  const done = server.client.work(queue, handler, { signal: stopper.signal, graceMs: 600_000 });
  await until(() => stopper.signal.aborted);
  rmSync(path);
  await until(() => existsSync(path));
  finish.open();
  await done;
});

test("a file that cannot be created fails the start", TIMEOUT, async () => {
  const options = { livenessFile: join(directory, "missing", "file"), signal: AbortSignal.abort() };
  await assert.rejects(
    server.client.work("q", () => {}, options),
    {
      code: "INVALID_ARGUMENT",
      message: /missing.file.*`livenessFile`/,
    },
  );
});
