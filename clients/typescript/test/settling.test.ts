// Settlement: repeated acks and nacks, failures, and deadlines.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { Client } from "../src/client.js";
import { ReceiptFailureReason } from "../src/gen/bbq/v1/message_pb.js";
import type { AckRequest, NackRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { connect, serve } from "./server.js";

/** Receives one delivery. `respond` decides each settlement's outcome; `settled` logs those that arrive. */
async function delivered(
  context: TestContext,
  respond: (receipts: string[]) => ReceiptFailureReason | undefined,
) {
  const settled: string[] = [];
  const requests: (AckRequest | NackRequest)[] = [];
  const answers = (kind: string) => (request: AckRequest | NackRequest) => {
    const reason = respond(request.receipts);
    settled.push(kind);
    requests.push(request);
    return { failures: reason === undefined ? [] : request.receipts.map((receipt) => ({ receipt, reason })) };
  };
  const url = await serve(context, {
    receive: () => ({
      deliveries: [{ receipt: "r1", sequence: 1n, attempt: 1, message: { body: new Uint8Array() } }],
    }),
    ack: answers("ack"),
    nack: answers("nack"),
  });
  const client = await connect(context, url);
  const [delivery] = await client.receive("q");
  return { delivery: delivery!, settled, requests };
}

test("the first settlement of a delivery counts", async (context) => {
  const { delivery, settled } = await delivered(context, () => undefined);
  assert(!delivery.settled);
  await delivery.nack();
  await delivery.ack();
  await delivery.nack();
  assert(delivery.settled);
  assert.deepEqual(settled, ["nack"]);
});

test("a failed ack is logged only if it is not awaited, and does not end the process", async (context) => {
  const { mock } = context.mock.method(console, "error", () => {});
  const awaited = await delivered(context, () => ReceiptFailureReason.DEAD_LETTERED);
  await assert.rejects(awaited.delivery.ack(), { code: "RECEIPT", reason: "DEAD_LETTERED" });
  assert.equal(mock.callCount(), 0);
  const { delivery } = await delivered(context, () => ReceiptFailureReason.DEAD_LETTERED);
  void delivery.ack();
  // The test runner fails a test that leaves a rejection unhandled.
  for (let turn = 0; mock.callCount() === 0 && turn < 60_000; turn++) await setTimeout(1);
  assert.match(String(mock.calls[0]?.arguments), /message 1 of q, attempt 1: .* has become a dead letter/);
  await setTimeout(1);
});

test("a snooze is a nack that says so", async (context) => {
  const { delivery, requests } = await delivered(context, () => undefined);
  await delivery.snooze(7_000);
  const { snooze, delay } = requests[0] as NackRequest;
  assert.deepEqual([snooze, delay?.seconds], [true, 7n]);
});

test("any delay and reason can be sent", async (context) => {
  const month = 30n * 86_400n;
  const cases = [[-1, 0n], [86_400_000, 86_400n], [1e300, month], [Infinity, month], [NaN]] as const;
  for (const [delayMs, seconds] of cases) {
    const { delivery, requests } = await delivered(context, () => undefined);
    await delivery.nack({ delayMs, reason: `\ud83d${"🔥".repeat(500)}` });
    const { delay, reason } = requests[0] as NackRequest;
    assert.deepEqual([delay?.seconds, reason], [seconds, `\ufffd${"🔥".repeat(255)}`]);
  }
});

test("a delivery can be settled again after a failed settlement", async (context) => {
  let failing = true;
  const { delivery, settled } = await delivered(context, () => {
    if (failing) throw new ConnectError("not now", Code.Internal);
    return undefined;
  });
  const expected = { code: "INTERNAL", message: "not now; it is not known whether anything was changed" };
  await assert.rejects(delivery.nack({ delayMs: 7 }), expected);
  assert(!delivery.settled);
  failing = false;
  await delivery.ack();
  await delivery.nack({ delayMs: 7 });
  assert.deepEqual(settled, ["ack"]);
});

test("a settlement with a rejected receipt is not retried", async (context) => {
  const { delivery, settled } = await delivered(context, () => ReceiptFailureReason.GONE);
  await assert.rejects(delivery.ack(), { code: "RECEIPT", reason: "GONE" });
  await assert.rejects(delivery.ack(), { code: "RECEIPT", reason: "GONE" });
  assert.deepEqual(settled, ["ack"]);
});

test("a settlement takes the deadline of the client that its message was delivered to", async (context) => {
  const timeouts: number[] = [];
  const url = await serve(context, {
    receive: () => ({
      deliveries: [{ receipt: "r1", sequence: 1n, attempt: 1, message: { body: new Uint8Array() } }],
    }),
    ack: (_, { timeoutMs }) => {
      timeouts.push(timeoutMs() ?? 0);
      return {};
    },
  });
  const client = await Client.connect(url);
  const patient = client.withDeadline(3_600_000);
  const [first] = await patient.receive("q");
  const [second] = await client.withDeadline(600_000).receive("q");
  const [third] = await client.receive("q");
  await first!.ack();
  await second!.ack();
  await third!.ack();
  // Compare ranges, so that the machine's speed does not matter.
  assert.deepEqual(
    timeouts.map((ms) => [ms > 30_000, ms > 600_000]),
    [
      [true, true],
      [true, false],
      [false, false],
    ],
  );
  await client.close();
});
