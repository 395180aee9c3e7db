// The client: the entry point of the public API.
//
// It creates publishers, subscriptions and workers, and tracks what `close` has to wait for. They call the
// server through a `QueueStub` and never refer back to the client.

import { type AdminClient, adminClient, ensureQueue, type QueueSettings } from "./admin.js";
import { Batchers } from "./batcher.js";
import { Connection } from "./connection.js";
import { Delivery, directSettler } from "./delivery.js";
import { closed, type ReceiptFailure, withCallerStack } from "./error.js";
import type { Consumer, FailureGroup, Schedule } from "./gen/bbq/v1/admin_service_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import type { Handler } from "./handlers.js";
import * as jobs from "./jobs.js";
import type { Cancellation, MessageDetails, MessageStatus, WaitOptions } from "./jobs.js";
import {
  checkTarget,
  type Publishable,
  type Published,
  published,
  type Target,
  wireMessages,
} from "./message.js";
import { allPages, type FailureFilter, failureSelector, mergeGroups } from "./pages.js";
import { findProfile, type Profile, profileFor } from "./profile.js";
import { Publisher, type PublisherOptions } from "./publisher.js";
import { ensureSchedule, type ScheduleSettings } from "./schedules.js";
import { defaultConsumerName, type SubscribeOptions } from "./session.js";
import { checkNack, checkTransaction, type Nack, QueueStub, type Transaction, wireLease } from "./stub.js";
import { Subscription } from "./subscription.js";
import { CLIENT_OPTIONS, type ClientOptions, type Logger, Telemetry } from "./telemetry.js";
import { duration } from "./time.js";
import type { Tracing } from "./tracing.js";
import { checkArgumentCount, checkReceipts, checkShape, type Shape } from "./validation.js";
import { Worker, type WorkOptions } from "./worker.js";

const { method } = QueueService;

/** How long a call may take by default, including retries. */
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

/** What `updateTopic` sets. */
export interface TopicSettings {
  /** Confirm and discard a message that matches no binding. By default its publish fails with UNROUTABLE. */
  discardUnroutable: boolean;
}

/** A topic and its bindings. */
export interface Topic extends TopicSettings {
  /** The topic's name. */
  name: string;
  /** The queues that get its messages, and which messages each gets. */
  bindings: (Required<Binding> & { queue: string })[];
}

const RECEIVE_OPTIONS: Shape<ReceiveOptions> = {
  maxMessages: "a number",
  waitMs: "a number",
  leaseDurationMs: "a number",
  consumerName: "a string",
};
const TOPIC_SETTINGS: Shape<TopicSettings> = { discardUnroutable: "a boolean" };
const BINDING: Shape<Binding> = { pattern: "a string", attributes: "an object with string values" };

/** The state that the clients of a connection share, besides that of their stubs. */
interface Shared {
  readonly batchers: Batchers;
  readonly subscriptions: Set<Subscription>;
  readonly workers: Set<Worker>;
}

/**
 * A client of one server or cluster. Create it with `Client.connect()`.
 *
 * A call that fails with a transient error is retried with backoff and jitter until its deadline: 30 s,
 * or the value of `withDeadline`. The server deduplicates retried publishes. A failed call
 * throws a `BbqError`.
 */
export class Client implements AsyncDisposable {
  #admin: AdminClient | undefined;

  private constructor(
    private readonly stub: QueueStub,
    private readonly shared: Shared,
  ) {}

  /**
   * Connects with a profile, a URL or the path of a profile file, by default `findProfile()`. Waits up to
   * `waitMs` (default 30 s) for the server to come up, then throws UNAVAILABLE.
   */
  static async connect(
    profile?: Profile | string,
    options: ClientOptions & { waitMs?: number } = {},
  ): Promise<Client> {
    checkShape("the connect options", options, { ...CLIENT_OPTIONS, waitMs: "a number" });
    const { waitMs, ...rest } = options;
    const client = Client.connectLazily(profile, rest);
    try {
      await client.waitUntilConnected(waitMs);
    } catch (error) {
      client.stub.connection.close();
      throw error;
    }
    return client;
  }

  /** Like `connect`, but returns immediately and connects on the first call. */
  static connectLazily(profile: Profile | string = findProfile(), options: ClientOptions = {}): Client {
    checkShape("the connect options", options, CLIENT_OPTIONS);
    const telemetry = new Telemetry({ ...options });
    const connection = new Connection(typeof profile === "string" ? profileFor(profile) : profile, telemetry);
    const stub = new QueueStub(connection, DEADLINE_MS);
    return new Client(stub, { batchers: new Batchers(stub), subscriptions: new Set(), workers: new Set() });
  }

  /** Connects now, unless it is connected. Waits up to `waitMs` (default 30 s), then throws UNAVAILABLE. */
  waitUntilConnected(waitMs = DEADLINE_MS): Promise<void> {
    return withCallerStack(this.stub.connection.waitUntilConnected(waitMs));
  }

  /** Returns a client that shares this connection and whose calls end after `deadlineMs` at the latest. */
  withDeadline(deadlineMs: number): Client {
    return new Client(this.stub.withTimeout(deadlineMs), this.shared);
  }

  /** @internal Makes the calls of this connection create the queue when they find it missing. */
  declareQueue(name: string): void {
    this.stub.connection.declaredQueues.add(name);
  }

  /** @internal */
  get logger(): Logger {
    return this.stub.connection.telemetry.logger;
  }

  /** The profile's URL. */
  get url(): string {
    return this.stub.connection.url;
  }

  /** All calls of AdminService, as generated. Their types are in `bbq-client/proto`. */
  get admin(): AdminClient {
    this.#admin ??= adminClient(this.stub.connection, this.stub.timeoutMs);
    return this.#admin;
  }

  /**
   * Publishes one message and resolves when it is confirmed. Concurrent publishes to one target share a
   * call, but each has its own result and deadline. A lone one is sent at once.
   * A confirmed message is on disk, unless the queue's `durability` is `buffered`.
   *
   * Throws INVALID_ARGUMENT, before sending anything, for a value that is not a `Publishable`. Throws
   * NOT_FOUND if the queue does not exist, and RESOURCE_EXHAUSTED if the message is too large or the queue, a
   * quota or the disk is full. After an error, the message may have been stored unless `unprocessed` is true.
   */
  async publish(to: Target, message: Publishable): Promise<Published> {
    checkArgumentCount(arguments, 2);
    checkTarget(to);
    this.#checkOpen();
    return await this.shared.batchers.publish(to, message, this.stub.deadline());
  }

  /** Publishes atomically and in order: up to 10,000 messages, within the server's `limits.request_bytes`. */
  async publishAll(to: Target, messages: Publishable[]): Promise<Published[]> {
    checkArgumentCount(arguments, 2);
    const wires = wireMessages(to, messages);
    this.#checkOpen();
    const span = this.#tracing.send(to, wires, true);
    const stored = span.run(() => this.stub.publish(to, wires, "atomic"));
    return (await span.endWith(withCallerStack(stored))).map(published);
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

  /** Creates a publisher, which batches messages, keeps their order, and stops at the first failure. */
  publisher(to: Target, options?: PublisherOptions): Publisher {
    return new Publisher(this.stub, to, options);
  }

  /**
   * Calls `handler` for each message, 8 at a time by default, until SIGTERM or SIGINT. Then it lets the
   * running handlers finish and resolves.
   *
   * A message is acked when its handler returns and its promise resolves. If the handler throws, the message
   * is retried after the queue's backoff; see also `Permanent`, `RetryAfter` and `Snooze`. `job.signal`
   * aborts when the lease is lost or the grace period ends; the handler's outcome then settles nothing.
   *
   * For a message with an `id`, the handler's return value is the result, and `cancelMessage` aborts
   * `job.signal` too; see `Delivery.setResult` and `Delivery.cancelRequested`.
   *
   * Lost connections and server restarts do not stop the worker. It throws if its subscription fails for
   * good, such as with NOT_FOUND for a missing queue, and INVALID_ARGUMENT for an unusable handler or option.
   */
  work(queue: string, handler: Handler, options?: WorkOptions): Promise<void>;
  /**
   * Works on several queues, each with its own handler: `work({ mails: sendMail, reports: buildReport })`.
   * Each has its own slots. If one subscription fails for good, the worker stops and throws that error.
   */
  work(handlers: Record<string, Handler>, options?: WorkOptions): Promise<void>;
  async work(first: string | Record<string, Handler>, ...rest: unknown[]): Promise<void> {
    const handlers = typeof first === "string" ? { [first]: rest.shift() as Handler } : first;
    const [options = {}] = rest as [WorkOptions?];
    this.#checkOpen();
    const worker = new Worker(this.stub, handlers, options);
    this.shared.workers.add(worker);
    try {
      await withCallerStack(worker.finished);
    } finally {
      this.shared.workers.delete(worker);
    }
  }

  /** Returns the queue's deliveries as an async iterator, for `for await`. */
  subscribe(queue: string, options: SubscribeOptions = {}): Subscription {
    return new Subscription(this.stub, queue, options, this.shared.subscriptions);
  }

  /** Long-polls for messages, and may return none. Their leases are not extended automatically. */
  async receive(queue: string, options: ReceiveOptions = {}): Promise<Delivery[]> {
    checkShape("the receive options", options, RECEIVE_OPTIONS);
    const { maxMessages = 1, waitMs = 0, consumerName = defaultConsumerName(), leaseDurationMs } = options;
    const request = {
      queue,
      maxMessages,
      wait: duration(waitMs),
      consumerName,
      ...wireLease(leaseDurationMs),
    };
    const span = this.#tracing.receive(queue);
    const receive = async () => {
      const response = await this.stub.connection.unary(
        method.receive,
        request,
        this.stub.deadline() + waitMs,
      );
      const settler = directSettler(this.stub, queue);
      const deliveries = response.deliveries.map((delivery) => new Delivery(delivery, settler));
      this.#tracing.recordDeliveries(span, deliveries);
      return deliveries;
    };
    return span.endWith(withCallerStack(span.run(receive)));
  }

  /** Acks messages by receipt. Returns the receipts that the server rejected. */
  async ack(queue: string, receipts: string[]): Promise<ReceiptFailure[]> {
    checkReceipts(receipts);
    this.#checkOpen();
    const span = this.#tracing.settleAll("ack", queue, receipts.length);
    return span.endWith(withCallerStack(span.run(() => this.stub.ack(queue, receipts))));
  }

  /** Nacks messages by receipt. Returns the receipts that the server rejected. */
  async nack(queue: string, receipts: string[], options: Nack = {}): Promise<ReceiptFailure[]> {
    checkReceipts(receipts);
    checkNack(options);
    this.#checkOpen();
    const span = this.#tracing.settleAll("nack", queue, receipts.length);
    return span.endWith(withCallerStack(span.run(() => this.stub.nack(queue, receipts, options))));
  }

  /** Extends leases from now, by default by the queue's lease duration. Returns the rejected receipts. */
  extend(queue: string, receipts: string[], leaseDurationMs?: number): Promise<ReceiptFailure[]> {
    return withCallerStack(this.stub.extend(queue, receipts, leaseDurationMs));
  }

  /** Acks and publishes atomically across the queues of one namespace. Returns each publish's results. */
  async transact(transaction: Transaction): Promise<Published[][]> {
    checkTransaction(transaction);
    this.#checkOpen();
    return withCallerStack(this.stub.transact(transaction));
  }

  /**
   * The status of the newest message with this `id`. Throws a `MessageNotFoundError` if there is none. The
   * token name that published the message needs the permission `publish`, and any other `read`.
   */
  getMessage(queue: string, id: string): Promise<MessageStatus> {
    return withCallerStack(jobs.getMessage(this.stub, { queue, id }));
  }

  /** Like `getMessage`, but also returns the message itself while it exists. */
  inspectMessage(queue: string, id: string): Promise<MessageDetails> {
    return withCallerStack(jobs.inspectMessage(this.stub, { queue, id }));
  }

  /**
   * Waits until the message has finished, and returns its final status, whether or not it has succeeded.
   * Throws a `TimeoutError` after `timeoutMs`, and otherwise like `getMessage`.
   */
  waitForMessage(queue: string, id: string, options: WaitOptions = {}): Promise<MessageStatus> {
    return withCallerStack(jobs.waitForMessage(this.stub, { queue, id }, options));
  }

  /**
   * Yields the message's status now and after each change, up to the final one. Of changes in quick
   * succession, it may yield only the last. Throws like `waitForMessage`.
   */
  watchMessage(queue: string, id: string, options: WaitOptions = {}): AsyncGenerator<MessageStatus, void> {
    return jobs.follow(this.stub, { queue, id }, "change", options);
  }

  /**
   * Removes a waiting message, or asks the worker of a running one to stop. Throws like `getMessage`, but a
   * token name that did not publish the message needs `manage`.
   */
  cancelMessage(queue: string, id: string): Promise<Cancellation> {
    return withCallerStack(jobs.cancelMessage(this.stub, { queue, id }));
  }

  /** Up to `limit` outcomes of the queue's messages with an `id`, newest first, without their results. */
  listOutcomes(queue: string, limit = 100): Promise<MessageStatus[]> {
    return jobs.listOutcomes(this.admin, queue, limit);
  }

  /**
   * Creates the queue, or updates those of the given settings that differ. Throws INVALID_ARGUMENT for a
   * value out of range, and PERMISSION_DENIED if the queue must be created or changed and the token lacks the
   * grant `manage`.
   */
  ensureQueue(name: string, settings: QueueSettings = {}): Promise<void> {
    return ensureQueue(this.admin, name, settings);
  }

  /** Creates a topic unless it exists. */
  async createTopic(name: string): Promise<void> {
    await this.admin.createTopic({ name });
  }

  /** Changes the settings of a topic. Throws NOT_FOUND if it does not exist. */
  async updateTopic(name: string, settings: TopicSettings): Promise<void> {
    checkShape("the settings", settings, TOPIC_SETTINGS);
    await this.admin.updateTopic({ name, ...settings });
  }

  /** Deletes a topic and its bindings. Throws NOT_FOUND if it does not exist. */
  async deleteTopic(name: string): Promise<void> {
    await this.admin.deleteTopic({ name });
  }

  /** All topics that the caller may see, ordered by name. */
  async listTopics(): Promise<Topic[]> {
    const pages = await allPages((pageToken) => this.admin.listTopics({ pageToken }));
    return pages
      .flatMap((page) => page.topics)
      .map(({ name, discardUnroutable, bindings }) => ({
        name,
        discardUnroutable,
        bindings: bindings.map(({ queue, pattern, attributes }) => ({ queue, pattern, attributes })),
      }));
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
   * Creates a schedule, or replaces its settings. A paused one stays paused. Throws INVALID_ARGUMENT for a bad
   * cron line or time zone, NOT_FOUND for a missing queue, and RESOURCE_EXHAUSTED (`TOO_MANY_SCHEDULES`) at the
   * server's limit.
   */
  ensureSchedule(name: string, settings: ScheduleSettings): Promise<Schedule> {
    return ensureSchedule(this.admin, name, settings);
  }

  /** Returns a schedule with its next runs. Throws NOT_FOUND (`SCHEDULE_NOT_FOUND`). */
  async getSchedule(name: string): Promise<Schedule> {
    return (await this.admin.getSchedule({ name })).schedule!;
  }

  /** The schedules of `queue`, by default all that the caller may read, ordered by name. */
  async listSchedules(queue = ""): Promise<Schedule[]> {
    const pages = await allPages((pageToken) => this.admin.listSchedules({ queue, pageToken }));
    return pages.flatMap((page) => page.schedules);
  }

  /** Publishes a schedule's message now, even if it is paused. Throws NOT_FOUND (`SCHEDULE_NOT_FOUND`). */
  async runSchedule(name: string): Promise<Published> {
    const { sequence, duplicate } = await this.admin.runSchedule({ name });
    return { sequence, duplicate, routed: [] };
  }

  /** Deletes a schedule, but not the messages that it has published. Throws NOT_FOUND. */
  async deleteSchedule(name: string): Promise<void> {
    await this.admin.deleteSchedule({ name });
  }

  /** A queue's waiting retries and dead letters, grouped by error, largest group first. */
  async listFailures(queue: string, filter: FailureFilter = {}): Promise<FailureGroup[]> {
    const selector = failureSelector(filter);
    const pages = await allPages((pageToken) => this.admin.listFailures({ queue, selector, pageToken }));
    return mergeGroups(pages.flatMap((page) => page.groups));
  }

  /**
   * Ends the backoff of failed messages, by default all, and moves dead letters back. Returns their number.
   * It is not atomic: after an error, such as `QUEUE_FULL`, some may have been retried.
   */
  async retryFailures(queue: string, filter: FailureFilter = {}): Promise<number> {
    const selector = failureSelector(filter);
    const pages = await allPages((pageToken) => this.admin.redriveMessages({ queue, selector, pageToken }));
    return pages.reduce((sum, page) => sum + Number(page.promoted + page.moved), 0);
  }

  /** Deletes failed messages, not atomically, and returns their number. The filter must not be empty. */
  async deleteFailures(queue: string, filter: FailureFilter): Promise<number> {
    const selector = failureSelector(filter);
    const pages = await allPages((pageToken) => this.admin.deleteMessages({ queue, selector, pageToken }));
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
   * Stops its workers, with their grace period. Then closes subscriptions, waits up to 10 s for the publishes,
   * acks, nacks and transactions that have started, and cancels all calls. Later calls fail with CANCELLED.
   * Throws, after closing, like `Publisher.flush` if a message pending in a publisher failed.
   */
  async close(): Promise<void> {
    const { subscriptions, workers } = this.shared;
    const { connection, writes } = this.stub;
    // First, because their handlers may still publish.
    if (workers.size > 0) await Promise.allSettled([...workers].map((worker) => worker.stop()));
    writes.isClosing = true;
    const closing = [...subscriptions].map((subscription) => subscription.closeWithin(FLUSH_TIMEOUT_MS));
    await Promise.all([writes.finished(FLUSH_TIMEOUT_MS), ...closing]);
    // This fails all writes that are left.
    connection.close();
    await writes.finished(Infinity);
    const failure = writes.takeFailure?.();
    writes.takeFailure = undefined;
    if (failure !== undefined) throw failure;
  }

  /** Calls `close`, for `await using`. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  get #tracing(): Tracing {
    return this.stub.connection.telemetry.tracing;
  }

  #checkOpen(): void {
    if (this.stub.writes.isClosing) throw closed("client");
  }
}
