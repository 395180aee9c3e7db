// The client: the entry point of the public API.
//
// It creates publishers, subscriptions and workers, and tracks the first two so that `close` can shut them
// down in order. They call the server through a `QueueStub` and never refer back to the client.

import { type AdminClient, adminClient, ensureQueue, type QueueSettings } from "./admin.js";
import { Coalescer } from "./coalescer.js";
import { Connection } from "./connection.js";
import { Deadline } from "./deadline.js";
import { Delivery } from "./delivery.js";
import { closed, type ReceiptFailure, withCallerStack } from "./error.js";
import type { Consumer, FailureGroup, Schedule } from "./gen/bbq/v1/admin_service_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import type { Handler } from "./handlers.js";
import { checkTarget, type Publishable, type Published, type Target, wireMessages } from "./message.js";
import { allPages, checkFilter, type FailureFilter, mergeGroups } from "./pages.js";
import { findProfile, type Profile, profileFor } from "./profile.js";
import { Publisher, type PublisherOptions } from "./publisher.js";
import { ensureSchedule, type ScheduleSettings } from "./schedules.js";
import { Settler } from "./settler.js";
import { checkNack, checkTransaction, type Nack, QueueStub, type Transaction } from "./stub.js";
import { defaultConsumerName, type Prefetcher, type SubscribeOptions, Subscription } from "./subscription.js";
import { duration, waitUpTo } from "./time.js";
import * as tracing from "./tracing.js";
import { checkArgumentCount, checkReceipts, checkShape, type Shape } from "./validation.js";
import { work, type WorkOptions } from "./worker.js";

const { method } = QueueService;

/** How long a call may go without progress by default, including retries. */
export const DEADLINE_MS = 30_000;
/** How long `close` waits for pending publishes, settlements and transactions. */
const FLUSH_TIMEOUT_MS = 10_000;

/** Options of `Client.receive`. */
export interface ReceiveOptions {
  /** The maximum number of messages to return: 1 to 1,000. Default: 1. */
  maxMessages?: number;
  /** How long to wait for the first message, at most 60 s. Default: 0. */
  waitMs?: number;
  /** The lease duration: 1 s to 12 h. Default: the queue's setting. */
  leaseDurationMs?: number;
  /** The name that `bbq leases` shows, at most 128 bytes. Default: `PROGRAM@HOST:PID`. */
  consumerName?: string;
}

/** Selects which of a topic's messages a queue gets. */
export interface Binding {
  /** Matches routing keys: words joined by dots, `*` for one word, `#` for any number. Default: all. */
  pattern?: string;
  /** Attributes that a message must have, with these values. */
  attributes?: Record<string, string>;
}

/** A topic and its bindings. */
export interface Topic {
  name: string;
  bindings: (Required<Binding> & { queue: string })[];
}

const RECEIVE_OPTIONS: Shape<ReceiveOptions> = {
  maxMessages: "a number",
  waitMs: "a number",
  leaseDurationMs: "a number",
  consumerName: "a string",
};
const BINDING: Shape<Binding> = { pattern: "a string", attributes: "an object with string values" };

/** What `close` has to wait for. Shared by all clients of a connection. */
class Shared {
  readonly settlers = new Set<Settler>();
  readonly publishers = new Set<Publisher>();
  readonly subscriptions = new Set<Subscription>();
  /** The client's own running calls that publish or settle. */
  readonly writes = new Set<Promise<unknown>>();
  isClosing = false;

  constructor(readonly coalescer: Coalescer) {}
}

/**
 * A client of one server or cluster. Create it with `Client.connect()`.
 *
 * A call that fails with a transient error is retried with backoff and jitter until its deadline: 30 s
 * without progress, or the value of `withDeadline`. The server deduplicates retried publishes. A failed call
 * throws a `BbqError`.
 */
export class Client implements AsyncDisposable {
  #admin: AdminClient | undefined;
  /** By queue. Not shared, so that a settlement has the deadline of the client that received its message. */
  readonly #settlers = new Map<string, Settler>();

  private constructor(
    private readonly stub: QueueStub,
    private readonly shared: Shared,
  ) {}

  /**
   * Connects with a profile, a URL or the path of a profile file, by default `findProfile()`. Waits up to
   * `waitMs` (default 30 s) for the server to come up, then throws UNAVAILABLE.
   */
  static async connect(profile?: Profile | string, options: { waitMs?: number } = {}): Promise<Client> {
    checkShape("the connect options", options, { waitMs: "a number" });
    const client = Client.connectLazily(profile);
    try {
      await client.waitUntilConnected(options.waitMs);
    } catch (error) {
      client.stub.connection.close();
      throw error;
    }
    return client;
  }

  /** Like `connect`, but returns immediately and connects on the first call. */
  static connectLazily(profile: Profile | string = findProfile()): Client {
    const connection = new Connection(typeof profile === "string" ? profileFor(profile) : profile);
    const stub = new QueueStub(connection, { ms: DEADLINE_MS, limits: "stall" });
    return new Client(stub, new Shared(new Coalescer(stub)));
  }

  /** Connects now, unless it is connected. Waits up to `waitMs` (default 30 s), then throws UNAVAILABLE. */
  waitUntilConnected(waitMs = DEADLINE_MS): Promise<void> {
    return withCallerStack(this.stub.connection.connectWithRetries(waitMs));
  }

  /** Returns a client that shares this connection and whose calls end after `deadlineMs` at the latest. */
  withDeadline(deadlineMs: number): Client {
    return new Client(this.stub.withDeadline(deadlineMs), this.shared);
  }

  /** The profile's URL. */
  get url(): string {
    return this.stub.connection.url;
  }

  /** All calls of AdminService, as generated. Their types are in `bbq-client/proto`. */
  get admin(): AdminClient {
    this.#admin ??= adminClient(this.stub.connection, this.stub.timeout);
    return this.#admin;
  }

  /**
   * Publishes one message and resolves when it is confirmed. Concurrent publishes to one target share a
   * call, but each has its own result and deadline. A lone one is sent at once.
   * Throws INVALID_ARGUMENT, before sending anything, for a value that is not a `Publishable`.
   */
  async publish(to: Target, message: Publishable): Promise<Published> {
    checkArgumentCount(arguments, 2);
    checkTarget(to);
    if (this.shared.isClosing) throw closed("client");
    return await this.shared.coalescer.publish(to, message, this.stub.timeout);
  }

  /** Publishes atomically and in order: up to 10,000 messages, within the server's `limits.request_bytes`. */
  async publishAll(to: Target, messages: Publishable[]): Promise<Published[]> {
    checkArgumentCount(arguments, 2);
    const wires = wireMessages(to, messages);
    const span = tracing.send(to, wires, true);
    return span.endWith(this.#write([], () => span.run(() => this.stub.publish(to, wires))));
  }

  /** Publishes one message to a topic. The result's `routed` lists the queues that got it; maybe none. */
  async publishToTopic(topic: string, routingKey: string, message: Publishable): Promise<Published> {
    checkArgumentCount(arguments, 3);
    return this.publish({ topic, routingKey }, message);
  }

  /** Publishes to a topic atomically, like `publishAll`. */
  async publishAllToTopic(topic: string, routingKey: string, messages: Publishable[]): Promise<Published[]> {
    checkArgumentCount(arguments, 3);
    return this.publishAll({ topic, routingKey }, messages);
  }

  /** Creates a publisher that batches automatically. */
  publisher(to: Target, options?: PublisherOptions): Publisher {
    return new Publisher(this.stub, this.shared.publishers, to, options);
  }

  /**
   * Calls `handler` for each message, 8 at a time by default, until SIGTERM or SIGINT. Then it lets the
   * running handlers finish and resolves.
   *
   * A message is acked when its handler returns and its promise resolves. If the handler throws, the message
   * is retried after the queue's backoff; see also `Permanent`, `RetryAfter` and `Snooze`. `job.signal`
   * aborts when the lease is lost or the grace period ends; the handler's outcome then settles nothing.
   */
  work(queue: string, handler: Handler, options: WorkOptions = {}): Promise<void> {
    const subscribe = (subscribeOptions: SubscribeOptions, prefetcher?: Prefetcher) =>
      new Subscription(this.#settler(queue), this.shared.subscriptions, subscribeOptions, prefetcher);
    return withCallerStack(work(subscribe, queue, handler, options));
  }

  /** Returns the queue's deliveries as an async iterator, for `for await`. */
  subscribe(queue: string, options: SubscribeOptions = {}): Subscription {
    return new Subscription(this.#settler(queue), this.shared.subscriptions, options);
  }

  /** Long-polls for messages, and may return none. Their leases are not extended automatically. */
  async receive(queue: string, options: ReceiveOptions = {}): Promise<Delivery[]> {
    checkShape("the receive options", options, RECEIVE_OPTIONS);
    const { maxMessages = 1, waitMs = 0, consumerName = defaultConsumerName(), leaseDurationMs } = options;
    const lease = leaseDurationMs === undefined ? {} : { leaseDuration: duration(leaseDurationMs) };
    const request = { queue, maxMessages, wait: duration(waitMs), consumerName, ...lease };
    const span = tracing.receive(queue);
    const receive = async () => {
      const { connection, timeout } = this.stub;
      const deadline = new Deadline({ ...timeout, ms: timeout.ms + waitMs });
      const response = await connection.unary(method.receive, request, { deadline });
      const settler = this.#settler(queue);
      const deliveries = response.deliveries.map((delivery) => new Delivery(delivery, settler));
      span.recordDeliveries(deliveries);
      return deliveries;
    };
    return span.endWith(withCallerStack(span.run(receive)));
  }

  /** Acks messages by receipt. Returns the receipts that the server rejected. */
  async ack(queue: string, receipts: string[]): Promise<ReceiptFailure[]> {
    checkReceipts(receipts);
    const span = tracing.settleAll("ack", queue, receipts.length);
    const ack = () => span.run(() => this.stub.ack(queue, receipts));
    return span.endWith(this.#write([{ queue, receipts }], ack));
  }

  /** Nacks messages by receipt. Returns the receipts that the server rejected. */
  async nack(queue: string, receipts: string[], options: Nack = {}): Promise<ReceiptFailure[]> {
    checkReceipts(receipts);
    checkNack(options);
    const span = tracing.settleAll("nack", queue, receipts.length);
    const nack = () => span.run(() => this.stub.nack(queue, receipts, options));
    return span.endWith(this.#write([{ queue, receipts }], nack));
  }

  /** Extends leases from now, by default by the queue's lease duration. Returns the rejected receipts. */
  extend(queue: string, receipts: string[], leaseDurationMs?: number): Promise<ReceiptFailure[]> {
    return withCallerStack(this.stub.extend(queue, receipts, leaseDurationMs));
  }

  /** Acks and publishes atomically across the queues of one namespace. Returns each publish's results. */
  async transact(transaction: Transaction): Promise<Published[][]> {
    checkTransaction(transaction);
    return this.#write(transaction.acks ?? [], () => this.stub.transact(transaction));
  }

  /** Creates the queue, or updates those of the given settings that differ. */
  ensureQueue(name: string, settings: QueueSettings = {}): Promise<void> {
    return ensureQueue(this.admin, name, settings);
  }

  /** Creates a topic unless it exists. */
  async createTopic(name: string): Promise<void> {
    await this.admin.createTopic({ name });
  }

  /** Deletes a topic and its bindings. Throws NOT_FOUND if it does not exist. */
  async deleteTopic(name: string): Promise<void> {
    await this.admin.deleteTopic({ name });
  }

  /** All topics that the caller may see, ordered by name. */
  async listTopics(): Promise<Topic[]> {
    const topics: Topic[] = [];
    let pageToken = "";
    do {
      const page = await this.admin.listTopics({ pageToken });
      for (const { name, bindings } of page.topics) {
        const plain = bindings.map(({ queue, pattern, attributes }) => ({ queue, pattern, attributes }));
        topics.push({ name, bindings: plain });
      }
      pageToken = page.nextPageToken;
    } while (pageToken !== "");
    return topics;
  }

  /** Binds a queue to a topic. Without `binding`, the queue gets all of the topic's messages. */
  async createBinding(topic: string, queue: string, binding: Binding = {}): Promise<void> {
    checkShape("the binding", binding, BINDING);
    await this.admin.createBinding({ topic, binding: { queue, ...binding } });
  }

  /** Deletes the binding that was created with the same arguments. */
  async deleteBinding(topic: string, queue: string, binding: Binding = {}): Promise<void> {
    checkShape("the binding", binding, BINDING);
    await this.admin.deleteBinding({ topic, binding: { queue, ...binding } });
  }

  /**
   * Creates a schedule, or updates the given settings. Throws INVALID_ARGUMENT for a bad cron line or time
   * zone, NOT_FOUND for a missing queue, and RESOURCE_EXHAUSTED (`TOO_MANY_SCHEDULES`) at the server's limit.
   */
  ensureSchedule(name: string, settings: ScheduleSettings): Promise<Schedule> {
    return ensureSchedule(this.admin, name, settings);
  }

  /** Returns a schedule with its next runs. Throws NOT_FOUND (`SCHEDULE_NOT_FOUND`). */
  async getSchedule(name: string): Promise<Schedule> {
    return (await this.admin.getSchedule({ name })).schedule!;
  }

  /** The schedules of `queue`, by default all that the caller may manage, ordered by name. */
  async listSchedules(queue = ""): Promise<Schedule[]> {
    const pages = await allPages((pageToken) => this.admin.listSchedules({ queue, pageToken }));
    return pages.flatMap((page) => page.schedules);
  }

  /** Deletes a schedule, but not the messages that it has published. Throws NOT_FOUND. */
  async deleteSchedule(name: string): Promise<void> {
    await this.admin.deleteSchedule({ name });
  }

  /** A queue's waiting retries and dead letters, grouped by error, largest group first. */
  async listFailures(queue: string, filter: FailureFilter = {}): Promise<FailureGroup[]> {
    checkFilter(filter);
    const pages = await allPages((pageToken) => this.admin.listFailures({ queue, filter, pageToken }));
    return mergeGroups(pages.flatMap((page) => page.groups));
  }

  /**
   * Ends the backoff of failed messages, by default all, and moves dead letters back. Returns their number.
   * It is not atomic: after an error, such as `QUEUE_FULL`, some may have been retried.
   */
  async retryFailures(queue: string, filter: FailureFilter = {}): Promise<number> {
    checkFilter(filter);
    const pages = await allPages((pageToken) => this.admin.retryFailures({ queue, filter, pageToken }));
    return pages.reduce((sum, page) => sum + Number(page.promoted + page.redriven), 0);
  }

  /** Deletes failed messages, not atomically, and returns their number. The filter must not be empty. */
  async deleteFailures(queue: string, filter: FailureFilter): Promise<number> {
    checkFilter(filter);
    const pages = await allPages((pageToken) => this.admin.deleteFailures({ queue, filter, pageToken }));
    return pages.reduce((sum, page) => sum + Number(page.deleted), 0);
  }

  /** The connected consumers of `queue`, including idle ones. By default those of all queues. */
  async listConsumers(queue = ""): Promise<Consumer[]> {
    const pages = await allPages((pageToken) => this.admin.listConsumers({ queue, pageToken }));
    return pages.flatMap((page) => page.consumers);
  }

  /**
   * Shuts down this client and all clients that share its connection.
   *
   * Closes subscriptions, waits up to 10 s for the publishes, acks, nacks and transactions that have
   * started, then cancels all calls. Later calls fail with CANCELLED. Throws, after closing, if a message
   * pending in a publisher failed.
   */
  async close(): Promise<void> {
    const { coalescer, publishers, settlers, subscriptions, writes } = this.shared;
    this.shared.isClosing = true;
    const published = Promise.all([...publishers].map((publisher) => publisher.drain()));
    const flushed = [...settlers].map((settler) => settler.flush());
    await Promise.all([
      waitUpTo(Promise.allSettled([published, coalescer.flush(), ...flushed, ...writes]), FLUSH_TIMEOUT_MS),
      ...[...subscriptions].map((subscription) => subscription.closeAfter(FLUSH_TIMEOUT_MS)),
    ]);
    this.stub.connection.close();
    // Closing the connection has failed all messages that were still pending.
    const failed = (await published).find((error) => error !== undefined);
    if (failed !== undefined) throw failed;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Starts a call that `close` waits for, unless that has begun. Subscriptions wait if it `settles`. */
  #write<T>(settles: { queue: string; receipts: string[] }[], start: () => Promise<T>): Promise<T> {
    const call = this.shared.isClosing ? Promise.reject(closed("client")) : start();
    const forget = () => this.shared.writes.delete(call);
    this.shared.writes.add(call);
    for (const { queue, receipts } of settles) void this.#settler(queue).track(call, receipts);
    call.then(forget, forget);
    return withCallerStack(call);
  }

  #settler(queue: string): Settler {
    const settler = this.#settlers.get(queue) ?? new Settler(this.stub, this.shared.settlers, queue);
    this.#settlers.set(queue, settler);
    return settler;
  }
}
