// Shared by the scenarios: requests to the test host, waits with a timeout, and assertions.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { BbqError, type Client, type Delivery, type ErrorCode, type Subscription } from "../src/index.js";

/** The timeout of every wait. */
const TIMEOUT_MS = 60_000;

/** A scenario's client and command-line arguments. */
export interface Task {
  client: Client;
  queue: string;
  messages: number;
  subscriptions: number;
}

/** The lines that the test host writes. */
export const responses = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Writes one line to the test host. */
export function writeLine(line: object): void {
  process.stdout.write(`${JSON.stringify(line)}\n`);
}

/** Asks the test host for an action, and returns its response once the action is done. */
export async function askHost(label: string): Promise<Record<string, unknown>> {
  writeLine({ ask: label });
  const response = await within(responses.next(), `the host's response to ${label}`);
  assert(!response.done, "the host closed standard input");
  return JSON.parse(response.value) as Record<string, unknown>;
}

/** Awaits the promise, or fails with `label` after `ms`. */
export async function within<T>(promise: Promise<T>, label: string, ms = TIMEOUT_MS): Promise<T> {
  const done = new AbortController();
  const late = sleep(ms, undefined, { signal: done.signal }).then(() =>
    assert.fail(`not within ${ms} ms: ${label}`),
  );
  late.catch(() => {});
  return Promise.race([promise, late]).finally(() => done.abort());
}

/** Polls until the condition holds. */
export async function until(label: string, condition: () => Promise<boolean>): Promise<void> {
  const end = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert(performance.now() < end, `not within ${TIMEOUT_MS} ms: ${label}`);
    await sleep(20);
  }
}

/** The next deliveries of a subscription. */
export async function take(subscription: Subscription, count: number, ms = TIMEOUT_MS): Promise<Delivery[]> {
  const taken: Delivery[] = [];
  const all = async () => {
    while (taken.length < count) {
      const item = await subscription.next();
      assert(!item.done, "the subscription ended");
      taken.push(item.value);
    }
    return taken;
  };
  return within(all(), `${count} deliveries`, ms);
}

/** Polls until the queue has these counts. */
export async function untilCounts(
  client: Client,
  queue: string,
  ready: number,
  leased: number,
  consumers?: number,
): Promise<void> {
  const wanted = JSON.stringify([ready, leased, consumers]);
  await until(`ready, leased, consumers of ${queue} are ${wanted}`, async () => {
    const stats = (await client.admin.getQueue({ name: queue })).queue?.stats;
    assert(stats);
    const found = [
      Number(stats.ready),
      Number(stats.leased),
      consumers === undefined ? undefined : Number(stats.consumers),
    ];
    return JSON.stringify(found) === wanted;
  });
}

/** Asserts that a call fails with this code and reason. */
export async function fails(
  call: Promise<unknown>,
  code: ErrorCode,
  reason?: string | null,
): Promise<BbqError> {
  const error = await within(call, `a failure, ${code}`).then(
    () => assert.fail(`succeeded; wanted ${code} ${reason}`),
    (error: unknown) => error,
  );
  assert(error instanceof BbqError, String(error));
  const found = `${error.code} ${error.reason ?? null}`;
  if (reason === undefined) assert.equal(error.code, code, error.message);
  else assert.equal(found, `${code} ${reason}`, error.message);
  return error;
}
