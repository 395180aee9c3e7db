// When leases are extended, under a mock clock.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import type { ReceiptFailure } from "../src/error.js";
import { Leases } from "../src/leases.js";

/** Leases whose Extend calls are logged in `calls`, and answered by `server.respond`. */
function tracked(context: TestContext, { autoExtend = true } = {}) {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const calls: string[] = [];
  const expired = new Set<string>();
  const server = { respond: async (): Promise<ReceiptFailure[]> => [] };
  const extend = async (receipts: string[], lengthMs: number) => {
    if (receipts.length > 0) calls.push(`${receipts} by ${lengthMs}`);
    return server.respond();
  };
  const callbacks = { extend, answered: () => {}, expired: (item: string) => expired.add(item) };
  const leases = new Leases<string>({ autoExtend, ...callbacks });
  const advance = async (ms: number) => {
    now += ms;
    context.mock.timers.tick(ms);
    await new Promise((resolve) => setImmediate(resolve));
  };
  return { leases, calls, expired, server, advance };
}

test("leases are extended together three times per lease, until they are released", async (context) => {
  const { leases, calls, advance } = tracked(context);
  leases.hold("a", "a", 9_000, 9_000);
  leases.hold("b", "b", 9_000, 9_000);
  await advance(2_999);
  assert.deepEqual(calls, []);
  await advance(1);
  leases.held.delete("a");
  await advance(3_000);
  leases.held.delete("b");
  await advance(60_000);
  assert.deepEqual(calls, ["a,b by 9000", "b by 9000"]);
});

test("a short lease is extended sooner, and a longer one is not shortened", async (context) => {
  const { leases, calls, advance } = tracked(context);
  leases.hold("long", "long", 9_000, 9_000);
  leases.renew("long", 0, 600_000);
  leases.hold("late", "late", 9_000, 300);
  await advance(100);
  assert.deepEqual(calls, ["late by 9000"]);
});

test("a lease runs from when its last successful Extend was sent, though calls hang", async (context) => {
  const { leases, calls, expired, server, advance } = tracked(context);
  leases.hold("a", "a", 9_000, 9_000);
  server.respond = () => new Promise((resolve) => setTimeout(resolve, 2_000, []));
  await advance(3_000);
  server.respond = () => new Promise(() => {});
  for (const ms of [2_000, 1_000, 3_000, 2_999]) await advance(ms);
  assert.deepEqual([...expired], []);
  await advance(1);
  assert.deepEqual([...expired], ["a"]);
  const before = calls.length;
  await advance(3_000);
  assert.equal(calls.length, before + 1, "a late Extend is still sent");
});

test("without `autoExtend`, a stale lease is extended until one Extend succeeds", async (context) => {
  const { leases, calls, server, advance } = tracked(context, { autoExtend: false });
  leases.hold("fresh", "fresh", 600_000, 600_000, new Date(Date.now() + 500_000));
  leases.hold("stale", "stale", 600_000, 600_000, new Date(Date.now() + 299_000));
  server.respond = () => Promise.reject(new Error("unavailable"));
  await advance(1);
  assert.deepEqual([leases.confirm("fresh"), leases.confirm("stale")], [true, false]);
  server.respond = async () => [];
  await advance(1_000);
  assert(leases.confirm("stale"));
  await advance(400_000);
  assert.deepEqual(calls, ["stale by 600000", "stale by 600000"]);
});

test("after a silence, work starts only once an Extend has confirmed the lease", async (context) => {
  const { leases, advance } = tracked(context);
  leases.hold("a", "a", 600_000, 600_000);
  assert(leases.confirm("a"));
  await advance(30_000);
  assert(!leases.confirm("a"));
  await advance(1);
  assert(leases.confirm("a"));
});
