// The public classes: `Tasks` declares tasks and runs them, a `Task` enqueues, and a `Job` is one such call.
//
// Invariant: declaring a task reads no profile and opens no connection.

import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";

import { Client } from "../client.js";
import { BbqError, invalidArgument } from "../error.js";
import { DeliveryMode } from "../gen/bbq/v1/queue_pb.js";
import type { Cancellation, MessageStatus, WaitOptions } from "../jobs.js";
import { checkMessage, type Message } from "../message.js";
import type { Profile } from "../profile.js";
import { checkShape, isRecord, type Shape } from "../validation.js";
import type { WorkOptions } from "../worker.js";
import { encodeArguments } from "./codec.js";
import { checkDeclaration, checkQueue, type Definition, type TaskOptions } from "./definition.js";
import { Runner } from "./runner.js";

/** Options of `new Tasks`. */
export interface TasksOptions {
  /** The queue of the tasks that name none. Default: `tasks`. */
  queue?: string;
  /** What `Client.connect` takes. Default: `findProfile()`. */
  profile?: Profile | string;
  /** How long `enqueue`, `status` and `cancel` try to reach the server. Default: 10 s. */
  enqueueTimeoutMs?: number;
  /** Options for the tasks that do not set them, such as `{ attempts: 3 }`. */
  defaults?: TaskOptions;
}

const OPTIONS: Shape<TasksOptions> = {
  queue: "a string",
  profile: "checked by the caller",
  enqueueTimeoutMs: "a number",
  defaults: "checked by the caller",
};

/** Options of `Task.using`. The default `id` is random. With an empty one, a job has no status or result. */
export interface EnqueueOptions extends Omit<Message, "body" | "kind"> {
  /** Default: the task's queue. */
  queue?: string;
}

/** Options of `Tasks.work`. Its `middleware` is part of an attempt, so the task's options apply to it. */
export interface TaskWorkOptions extends WorkOptions {
  /** The queues to serve. Default: all that the tasks name. */
  queues?: string[];
}

/** Takes the server's place in a test. */
export interface Recorder {
  publish(task: Definition, queue: string, message: Message): Promise<Job>;
  job(queue: string, id: string): Job;
}

/** The tasks of an application. It connects on first use, and creates their queues if the token may. */
export class Tasks implements AsyncDisposable {
  /** @internal */
  recorder: Recorder | undefined;
  readonly #definitions = new Map<string, Definition>();
  readonly #queues = new Set<string>();
  readonly #options: TasksOptions;
  #client: Client | undefined;
  #closedClient: Client | undefined;

  constructor(options: TasksOptions = {}) {
    checkShape("the options of Tasks", options, OPTIONS);
    if (!((options.enqueueTimeoutMs ?? 1) > 0)) throw invalidArgument("`enqueueTimeoutMs` must be positive");
    this.#options = { ...options };
  }

  /** The client of all tasks. Assign another one to use that, such as a `TestServer`'s. */
  get client(): Client {
    return (this.#client ??= Client.connectLazily(this.#options.profile));
  }

  set client(client: Client) {
    this.#client = client;
  }

  /** @internal The client for calls that a web request may wait for. The default outlasts an election. */
  get promptClient(): Client {
    return this.client.withDeadline(this.#options.enqueueTimeoutMs ?? 10_000);
  }

  /**
   * Declares a task. `name` is the `kind` of its messages: 1 to 128 bytes. Throws INVALID_ARGUMENT if another
   * task has that name, or for a bad option.
   */
  task<Args extends unknown[], Result>(
    name: string,
    run: (...args: Args) => Result,
    options: TaskOptions<NoInfer<Args>> = {},
  ): Task<Args, Awaited<Result>> {
    for (const given of [this.#options.defaults ?? {}, options]) checkDeclaration(name, run, given);
    options = { ...this.#options.defaults, ...options };
    if (this.#definitions.has(name)) throw invalidArgument(`two tasks are named ${name}; rename one of them`);
    const definition = { ...options, name, run, queue: options.queue ?? this.#options.queue ?? "tasks" };
    this.#definitions.set(name, definition);
    this.#queues.add(definition.queue);
    return new Task(this, definition, definition.queue, {});
  }

  /**
   * Runs the tasks until SIGTERM, SIGINT or `close`; see `Client.work`. Throws FAILED_PRECONDITION at the
   * start if a queue cannot honour the options of one of its tasks.
   */
  async work(options: TaskWorkOptions = {}): Promise<void> {
    const { queues = [...this.#queues], middleware, ...rest } = options;
    if (this.#definitions.size === 0) throw invalidArgument("no task is declared; import their modules first");
    if (typeof options !== "object" || !Array.isArray(queues) || queues.length === 0)
      throw invalidArgument('name one or more queues, as in work({ queues: ["mails"] })');
    const { client } = this;
    const handlers = queues.map((queue) => [queue, new Runner(this.#definitions, middleware).handle]);
    // A stop during the checks is an ordinary one.
    const isStopped = () => client === this.#closedClient || rest.signal?.aborted;
    for (;;) {
      try {
        await Promise.all(queues.map((queue) => this.#checkQueue(queue)));
        break;
      } catch (error) {
        if (client === this.#closedClient) return;
        if (!(error instanceof BbqError && error.retryable) || error.transport === "misconfigured") throw error;
        if (isStopped()) return;
        console.error(`bbq: waiting for the server: ${error.message}`);
        await setTimeout(1_000);
      }
    }
    if (!isStopped()) await client.work(Object.fromEntries(handlers), rest);
  }

  /** Stops the workers and closes the client, if there is one; see `Client.close`. */
  async close(): Promise<void> {
    this.#closedClient = this.#client;
    await this.#client?.close();
  }

  /** Calls `close`, for `await using`. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  async #checkQueue(name: string): Promise<void> {
    const get = () => this.client.admin.getQueue({ name });
    const { queue } = await get().catch((error) => this.createMissingQueue(name, error).then(get));
    const settings = queue!.settings!;
    if (settings.delivery === DeliveryMode.AT_MOST_ONCE) {
      const problem = `the queue ${name} is at-most-once, so it has no attempts, results or hooks`;
      throw new BbqError("FAILED_PRECONDITION", `${problem}; use another queue, or a plain handler`);
    }
    for (const task of this.#definitions.values()) if (task.queue === name) checkQueue(task, settings);
  }

  /** @internal Tries to create the queue if `error` says that it is missing, and else throws `error`. */
  async createMissingQueue(queue: string, error: BbqError): Promise<void> {
    // A name that no task declares may be a typo, and no worker would serve that queue.
    if (error.code !== "NOT_FOUND" || !this.#queues.has(queue)) throw error;
    await this.promptClient.ensureQueue(queue).catch((refusal: BbqError) => {
      if (refusal.code !== "PERMISSION_DENIED") throw refusal;
    });
  }
}

/** A function that can be enqueued. Create it with `Tasks.task`. */
export class Task<Args extends unknown[], Result> {
  /** @internal */
  constructor(
    private readonly tasks: Tasks,
    private readonly definition: Definition,
    /** The queue that `enqueue` publishes to. */
    readonly queue: string,
    private readonly options: Omit<EnqueueOptions, "queue">,
  ) {}

  /** The `kind` of its messages. */
  get name(): string {
    return this.definition.name;
  }

  /** Returns this task with options for its jobs: `welcome.using({ delayMs: 60_000 }).enqueue(7)`. */
  using(options: EnqueueOptions): Task<Args, Result> {
    if (!isRecord(options as unknown) || "body" in options || "kind" in options)
      throw invalidArgument("`using` takes an object with a message's options, except `body` and `kind`");
    const { queue = this.queue, ...rest } = options;
    checkMessage({ body: "", ...rest });
    return new Task(this.tasks, this.definition, queue, { ...this.options, ...rest });
  }

  /** Returns the call as a message, for `publishAll` or a schedule. It has an id only from `using`. */
  message(...args: Args): Message {
    const attributes = { "content-type": "application/json", ...this.options.attributes };
    return { body: encodeArguments(this.name, args), kind: this.name, ...this.options, attributes };
  }

  /**
   * Resolves once the server has stored the call. Throws INVALID_ARGUMENT for an argument that JSON would
   * change, such as a Date, and otherwise like `Client.publish`, within the `enqueueTimeoutMs`.
   */
  async enqueue(...args: Args): Promise<Job<Result>> {
    const { tasks, queue } = this;
    const message = this.message(...args);
    // With `replace`, a missing id is a mistake, which the server reports. A duplicate is not stored, so a
    // random id would name no job.
    message.id ??= message.replace ? "" : message.deduplicationId || randomUUID();
    if (tasks.recorder) return (await tasks.recorder.publish(this.definition, queue, message)) as Job<Result>;
    const publish = () => tasks.promptClient.publish(queue, message);
    const stored = await publish().catch((error) => tasks.createMissingQueue(queue, error).then(publish));
    return new Job(tasks, { queue, id: message.id, duplicate: stored.duplicate });
  }

  /** Returns the job with this id in the task's queue, without asking the server. */
  job(id: string): Job<Result> {
    const { tasks, queue } = this;
    return (tasks.recorder?.job(queue, id) ?? new Job(tasks, { queue, id })) as Job<Result>;
  }
}

/** One enqueued call. Its methods throw a `MessageNotFoundError` after the queue's `outcomeRetentionMs`. */
export class Job<Result = unknown> {
  /** With it, `Task.job` finds the job again in any process. */
  readonly id: string;
  readonly queue: string;
  /** Whether nothing was stored: an unfinished job has this `id`, or the `deduplicationId` was known. */
  readonly duplicate: boolean;
  readonly #tasks: Tasks;

  /** @internal */
  constructor(tasks: Tasks, fields: { queue: string; id: string; duplicate?: boolean }) {
    this.#tasks = tasks;
    this.id = fields.id;
    this.queue = fields.queue;
    this.duplicate = fields.duplicate ?? false;
  }

  /** Returns its state, attempts, progress and last error. */
  async status(): Promise<MessageStatus> {
    return this.#tasks.promptClient.getMessage(this.queue, this.id);
  }

  /** Removes it if it waits, and asks it to stop if it runs. */
  async cancel(): Promise<Cancellation> {
    return this.#tasks.promptClient.cancelMessage(this.queue, this.id);
  }

  /**
   * Waits through all attempts, and returns the task's value as JSON has carried it: a Date in it is now a
   * string. Throws `JobFailed`, `ResultLost`, or a `TimeoutError`, which does not cancel the job.
   */
  async result(options?: WaitOptions): Promise<Result> {
    return resultOf(await this.#tasks.client.waitForMessage(this.queue, this.id, options)) as Result;
  }
}

/** A job has finished without succeeding. `status.state` says how, and `status.lastError` why. */
export class JobFailed extends Error {
  override readonly name = "JobFailed";

  constructor(readonly status: MessageStatus) {
    super(`job ${status.id} [${status.kind}] is ${status.state}${status.lastError && ": "}${status.lastError}`);
  }
}

/** A job has succeeded, but its result was not JSON, exceeded 16 KiB, or found no room on the server. */
export class ResultLost extends Error {
  override readonly name = "ResultLost";
}

export function resultOf(status: MessageStatus): unknown {
  if (status.state !== "succeeded") throw new JobFailed(status);
  const lost = (why: string) => new ResultLost(`job ${status.id} has succeeded, but its result ${why}`);
  if (status.resultDropped) throw lost("exceeded 16 KiB, or the server had no room");
  try {
    return status.resultJson();
  } catch {
    throw lost(`is not JSON: ${JSON.stringify(status.resultText().slice(0, 200))}`);
  }
}
