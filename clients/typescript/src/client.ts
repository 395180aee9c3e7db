// The client: what an application calls.
//
// It decides the shape of the calls; how they are made and repeated is the connection's.

import { randomBytes } from "node:crypto";

import { type AdminClient, adminClient } from "./admin.js";
import { Connection } from "./connection.js";
import { Delivery } from "./delivery.js";
import { BbqError, type ReceiptFailure } from "./error.js";
import type { Message as WireMessage } from "./gen/bbq/v1/message_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import { checkTarget, type Publishable, type Published, published, type Target, wireMessages, wireTarget } from "./message.js";
import { Producer } from "./producer.js";
import { findProfile, type Profile } from "./profile.js";
import { Publisher, type PublisherOptions } from "./publisher.js";
import { ensureQueue, type QueueSettings } from "./queue.js";
import { inParts } from "./receipts.js";
import { checkNack, type Nack, Settler, type Settling } from "./settler.js";
import { type SubscribeOptions, Subscription } from "./subscription.js";
import { duration, within } from "./time.js";
import * as tracing from "./tracing.js";
import { checkArgumentCount, checkReceipts, checkShape, type Shape } from "./validation.js";
import { type Handler, work, type WorkOptions } from "./worker.js";

const { method } = QueueService;

/** How long a call may take unless the client is told otherwise. */
export const DEADLINE_MS = 30_000;
/** For how long the server knows a publish when it comes again, and a transaction; a little less. */
const PUBLISH_KNOWN_MS = 9 * 60_000;
const TRANSACTION_KNOWN_MS = 55 * 60_000;
/** How long `close` waits for what publishers took: losing that loses messages. */
const CLOSE_PUBLISHERS_MS = 10_000;
/** How long `close` waits for settlements: losing one only brings its message again. */
const CLOSE_SETTLERS_MS = 5_000;

/** What a Receive may differ in from the defaults. */
export interface ReceiveOptions {
  /** The most messages to return: 1, the default, to 1,000. */
  maxMessages?: number;
  /** How long to wait for the first message, at most 60 s; none by default. */
  waitMs?: number;
  /** How long each lease lasts: 1 s to 12 h; the queue's setting by default. */
  leaseDurationMs?: number;
  /** What `bbq leases` shows; at most 128 bytes. */
  consumerName?: string;
}

/** Which of a topic's messages a queue takes. */
export interface Binding {
  /** Matches the routing key: words joined by dots, `*` for one word, `#` for any number. Without it, all match. */
  pattern?: string;
  /** Attributes that must be equal. */
  attributes?: Record<string, string>;
}

/** What happens in one step, or not at all. */
export interface Transaction {
  /** What to settle; one stale receipt aborts all. */
  acks?: { queue: string; receipts: string[] }[];
  /** What to publish. */
  publishes?: { to: Target; messages: Publishable[] }[];
  /** Drawn at random unless you give one, to repeat the same transaction within an hour. At most 256 bytes. */
  transactionId?: string;
}

const RECEIVE_OPTIONS: Shape<ReceiveOptions> = {
  maxMessages: "a number",
  waitMs: "a number",
  leaseDurationMs: "a number",
  consumerName: "a string",
};
const BINDING: Shape<Binding> = { pattern: "a string", attributes: "an object with string values" };
const TRANSACTION: Shape<Transaction> = { acks: "an array", publishes: "an array", transactionId: "a string" };

function checkTransaction(transaction: Transaction): void {
  checkShape("the transaction", transaction, TRANSACTION);
  for (const ack of transaction.acks ?? []) {
    checkShape("an entry of `acks`", ack, { queue: "a string", receipts: "an array" }, ["queue", "receipts"]);
    checkReceipts(ack.receipts);
  }
  for (const publish of transaction.publishes ?? []) {
    checkShape("an entry of `publishes`", publish, { to: "checked by the caller", messages: "an array" });
  }
}

/** What all clients of one connection share: the numbers of their publishes, and what has to be finished before it is closed. */
class Shared {
  readonly producer = new Producer();
  readonly settlers = new Set<Settler>();
  readonly publishers = new Set<Publisher>();
  readonly subscriptions = new Set<Subscription>();
}

/**
 * A client of one server.
 *
 * Each call may take 30 s, or what `withDeadline` says. Within that time it is made again, with backoff and jitter, when the server was
 * not reached or is restarting. That stores no message twice.
 */
export class Client implements AsyncDisposable {
  #admin: AdminClient | undefined;
  /** By queue. A settlement takes the deadline of the client that its message was delivered to. */
  readonly #settlers = new Map<string, Settler>();
  /** Each settlement has a span already. */
  readonly #settling: Settling = {
    ack: (queue, receipts) => this.#ack(queue, receipts),
    nack: (queue, receipts, how) => this.#nack(queue, receipts, how),
  };
  /** By target: what `publish` has under way. */
  readonly #together = new Map<string, Publisher>();

  private constructor(
    private readonly connection: Connection,
    private readonly deadlineMs: number,
    private readonly shared: Shared,
  ) {}

  /**
   * Connects to the server that the profile names, `findProfile()` by default; a URL alone is a profile too. Waits up to 30 s, or
   * `waitMs`, for a server that is not there yet.
   */
  static async connect(profile?: Profile | string, options: { waitMs?: number } = {}): Promise<Client> {
    checkShape("the connect options", options, { waitMs: "a number" });
    const client = Client.connectLazily(profile);
    await client.connection.reach(options.waitMs ?? DEADLINE_MS);
    return client;
  }

  /** The same, but connects with the first call. */
  static connectLazily(profile: Profile | string = findProfile()): Client {
    const connection = new Connection(typeof profile === "string" ? { url: profile } : profile);
    return new Client(connection, DEADLINE_MS, new Shared());
  }

  /** A client on the same connection whose calls may take so long. */
  withDeadline(deadlineMs: number): Client {
    return new Client(this.connection, deadlineMs, this.shared);
  }

  /** Where this client connects to, as the profile has it. */
  get url(): string {
    return this.connection.url;
  }

  /** Every call of the control plane, as it is generated; its types are in `bbq-client/proto`. */
  get admin(): AdminClient {
    this.#admin ??= adminClient(this.connection, this.deadlineMs);
    return this.#admin;
  }

  /** Publishes one message. It is safe once this resolves. Messages that are published in the same turn of the loop share a call. */
  async publish(to: Target, message: Publishable): Promise<Published> {
    checkArgumentCount(arguments, 2);
    checkTarget(to);
    const key = typeof to === "string" ? to : JSON.stringify([to.topic, to.routingKey]);
    const busy = { add: (publisher: Publisher) => this.#together.set(key, publisher), delete: () => this.#together.delete(key) };
    const publisher = this.#together.get(key) ?? new Publisher(this, busy, to, { callsInFlight: Infinity });
    return publisher.publish(message);
  }

  /** Publishes messages, all or none, in order: at most 10,000, and what fits the server's `limits.request_bytes`. */
  async publishAll(to: Target, messages: Publishable[]): Promise<Published[]> {
    checkArgumentCount(arguments, 2);
    const wires = wireMessages(to, messages);
    const span = tracing.send(to, wires, true);
    return span.endsWith(span.run(() => this.publishWire(to, wires)));
  }

  /** Many messages to one queue or topic, few calls. */
  publisher(to: Target, options?: PublisherOptions): Publisher {
    return new Publisher(this, this.shared.publishers, to, options);
  }

  /**
   * Handles messages, 8 at a time, until the process gets SIGTERM or SIGINT. Then it takes no more, lets handlers finish, and returns.
   *
   * A message is acked when its handler returns. If the handler throws, the message comes again after the queue's backoff, or as
   * `Permanent` and `RetryAfter` say. `job.signal` aborts when its lease is lost.
   */
  work(queue: string, handler: Handler, options: WorkOptions = {}): Promise<void> {
    return work(this, queue, handler, options);
  }

  /** Messages as they come, to loop over with `for await`. */
  subscribe(queue: string, options: SubscribeOptions = {}): Subscription {
    const { connection, deadlineMs } = this;
    const open = this.shared.subscriptions;
    return new Subscription({ client: this, connection, settler: this.#settler(queue), open, deadlineMs }, options);
  }

  /** Waits for messages and returns them, none if none came; leased by deadline alone, and extended by nobody. */
  async receive(queue: string, options: ReceiveOptions = {}): Promise<Delivery[]> {
    checkShape("the receive options", options, RECEIVE_OPTIONS);
    const { maxMessages = 1, waitMs = 0, consumerName = "", leaseDurationMs } = options;
    const lease = leaseDurationMs === undefined ? {} : { leaseDuration: duration(leaseDurationMs) };
    const request = { queue, maxMessages, wait: duration(waitMs), consumerName, ...lease };
    const span = tracing.receive(queue);
    const receive = async () => {
      const response = await this.connection.unary(method.receive, request, { deadlineMs: this.deadlineMs + waitMs });
      const settler = this.#settler(queue);
      const deliveries = response.deliveries.map((delivery) => new Delivery(delivery, this, settler));
      span.has(deliveries);
      return deliveries;
    };
    return span.endsWith(span.run(receive));
  }

  /** Settles messages for good. Returns the receipts that settled nothing; the others did. */
  ack(queue: string, receipts: string[]): Promise<ReceiptFailure[]> {
    const span = tracing.settleAll("ack", queue, receipts.length);
    return span.endsWith(span.run(() => this.#ack(queue, receipts)));
  }

  #ack(queue: string, receipts: string[]): Promise<ReceiptFailure[]> {
    const terms = { deadlineMs: this.deadlineMs };
    return inParts(receipts, (part) => this.connection.unary(method.ack, { queue, receipts: part }, terms));
  }

  /** Gives messages back for another attempt. Returns the receipts that gave nothing back; the others did. */
  async nack(queue: string, receipts: string[], how: Nack = {}): Promise<ReceiptFailure[]> {
    checkNack(how);
    const span = tracing.settleAll("nack", queue, receipts.length);
    return span.endsWith(span.run(() => this.#nack(queue, receipts, how)));
  }

  #nack(queue: string, receipts: string[], how: Nack): Promise<ReceiptFailure[]> {
    const { deadLetter = false, reason = "", unstarted = false, delayMs } = how;
    const rest = { deadLetter, reason, unstarted, ...(delayMs === undefined ? {} : { delay: duration(delayMs) }) };
    const terms = { deadlineMs: this.deadlineMs };
    return inParts(receipts, (part) => this.connection.unary(method.nack, { queue, receipts: part, ...rest }, terms));
  }

  /** Moves the end of leases to so long from now, or to what the queue says. Returns the receipts that extended nothing. */
  extend(queue: string, receipts: string[], leaseDurationMs?: number): Promise<ReceiptFailure[]> {
    const rest = leaseDurationMs === undefined ? {} : { leaseDuration: duration(leaseDurationMs) };
    const terms = { deadlineMs: this.deadlineMs };
    return inParts(receipts, (part) => this.connection.unary(method.extend, { queue, receipts: part, ...rest }, terms));
  }

  /** Settles and publishes over several queues of one namespace, all of it or nothing. Returns what became of each publish. */
  async transact(transaction: Transaction): Promise<Published[][]> {
    checkTransaction(transaction);
    const { acks = [], publishes = [], transactionId } = transaction;
    const sent = publishes.map(({ to, messages }) => ({ to, messages: wireMessages(to, messages) }));
    const spans = sent.map(({ to, messages }) => tracing.send(to, messages, true));
    const request = {
      acks,
      publishes: sent.map(({ to, messages }) => ({ ...wireTarget(to), messages })),
      transactionId: transactionId || randomBytes(16).toString("hex"),
    };
    const terms = { deadlineMs: this.deadlineMs, knownMs: TRANSACTION_KNOWN_MS };
    const call = () => this.connection.unary(method.transact, request, terms);
    const answer = spans[0]?.run(call) ?? call();
    for (const span of spans) void span.endsWith(answer);
    const response = await answer;
    return response.publishes.map((publish) => published(publish.results));
  }

  /** Makes the queue, or changes those of these settings that differ. Afterwards it is as asked. */
  ensureQueue(name: string, settings: QueueSettings = {}): Promise<void> {
    return ensureQueue(this.admin, name, settings);
  }

  /** Makes a topic, unless it is there. */
  async createTopic(name: string): Promise<void> {
    await this.admin.createTopic({ name });
  }

  /** Lets a queue take what is published to a topic, all of it or what the binding says. */
  async createBinding(topic: string, queue: string, binding: Binding = {}): Promise<void> {
    checkShape("the binding", binding, BINDING);
    await this.admin.createBinding({ topic, binding: { queue, ...binding } });
  }

  /** Takes a binding back: the one that was made with the same arguments. */
  async deleteBinding(topic: string, queue: string, binding: Binding = {}): Promise<void> {
    checkShape("the binding", binding, BINDING);
    await this.admin.deleteBinding({ topic, binding: { queue, ...binding } });
  }

  /**
   * Waits for what publishers took, for 10 s at most, and for settlements on their way, for 5 s; then ends every call and subscription
   * of this connection and closes it. The server gives back what was held. Calls after it, also on other clients of the connection,
   * fail with `CANCELLED`. Throws, when all is closed, if a message that a publisher had taken was not confirmed.
   */
  async close(): Promise<void> {
    const { publishers, settlers, subscriptions } = this.shared;
    const published = Promise.all([...publishers].map((publisher) => publisher.drain()));
    const settled = Promise.all([
      ...[...subscriptions].map((subscription) => subscription.close()),
      ...[...settlers].map((settler) => settler.flush()),
    ]);
    await Promise.all([within(published, CLOSE_PUBLISHERS_MS), within(settled, CLOSE_SETTLERS_MS)]);
    for (const subscription of subscriptions) subscription.end();
    this.connection.close();
    // What was still in flight fails now.
    const failed = (await published).find((error) => error !== undefined);
    if (failed !== undefined) throw failed;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** @internal Publishes messages that are in their wire form already. */
  async publishWire(to: Target, messages: WireMessage[], begun = performance.now()): Promise<Published[]> {
    if (messages.length === 0) return [];
    const { producer } = this.shared;
    const end = begun + this.deadlineMs;
    const call = await producer.begin(end - performance.now());
    try {
      const numbers = { producerId: producer.id, requestSequence: BigInt(call), firstUnconfirmedSequence: BigInt(producer.firstOpen) };
      const terms = { deadlineMs: end - performance.now(), knownMs: PUBLISH_KNOWN_MS };
      const { results } = await this.connection.unary(method.publish, { ...wireTarget(to), messages, ...numbers }, terms);
      if (results.length === messages.length) return published(results);
    } finally {
      producer.end(call);
    }
    throw new BbqError("INTERNAL", "the server's answer to a publish does not have one result for each message");
  }

  #settler(queue: string): Settler {
    const settler = this.#settlers.get(queue) ?? new Settler(this.#settling, this.shared.settlers, queue);
    this.#settlers.set(queue, settler);
    return settler;
  }
}
