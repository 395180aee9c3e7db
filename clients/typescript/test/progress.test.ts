// Slow links: the pacing of uploads, and deadlines that count only the time without progress.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { Attempts, Deadline } from "../src/deadline.js";
import { deadlineExceeded } from "../src/error.js";
import { Pacer } from "../src/pacer.js";
import { connect, published, serve, serveStreams } from "./server.js";

const TIMEOUT = { timeout: 60_000 };

function mockClock(context: TestContext): { now: number } {
  const clock = { now: 0 };
  context.mock.method(performance, "now", () => clock.now);
  return clock;
}

/** Uploads over a simulated link. Returns the share of its rate that was used, and its longest queue. */
function simulate(clock: { now: number }, bytesPerMs: number, roundTripMs: number, durationMs: number) {
  const answers: { at: number; done: () => void }[] = [];
  const start = clock.now;
  let [freeAt, sent, queueMaxMs] = [start, 0, 0];
  const pacer = new Pacer((done) => {
    const [sentAt, at] = [clock.now, freeAt + roundTripMs];
    answers.push({ at, done: () => done(at - sentAt) });
  });
  const write = (bytes: number) => {
    freeAt = Math.max(freeAt, clock.now) + bytes / bytesPerMs;
    queueMaxMs = Math.max(queueMaxMs, freeAt - clock.now);
    sent += bytes;
    pacer.track(bytes, "")();
    pacer.enqueue(write, "");
  };
  pacer.enqueue(write, "");
  while (clock.now < start + durationMs) {
    const { at, done } = answers.shift()!;
    clock.now = at;
    done();
  }
  return { used: sent / bytesPerMs / (freeAt - start), queueMaxMs };
}

test("an upload fills a link of any speed, and queues for less than a second", (context) => {
  const clock = mockClock(context);
  for (const bytesPerMs of [125, 1_250, 12_500]) {
    for (const roundTripMs of [1, 100]) {
      const { used, queueMaxMs } = simulate(clock, bytesPerMs, roundTripMs, 10_000);
      assert(used > 0.9 && queueMaxMs < 1_000, `${bytesPerMs} kB/s: ${used} used, ${queueMaxMs} ms queued`);
    }
  }
});

test("chunks that flow control holds back block only their own namespace", () => {
  const pacer = new Pacer(() => {});
  const turns: string[] = [];
  const written = pacer.track(256 * 1024, "frozen");
  for (const namespace of ["frozen", "well"]) pacer.enqueue(() => turns.push(namespace), namespace);
  assert.deepEqual(turns, ["well"]);
  written();
  pacer.enqueue(() => turns.push("beyond the window"), "well");
  assert.deepEqual(turns, ["well"]);
});

test("only the default deadline gives way to progress", (context) => {
  const clock = mockClock(context);
  const stall = new Deadline({ ms: 30_000, limits: "stall" });
  const total = new Deadline({ ms: 30_000, limits: "total" });
  const progress = { bytes: 1, movedAt: 20_000 };
  clock.now = 30_000;
  assert.deepEqual(
    [stall.overtimeMs(progress), stall.overtimeMs(), total.overtimeMs(progress)],
    [20e3, 0, 0],
  );
  clock.now = 50_000;
  assert.equal(stall.overtimeMs(progress), 0);
});

test("attempts that keep failing at the same point do not extend a deadline", (context) => {
  const clock = mockClock(context);
  const deadline = new Deadline({ ms: 30_000, limits: "stall" });
  const attempts = new Attempts();
  const left = [20_000, 40_000].map((movedAt) => {
    clock.now = movedAt;
    attempts.started({ bytes: 500, movedAt });
    attempts.failed(deadlineExceeded(), 0);
    deadline.credit(attempts);
    return deadline.leftMs;
  });
  assert.deepEqual(left, [30_000, 10_000]);
});

test("a call gets one more chance if the event loop was blocked at its default deadline", (context) => {
  const clock = mockClock(context);
  const deadline = new Deadline({ ms: 30_000, limits: "stall" });
  clock.now = 40_000;
  assert(deadline.overtimeMs() > 0);
  clock.now = 80_000;
  assert.equal(deadline.overtimeMs(), 0);
});

test(
  "an upload that keeps moving outlasts the default deadline, and is sent once",
  TIMEOUT,
  async (context) => {
    const clock = mockClock(context);
    const timeouts: unknown[] = [];
    const url = await serveStreams(context, (stream, headers) => {
      timeouts.push(headers["grpc-timeout"]);
      let bytes = 0;
      stream.on("data", (chunk: Buffer) => {
        // The link carries 40 kB/s.
        bytes += chunk.length;
        const elapsedMs = Math.floor(bytes / 40) - clock.now;
        clock.now += elapsedMs;
        context.mock.timers.tick(elapsedMs);
      });
      const notFound = { "content-type": "application/grpc", "grpc-status": "5" };
      stream.on("end", () => stream.respond(notFound, { endStream: true }));
    });
    const client = await connect(context, url);
    context.mock.timers.enable({ apis: ["setTimeout"] });
    await assert.rejects(client.publish("q", new Uint8Array(4_000_000)), { code: "NOT_FOUND" });
    assert.deepEqual([timeouts, clock.now], [[undefined], 100_001]);
  },
);

test("uploads that are cancelled leave the window open for others", TIMEOUT, async (context) => {
  const url = await serve(context, { publish: (request) => published(request) });
  const client = await connect(context, url);
  const body = new Uint8Array(2_000_000);
  for (let calls = 0; calls < 10; calls++)
    await client
      .withDeadline(1)
      .publish("q", body)
      .catch(() => {});
  assert.equal((await client.publish("q", body)).sequence, 1n);
});
