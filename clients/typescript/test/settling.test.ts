// What settling a delivery more than once comes to.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";

import { Code, ConnectError } from "@connectrpc/connect";

import { ReceiptFailureReason } from "../src/gen/bbq/v1/message_pb.js";
import type { AckRequest, NackRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { connect, serve } from "./server.js";

/** One delivery, whose settlements `answer` answers; tells those that it let through. */
async function delivered(context: TestContext, answer: (receipts: string[]) => ReceiptFailureReason | undefined) {
  const settled: string[] = [];
  const answers = (kind: string) => (request: AckRequest | NackRequest) => {
    const reason = answer(request.receipts);
    settled.push(kind);
    return { failures: reason === undefined ? [] : request.receipts.map((receipt) => ({ receipt, reason })) };
  };
  const url = await serve(context, {
    receive: () => ({ deliveries: [{ receipt: "r1", sequence: 1n, attempt: 1, message: { body: new Uint8Array() } }] }),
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

test("a failed ack that nobody waits for does not end the process", async (context) => {
  const { delivery } = await delivered(context, () => {
    throw new ConnectError("not allowed", Code.PermissionDenied);
  });
  void delivery.ack();
  // The test runner fails a test that leaves a rejection unhandled.
  for (let turn = 0; delivery.settled && turn < 60_000; turn++) await setTimeout(1);
  assert(!delivery.settled);
  await setTimeout(1);
});

test("after a settlement that failed another one may be tried", async (context) => {
  let refusing = true;
  const { delivery, settled } = await delivered(context, () => {
    if (refusing) throw new ConnectError("not now", Code.Internal);
    return undefined;
  });
  const refused = { code: "INTERNAL", message: "not now; it is not known whether anything was changed" };
  await assert.rejects(delivery.nack({ delayMs: 7 }), refused);
  assert(!delivery.settled);
  refusing = false;
  await delivery.ack();
  await delivery.nack({ delayMs: 7 });
  assert.deepEqual(settled, ["ack"]);
});

test("a settlement that the server says changed nothing is not tried again", async (context) => {
  const { delivery, settled } = await delivered(context, () => ReceiptFailureReason.GONE);
  await assert.rejects(delivery.ack(), { code: "RECEIPT", reason: "GONE" });
  await assert.rejects(delivery.ack(), { code: "RECEIPT", reason: "GONE" });
  assert.deepEqual(settled, ["ack"]);
});
