// Receipts that changed nothing, as the server lists them, and calls with more of them than one may have.

import type { ReceiptFailure, ReceiptFailureReason } from "./error.js";
import { type ReceiptFailure as WireFailure, ReceiptFailureReason as Reason } from "./gen/bbq/v1/message_pb.js";
import { checkReceipts } from "./validation.js";

/** The most receipts of one Ack, Nack or Extend. */
const RECEIPTS_MAX = 10_000;

/** What the server says of receipts, in words. */
export function failures(wire: WireFailure[]): ReceiptFailure[] {
  return wire.map(({ receipt, reason }) => ({ receipt, reason: Reason[reason] as ReceiptFailureReason }));
}

/** Makes a call for as many receipts at a time as it may have. Returns the receipts that changed nothing. */
export async function inParts(
  receipts: string[],
  call: (part: string[]) => Promise<{ failures: WireFailure[] }>,
): Promise<ReceiptFailure[]> {
  checkReceipts(receipts);
  const failed: ReceiptFailure[] = [];
  for (let start = 0; start < receipts.length; start += RECEIPTS_MAX) {
    failed.push(...failures((await call(receipts.slice(start, start + RECEIPTS_MAX))).failures));
  }
  return failed;
}
