// The unary calls of QueueService that change state: publish, ack, nack, extend and transact.
//
// Clients, publishers, subscriptions and deliveries all make these calls through a `QueueStub`. It numbers
// publishes for deduplication and splits long lists of receipts.

import { randomBytes } from "node:crypto";

import type { Connection } from "./connection.js";
import { type Attempts, Deadline, type Timeout } from "./deadline.js";
import { BbqError, type ReceiptFailure, type ReceiptFailureReason, deadlineBeforeSend } from "./error.js";
import {
  type Message as WireMessage,
  type ReceiptFailure as WireFailure,
  ReceiptFailureReason as Reason,
} from "./gen/bbq/v1/message_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import {
  type Publishable,
  type Published,
  published,
  type Target,
  wireMessages,
  wireTarget,
} from "./message.js";
import { namespaceOf } from "./namespace.js";
import { duration } from "./time.js";
import * as tracing from "./tracing.js";
import { checkReceipts, checkShape, type Shape, truncate } from "./validation.js";

const { method } = QueueService;

/**
 * The server deduplicates a publish for 10 minutes and a transaction for an hour. The margin covers transit.
 */
const PUBLISH_RETRY_WINDOW_MS = 9 * 60_000;
const TRANSACTION_RETRY_WINDOW_MS = 55 * 60_000;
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
  /** Kept as the message's last failure, and with a dead letter. Cut to 1 KiB. */
  reason?: string;
  /** Work never started: the message is ready at once, and the attempt does not count. */
  unstarted?: boolean;
  /** Nothing failed: the message returns after `delayMs` (default 1 s), and the attempt does not count. */
  snooze?: boolean;
}

/** Acks and publishes that commit atomically. */
export interface Transaction {
  /** The receipts to ack. One stale receipt aborts the transaction. */
  acks?: { queue: string; receipts: string[] }[];
  /** The messages to publish. */
  publishes?: { to: Target; messages: Publishable[] }[];
  /** Set it to repeat the same transaction safely within an hour. At most 256 bytes. Default: random. */
  transactionId?: string;
}

const NACK: Shape<Nack> = {
  delayMs: "a number",
  deadLetter: "a boolean",
  reason: "a string",
  unstarted: "a boolean",
  snooze: "a boolean",
};
const TRANSACTION: Shape<Transaction> = {
  acks: "an array",
  publishes: "an array",
  transactionId: "a string",
};

/** Throws INVALID_ARGUMENT for an unknown key or a wrong type. */
export function checkNack(options: Nack): void {
  checkShape("the nack options", options, NACK);
}

/** Throws INVALID_ARGUMENT for an unknown key or a wrong type. Does not check the messages. */
export function checkTransaction(transaction: Transaction): void {
  checkShape("the transaction", transaction, TRANSACTION);
  for (const ack of transaction.acks ?? []) {
    checkShape("an entry of `acks`", ack, { queue: "a string", receipts: "an array" }, ["queue", "receipts"]);
    checkReceipts(ack.receipts);
  }
  for (const publish of transaction.publishes ?? []) {
    checkShape("an entry of `publishes`", publish, { to: "checked by the caller", messages: "an array" });
  }
}

/** Makes calls with one deadline. The stubs that `withDeadline` derives share the producer ids. */
export class QueueStub {
  constructor(
    readonly connection: Connection,
    readonly timeout: Timeout,
    private readonly producers = new Producers(),
  ) {}

  withDeadline(deadlineMs: number): QueueStub {
    return new QueueStub(this.connection, { ms: deadlineMs, limits: "total" }, this.producers);
  }

  /** The deadline of a call that starts now. */
  deadline(): Deadline {
    return new Deadline(this.timeout);
  }

  /** Publishes atomically. */
  async publish(
    to: Target,
    messages: WireMessage[],
    deadline = this.deadline(),
    attempts?: Attempts,
  ): Promise<Published[]> {
    if (messages.length === 0) return [];
    const { target, routingKey } = wireTarget(to);
    const producer = this.producers.of(namespaceOf(target.value));
    const sequence = await producer.begin(deadline.leftMs);
    try {
      const request = {
        target,
        routingKey,
        messages,
        producerId: producer.id,
        requestSequence: BigInt(sequence),
        firstUnconfirmedSequence: BigInt(producer.firstUnconfirmed),
      };
      const limits = { deadline, retryWindowMs: PUBLISH_RETRY_WINDOW_MS, attempts };
      const { results } = await this.connection.unary(method.publish, request, limits);
      if (results.length === messages.length) return published(results);
    } finally {
      producer.end(sequence);
    }
    throw new BbqError("INTERNAL", "the publish response does not have one result per message");
  }

  ack(queue: string, receipts: string[]): Promise<ReceiptFailure[]> {
    return inChunks(receipts, (chunk) =>
      this.connection.unary(method.ack, { queue, receipts: chunk }, { deadline: this.deadline() }),
    );
  }

  nack(queue: string, receipts: string[], nack: Nack): Promise<ReceiptFailure[]> {
    const { deadLetter = false, reason = "", unstarted = false, snooze = false, delayMs = NaN } = nack;
    const clamped = Math.min(Math.max(delayMs, 0), DELAY_MAX_MS);
    const delay = Number.isNaN(clamped) ? {} : { delay: duration(clamped) };
    const cut = truncate(reason, REASON_BYTES_MAX);
    const request = { queue, deadLetter, reason: cut, unstarted, snooze, ...delay };
    return inChunks(receipts, (chunk) =>
      this.connection.unary(method.nack, { ...request, receipts: chunk }, { deadline: this.deadline() }),
    );
  }

  extend(queue: string, receipts: string[], leaseDurationMs?: number): Promise<ReceiptFailure[]> {
    const lease = leaseDurationMs === undefined ? {} : { leaseDuration: duration(leaseDurationMs) };
    return inChunks(receipts, (chunk) =>
      this.connection.unary(
        method.extend,
        { queue, receipts: chunk, ...lease },
        { deadline: this.deadline() },
      ),
    );
  }

  /** The caller has run `checkTransaction`. */
  async transact(transaction: Transaction): Promise<Published[][]> {
    const { acks = [], publishes = [], transactionId } = transaction;
    const batches = publishes.map(({ to, messages }) => ({ to, messages: wireMessages(to, messages) }));
    const spans = batches.map(({ to, messages }) => tracing.send(to, messages, true));
    const request = {
      acks: acks.map(({ queue, receipts }) => ({ queue, receipts: [...receipts] })),
      publishes: batches.map(({ to, messages }) => ({ ...wireTarget(to), messages })),
      transactionId: transactionId || randomBytes(16).toString("hex"),
    };
    const limits = { deadline: this.deadline(), retryWindowMs: TRANSACTION_RETRY_WINDOW_MS };
    const call = () => this.connection.unary(method.transact, request, limits);
    const response = spans[0]?.run(call) ?? call();
    for (const span of spans) void span.endWith(response);
    return (await response).publishes.map((publish) => published(publish.results));
  }
}

/** Converts the server's receipt failures to plain objects. */
export function failures(wire: WireFailure[]): ReceiptFailure[] {
  return wire.map(({ receipt, reason }) => ({ receipt, reason: Reason[reason] as ReceiptFailureReason }));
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

/** The number of calls that the server remembers per producer. */
const UNCONFIRMED_MAX = 10_000;
/** How long the server remembers an idle producer. */
const PRODUCER_IDLE_MS = 10 * 60_000;

/** One producer per namespace, so that calls to a lost cluster do not fill the window of another. */
export class Producers {
  /** The least recently used first. */
  readonly #byNamespace = new Map<string, { producer: Producer; usedAt: number }>();

  /** Also drops the producers that the server has forgotten. */
  of(namespace: string): Producer {
    const now = performance.now();
    const producer = this.#byNamespace.get(namespace)?.producer ?? new Producer();
    this.#byNamespace.delete(namespace);
    for (const [name, other] of this.#byNamespace) {
      if (now - other.usedAt < PRODUCER_IDLE_MS) break;
      if (other.producer.isIdle) this.#byNamespace.delete(name);
    }
    this.#byNamespace.set(namespace, { producer, usedAt: now });
    return producer;
  }
}

/**
 * Numbers the Publish calls to a namespace, so that the server can deduplicate retries.
 *
 * A call keeps its number across attempts. The numbers from the first unconfirmed call to the newest never
 * span more than the server remembers.
 */
export class Producer {
  readonly id = randomBytes(16).toString("hex");
  #last = 0;
  /** In ascending order. */
  readonly #unconfirmed = new Set<number>();
  readonly #waiting = new Set<(sequence: number) => void>();

  /** Only tests pass a smaller limit. */
  constructor(private readonly unconfirmedMax = UNCONFIRMED_MAX) {}

  get isIdle(): boolean {
    return this.#unconfirmed.size === 0;
  }

  /** The lowest sequence number that may still be retried. */
  get firstUnconfirmed(): number {
    const [first = this.#last + 1] = this.#unconfirmed;
    return first;
  }

  /** Assigns the next sequence number, waiting while too many are unconfirmed. Pair it with `end`. */
  async begin(timeoutMs: number): Promise<number> {
    if (this.#waiting.size === 0 && !this.#isFull()) return this.#next();
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        this.#waiting.delete(begin);
        reject(deadlineBeforeSend(`${this.unconfirmedMax} earlier publishes were not confirmed`));
      }, timeoutMs);
      const begin = (call: number) => {
        clearTimeout(timer);
        resolve(call);
      };
      this.#waiting.add(begin);
    });
  }

  /** Records that the call will not be retried. */
  end(call: number): void {
    this.#unconfirmed.delete(call);
    for (const begin of this.#waiting) {
      if (this.#isFull()) break;
      this.#waiting.delete(begin);
      begin(this.#next());
    }
  }

  #isFull(): boolean {
    return this.#last + 1 - this.firstUnconfirmed >= this.unconfirmedMax;
  }

  #next(): number {
    this.#last += 1;
    this.#unconfirmed.add(this.#last);
    return this.#last;
  }
}
