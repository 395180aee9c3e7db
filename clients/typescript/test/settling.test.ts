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
  const answers = (kind: string) => (request: AckRequest | NackRequest) => {
    const reason = respond(request.receipts);
    settled.push(kind);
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
  return { delivery: delivery!, settled };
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

test("a failed ack that is not awaited does not end the process", async (context) => {
  const { delivery } = await delivered(context, () => {
    throw new ConnectError("not allowed", Code.PermissionDenied);
  });
  void delivery.ack();
  // The test runner fails a test that leaves a rejection unhandled.
  for (let turn = 0; delivery.settled && turn < 60_000; turn++) await setTimeout(1);
  assert(!delivery.settled);
  await setTimeout(1);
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
