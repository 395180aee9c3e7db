// The unary calls of QueueService that change state: publish, ack, nack, extend and transact.
//
// Clients, publishers, subscriptions and deliveries all make these calls through a `QueueStub`. It numbers
// publishes and transactions for deduplication, and counts the running calls for `Client.close`.

import type { MessageInitShape } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { randomBytes } from "node:crypto";

import type { Connection } from "./connection.js";
import { BbqError, invalidArgument, type ReceiptFailure, type ReceiptFailureReason } from "./error.js";
import {
  type Message as WireMessage,
  type ReceiptFailure as WireFailure,
  ReceiptFailureReason as Reason,
} from "./gen/bbq/v1/message_pb.js";
import { NackAction, type PublishResult, QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import {
  type Publishable,
  type Published,
  published,
  type Target,
  wireMessages,
  wireTarget,
} from "./message.js";
import { requestNamespace } from "./namespace.js";
import { Condition, duration, now } from "./time.js";
import { checkReceipts, checkShape, type Shape, truncate } from "./validation.js";

const { method } = QueueService;

/** The number of calls that the server remembers per producer. */
const UNCONFIRMED_MAX = 10_000;
/** The server's limit on the receipts of one request. */
export const RECEIPTS_MAX = 10_000;
/** The server's limits on a nack's delay and reason. */
const DELAY_MAX_MS = 30 * 86_400_000;
export const REASON_BYTES_MAX = 1_024;

/** Options of a nack. */
export interface Nack {
  /** The time before the next delivery, clamped to 0 to 30 days. Default, also for NaN: the backoff. */
  delayMs?: number;
  /** Dead-letter the message instead of retrying it. */
  deadLetter?: boolean;
  /**
   * Kept as the message's last failure, and with a dead letter. Cut to 1 KiB. With `snooze`, a reason says that
   * this worker cannot run the message and another worker may.
   */
  reason?: string;
  /** Work never started: the message is ready at once, and the attempt does not count. */
  unstarted?: boolean;
  /** Nothing failed: the message returns after `delayMs` (default 1 s), and the attempt does not count. */
  snooze?: boolean;
}

/** The results of messages with an id, by receipt. The server drops one of over 16 KiB. */
export type Results = Record<string, Uint8Array>;

/** @internal The server's answer to the Extend of one receipt. */
export interface Extension {
  failure: ReceiptFailure | undefined;
  isCancelled: boolean;
}

/** Acks and publishes that commit atomically. */
export interface Transaction {
  /** The receipts to ack, optionally with their results. One stale receipt aborts the transaction. */
  acks?: { queue: string; receipts: string[]; results?: Results }[];
  /** The messages to publish. */
  publishes?: { to: Target; messages: Publishable[] }[];
}

const NACK: Shape<Nack> = {
  delayMs: "a number",
  deadLetter: "a boolean",
  reason: "a string",
  unstarted: "a boolean",
  snooze: "a boolean",
};
const ACKS: Shape<NonNullable<Transaction["acks"]>[number]> = {
  queue: "a string",
  receipts: "an array",
  results: "an object with Uint8Array values",
};
const TRANSACTION: Shape<Transaction> = { acks: "an array", publishes: "an array" };

/** Throws INVALID_ARGUMENT for invalid options. In a heartbeat, one such nack would fail all others too. */
export function checkNack(options: Nack): void {
  checkShape("the nack options", options, NACK);
  const { deadLetter, unstarted, snooze, delayMs = 0 } = options;
  if ([deadLetter, unstarted, snooze].filter(Boolean).length > 1)
    throw invalidArgument("a nack can have only one of `deadLetter`, `unstarted` and `snooze`");
  if (delayMs > 0 && (deadLetter || unstarted))
    throw invalidArgument("a nack with `deadLetter` or `unstarted` cannot have a `delayMs`");
}

/** Throws INVALID_ARGUMENT for an unknown key or a wrong type. Does not check the messages. */
export function checkTransaction(transaction: Transaction): void {
  checkShape("the transaction", transaction, TRANSACTION);
  for (const ack of transaction.acks ?? []) {
    checkShape("an entry of `acks`", ack, ACKS, ["queue", "receipts"]);
    checkReceipts(ack.receipts);
  }
  for (const publish of transaction.publishes ?? []) {
    checkShape("an entry of `publishes`", publish, { to: "checked by the caller", messages: "an array" });
  }
}

/** The publishes and settlements that `Client.close` waits for. */
export class Writes {
  /** Set by `Client.close`. The application can then start no more. */
  isClosing = false;
  /** Takes the error of the first publisher that stopped while closing, unless a caller has seen that error. */
  takeFailure: (() => BbqError | undefined) | undefined;
  #running = 0;
  readonly #changed = new Condition();

  begin(): void {
    this.#running += 1;
  }

  end(): void {
    this.#running -= 1;
    this.#changed.notify();
  }

  async track<T>(call: Promise<T>): Promise<T> {
    this.begin();
    try {
      return await call;
    } finally {
      this.end();
    }
  }

  async finished(timeoutMs: number): Promise<void> {
    await this.#changed.until(() => this.#running === 0, timeoutMs);
  }
}

/** Makes calls with one timeout. The stubs that `withTimeout` derives share everything else. */
export class QueueStub {
  constructor(
    readonly connection: Connection,
    readonly timeoutMs: number,
    readonly writes = new Writes(),
    /** By namespace, because each namespace may be served by another cluster. */
    private readonly producers = new Map<string, Producer>(),
  ) {}

  withTimeout(timeoutMs: number): QueueStub {
    return new QueueStub(this.connection, timeoutMs, this.writes, this.producers);
  }

  /** The deadline of a call that starts now. */
  deadline(): number {
    return now() + this.timeoutMs;
  }

  /** Returns one result per message. Unless `mode` is `atomic`, results can hold errors. */
  async publish(
    to: Target,
    messages: WireMessage[],
    mode: "atomic" | "independent" | "stop-at-refusal",
    deadline = this.deadline(),
  ): Promise<PublishResult[]> {
    if (messages.length === 0) return [];
    const request = {
      ...wireTarget(to),
      messages,
      independent: mode !== "atomic",
      stopAtRefusal: mode === "stop-at-refusal",
    };
    const { results } = await this.#numbered(requestNamespace(method.publish, request), (numbers) =>
      this.connection.unary(method.publish, { ...request, ...numbers }, deadline),
    );
    if (results.length === messages.length) return results;
    throw new BbqError("INTERNAL", "the publish response does not have one result per message");
  }

  ack(queue: string, receipts: string[], results: Results = {}): Promise<ReceiptFailure[]> {
    const call = (receipts: string[]) =>
      this.connection.unary(method.ack, { queue, receipts, results }, this.deadline());
    return this.writes.track(inChunks(receipts, call));
  }

  nack(queue: string, receipts: string[], nack: Nack): Promise<ReceiptFailure[]> {
    const request = { queue, ...wireNack(nack) };
    const call = (receipts: string[]) =>
      this.connection.unary(method.nack, { ...request, receipts }, this.deadline());
    return this.writes.track(inChunks(receipts, call));
  }

  extend(queue: string, receipts: string[], leaseDurationMs?: number): Promise<ReceiptFailure[]> {
    const request = { queue, ...wireLease(leaseDurationMs) };
    return inChunks(receipts, (receipts) =>
      this.connection.unary(method.extend, { ...request, receipts }, this.deadline()),
    );
  }

  /** Extends one lease, and reports its `progress` if there is one. */
  extendOne(queue: string, receipt: string, leaseDurationMs: number, progress: Uint8Array | undefined) {
    const request = {
      queue,
      receipts: [receipt],
      progress: progress ? { [receipt]: progress } : {},
      ...wireLease(leaseDurationMs),
    };
    return this.#extension(request);
  }

  startOne(queue: string, receipt: string): Promise<Extension> {
    return this.#extension({ queue, receipts: [receipt], start: true });
  }

  async #extension(request: MessageInitShape<typeof method.extend.input>): Promise<Extension> {
    const response = await this.connection.unary(method.extend, request, this.deadline());
    return { failure: failures(response.failures).at(0), isCancelled: response.cancelled.length > 0 };
  }

  /** The caller has run `checkTransaction`. */
  async transact({ acks = [], publishes = [] }: Transaction): Promise<Published[][]> {
    const batches = publishes.map(({ to, messages }) => ({ to, messages: wireMessages(to, messages) }));
    const { tracing } = this.connection.telemetry;
    const spans = batches.map(({ to, messages }) => tracing.send(to, messages, true));
    const request = { acks, publishes: batches.map(({ to, messages }) => ({ ...wireTarget(to), messages })) };
    const call = () =>
      this.#numbered(requestNamespace(method.transact, request), (numbers) =>
        this.connection.unary(method.transact, { ...request, ...numbers }, this.deadline()),
      );
    const response = spans[0]?.run(call) ?? call();
    for (const span of spans) void span.endWith(response);
    return (await response).publishes.map(({ results }) => results.map(published));
  }

  #numbered<T>(namespace: string, call: (numbers: ProducerNumbers) => Promise<T>): Promise<T> {
    let producer = this.producers.get(namespace);
    if (producer === undefined || producer.isFull) this.producers.set(namespace, (producer = new Producer()));
    return this.writes.track(producer.number(call));
  }
}

/** The fields of a NackRequest that say what happens to its messages. */
export function wireNack(nack: Nack): { action: NackAction; reason: string; delay?: Duration } {
  const { reason = "", delayMs = NaN } = nack;
  const clamped = Math.min(Math.max(delayMs, 0), DELAY_MAX_MS);
  const delay = Number.isNaN(clamped) ? {} : { delay: duration(clamped) };
  return { action: nackAction(nack), reason: truncate(reason, REASON_BYTES_MAX), ...delay };
}

function nackAction({ deadLetter, snooze, unstarted }: Nack): NackAction {
  if (deadLetter) return NackAction.DEAD_LETTER;
  if (snooze) return NackAction.SNOOZE;
  if (unstarted) return NackAction.UNSTARTED;
  return NackAction.RETRY;
}

/** A request's `lease_duration`. Without it, the queue's applies. */
export function wireLease(leaseDurationMs: number | undefined): { leaseDuration?: Duration } {
  return leaseDurationMs === undefined ? {} : { leaseDuration: duration(leaseDurationMs) };
}

/** Converts the server's receipt failures to plain objects. An unknown reason counts as INVALID. */
export function failures(wire: WireFailure[]): ReceiptFailure[] {
  return wire.map(({ receipt, reason }) => ({
    receipt,
    reason: (Reason[reason] ?? "INVALID") as ReceiptFailureReason,
  }));
}

/** Makes one call per RECEIPTS_MAX receipts. Returns the receipts that the server rejected. */
async function inChunks(
  receipts: string[],
  call: (chunk: string[]) => Promise<{ failures: WireFailure[] }>,
): Promise<ReceiptFailure[]> {
  checkReceipts(receipts);
  const failed: ReceiptFailure[] = [];
  for (let start = 0; start < receipts.length; start += RECEIPTS_MAX) {
    failed.push(...failures((await call(receipts.slice(start, start + RECEIPTS_MAX))).failures));
  }
  return failed;
}

interface ProducerNumbers {
  producerId: string;
  requestSequence: bigint;
  firstUnconfirmedSequence: bigint;
}

/** Numbers calls, so that the server can deduplicate their retries. */
class Producer {
  readonly #id = randomBytes(16).toString("hex");
  #next = 1;
  /** In ascending order. */
  readonly #unconfirmed = new Set<number>();

  /** Whether another call would make the server forget one that is still being retried. */
  get isFull(): boolean {
    return this.#next - this.#firstUnconfirmed >= UNCONFIRMED_MAX;
  }

  /** Gives `call` the next sequence number, for all of its attempts. */
  async number<T>(call: (numbers: ProducerNumbers) => Promise<T>): Promise<T> {
    const sequence = this.#next++;
    this.#unconfirmed.add(sequence);
    try {
      return await call({
        producerId: this.#id,
        requestSequence: BigInt(sequence),
        firstUnconfirmedSequence: BigInt(this.#firstUnconfirmed),
      });
    } finally {
      this.#unconfirmed.delete(sequence);
    }
  }

  get #firstUnconfirmed(): number {
    const [first = this.#next] = this.#unconfirmed;
    return first;
  }
}
