// When leases are extended, under a mock clock.

import assert from "node:assert/strict";
import { test } from "node:test";

import type { ReceiptFailure } from "../src/error.js";
import { Leases } from "../src/leases.js";

test("leases are extended together at half their time, until they are released", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const calls: string[][] = [];
  const extend = async (receipts: string[]) => {
    calls.push(receipts);
    return [];
  };
  const leases = new Leases<string>({ extend, lost: () => {} });
  const advance = async (ms: number) => {
    now += ms;
    context.mock.timers.tick(ms);
    await new Promise((resolve) => setImmediate(resolve));
  };
  leases.hold("a", "a", 10_000);
  leases.hold("b", "b", 10_000);
  await advance(4_999);
  assert.deepEqual(calls, []);
  await advance(1);
  assert.deepEqual(calls, [["a", "b"]]);
  leases.release("a");
  await advance(5_000);
  assert.deepEqual(calls, [["a", "b"], ["b"]]);
  leases.clear();
  await advance(60_000);
  assert.equal(calls.length, 2);
});

test("extensions use the longest lease seen, and a short lease is extended sooner", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const calls: [string[], number][] = [];
  const extend = async (receipts: string[], lengthMs: number) => {
    calls.push([receipts, lengthMs]);
    return [];
  };
  const leases = new Leases<string>({ extend, lost: () => {} });
  leases.hold("a", "a", 10_000);
  leases.hold("late", "late", 200);
  for (const ms of [100, 4_900]) {
    now += ms;
    context.mock.timers.tick(ms);
    await new Promise((resolve) => setImmediate(resolve));
  }
  assert.deepEqual(calls, [
    [["late"], 10_000],
    [["a", "late"], 10_000],
  ]);
  leases.clear();
});

test("a lease that cannot be extended expires, but only the server reports it as lost", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  context.mock.method(performance, "now", () => now);
  let respond = async (): Promise<ReceiptFailure[]> => Promise.reject(new Error("unreachable"));
  const lost: string[] = [];
  const leases = new Leases<string>({
    extend: () => respond(),
    lost: (item, { reason }) => lost.push(`${item} ${reason}`),
  });
  const advance = async (ms: number) => {
    now += ms;
    context.mock.timers.tick(ms);
    await new Promise((resolve) => setImmediate(resolve));
  };
  leases.hold("a", "A", 10_000);
  leases.hold("b", "B", 10_000);
  for (let seconds = 0; seconds < 20; seconds++) await advance(1_000);
  assert.deepEqual([leases.hasExpired("a"), leases.receipts, lost], [true, ["a", "b"], []]);
  respond = async () => [{ receipt: "a", reason: "SUPERSEDED" }];
  await advance(2_000);
  assert.deepEqual([leases.hasExpired("b"), leases.receipts, lost], [false, ["b"], ["A SUPERSEDED"]]);
  leases.clear();
});
