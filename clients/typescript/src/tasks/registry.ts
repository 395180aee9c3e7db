// The public classes: `Tasks` declares tasks and runs them, a `Task` enqueues, and a `Job` is one such call.
//
// Invariant: declaring a task reads no profile and opens no connection.

import { setTimeout } from "node:timers/promises";

import { Client } from "../client.js";
import { BbqError, invalidArgument, MessageNotFoundError } from "../error.js";
import { DeliveryMode, type QueueSettings } from "../gen/bbq/v1/queue_pb.js";
import type { Cancellation, MessageStatus, WaitOptions } from "../jobs.js";
import { keepTouching } from "../liveness.js";
import { checkMessage, generateId, type Message } from "../message.js";
import type { Profile } from "../profile.js";
import { CLIENT_OPTIONS, type ClientOptions, safeLogger } from "../telemetry.js";
import { durationMs } from "../time.js";
import { checkShape, isRecord, type Shape } from "../validation.js";
import { WORK_OPTIONS, type WorkOptions } from "../worker.js";
import { type AfterJson, encodeCall, type TakesJson } from "./codec.js";
import { deleteUndeclared, ensureSchedules, reportOtherQueues, reportUndeclared } from "./cron.js";
import { checkDeclaration, type Definition, type TaskOptions } from "./definition.js";
import { Runner } from "./runner.js";
import { parameterCount } from "./signature.js";

/** Options of `new Tasks`. The `ClientOptions` apply to the client that it creates. */
export interface TasksOptions extends ClientOptions {
  /**
   * The queue of the tasks that name none. No other application on the server may use it. There is no default,
   * because applications would share that, and run each other's jobs.
   */
  queue?: string;
  /** What `Client.connect` takes. Default: `findProfile()`. */
  profile?: Profile | string;
  /** How long `enqueue`, `status` and `cancel` try to reach the server. Default: 10 s. */
  enqueueTimeoutMs?: number;
  /** Options for the tasks that do not set them, such as `{ attempts: 3 }`. */
  defaults?: Omit<TaskOptions, "cron">;
}

const OPTIONS: Shape<TasksOptions> = {
  ...CLIENT_OPTIONS,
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

const TASK_WORK_OPTIONS: Shape<TaskWorkOptions> = {
  ...WORK_OPTIONS,
  queues: "checked by the caller",
};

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
  /** The names that were declared twice. Only a worker refuses them, because a hot reload does that too. */
  readonly #duplicates = new Set<string>();
  readonly #queues = new Set<string>();
  readonly #options: TasksOptions;
  #client: Client | undefined;
  #closedClient: Client | undefined;

  constructor(options: TasksOptions = {}) {
    checkShape("the options of Tasks", options, OPTIONS);
    if (!((options.enqueueTimeoutMs ?? 1) > 0)) throw invalidArgument("`enqueueTimeoutMs` must be positive");
    if ((options.defaults as TaskOptions | undefined)?.cron !== undefined)
      throw invalidArgument("`cron` cannot be in `defaults`; set it on each periodic task");
    this.#options = { ...options };
  }

  /**
   * The client of all tasks. Its calls create a missing queue that a task declares. Assign another one to use
   * that, such as a `TestServer`'s.
   */
  get client(): Client {
    if (this.#client !== undefined) return this.#client;
    const { profile, queue, enqueueTimeoutMs, defaults, ...clientOptions } = this.#options;
    return (this.client = Client.connectLazily(profile, clientOptions));
  }

  set client(client: Client) {
    this.#client = client;
    // A name that no task declares may be a typo, and no worker would serve that queue.
    for (const queue of this.#queues) client.declareQueue(queue);
  }

  /** @internal The client for calls that a web request may wait for. The default outlasts an election. */
  get promptClient(): Client {
    return this.client.withDeadline(this.#options.enqueueTimeoutMs ?? 10_000);
  }

  /**
   * Declares a task. `name` is the `kind` of its messages: 1 to 128 bytes. Throws INVALID_ARGUMENT for a bad
   * option. If another task has that name, `work` refuses to start.
   *
   * `run` does not compile if JSON would change one of its parameters, such as a Date at any depth.
   */
  task<Args extends unknown[], Result>(
    name: string,
    run: ((...args: Args) => Result) & NoInfer<TakesJson<Args>>,
    options: TaskOptions<NoInfer<Args>> = {},
  ): Task<Args, AfterJson<Awaited<Result>>> {
    for (const given of [this.#options.defaults ?? {}, options]) checkDeclaration(name, run, given);
    options = { ...this.#options.defaults, ...options };
    const queue = options.queue ?? this.#options.queue;
    if (!queue) {
      const remedy = 'name one that no other application uses, as in new Tasks({ queue: "shop" })';
      throw invalidArgument(`task ${name} has no queue; ${remedy}`);
    }
    const definition = { ...options, name, run, queue, parameters: parameterCount(run) };
    if (this.#definitions.has(name)) this.#duplicates.add(name);
    this.#definitions.set(name, definition);
    this.#queues.add(queue);
    this.#client?.declareQueue(queue);
    return new Task(this, definition, queue, {});
  }

  /**
   * Runs the tasks until SIGTERM, SIGINT or `close`; see `Client.work`. At the start, it throws
   * FAILED_PRECONDITION if a queue delivers at most once, INVALID_ARGUMENT for two
   * tasks with one name or a bad `cron`, and PERMISSION_DENIED if it may not ensure a schedule.
   */
  async work(options: TaskWorkOptions = {}): Promise<void> {
    const { queues = [...this.#queues], middleware, ...rest } = options;
    this.#checkDeclarations();
    if (typeof options !== "object" || !Array.isArray(queues) || queues.length === 0)
      throw invalidArgument('name one or more queues, as in work({ queues: ["mails"] })');
    checkShape("the worker options", options, TASK_WORK_OPTIONS);
    rest.logSuccess ??= true;
    const { client } = this;
    const logger = rest.logger === undefined ? client.logger : safeLogger(rest.logger);
    const handlers = new Map<string, Runner["handle"]>();
    // A stop during the checks is an ordinary one.
    const isStopped = () => client === this.#closedClient || rest.signal?.aborted;
    // The checks wait for the server. After them, the worker touches the file.
    const stopTouching = keepTouching(rest.livenessFile, logger);
    let isWaiting = false;
    try {
      for (;;) {
        try {
          for (const queue of queues) {
            const settings = await this.#checkQueue(queue);
            const runner = new Runner(this.#definitions, middleware, logger, durationMs(settings.delay));
            runner.fitTo(queue, settings);
            handlers.set(queue, runner.handle);
          }
          for (const queue of queues) await ensureSchedules(client, queue, this.#definitions);
          break;
        } catch (error) {
          if (client === this.#closedClient) return;
          if (!(error instanceof BbqError && error.retryable) || error.transport === "misconfigured")
            throw error;
          if (error.reason === "TOO_MANY_SCHEDULES") throw error;
          if (isStopped()) return;
          if (!isWaiting) logger.warn(`waiting for the server: ${error.message}`);
          isWaiting = true;
          await setTimeout(1_000);
        }
      }
    } finally {
      stopTouching();
    }
    if (isWaiting) logger.warn("the server is back");
    // Beside the worker, because no job may wait for a mere warning.
    for (const queue of queues) void reportUndeclared(client, queue, this.#definitions, logger);
    if (!isStopped()) await client.work(Object.fromEntries(handlers), rest);
  }

  /**
   * Makes the schedules of `queues`, by default of all the tasks' queues, match the tasks with `cron`. It creates
   * and updates schedules as `work` does, and deletes those that no task declares any more. A paused schedule
   * stays paused. It needs the grant `manage`, and runs no job, so it suits a deploy script. Throws like `work`,
   * and also if the server cannot be reached.
   */
  async syncSchedules(...queues: string[]): Promise<void> {
    this.#checkDeclarations();
    const names = queues.length > 0 ? queues : [...this.#queues];
    for (const queue of names) await this.#checkQueue(queue);
    for (const queue of names) await ensureSchedules(this.client, queue, this.#definitions);
    for (const queue of names) await deleteUndeclared(this.client, queue, this.#definitions);
    if (queues.length === 0) await reportOtherQueues(this.client, names);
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

  #checkDeclarations(): void {
    if (this.#definitions.size === 0)
      throw invalidArgument("no task is declared; import their modules first");
    const [duplicate] = this.#duplicates;
    if (duplicate !== undefined)
      throw invalidArgument(`two tasks are named ${duplicate}; rename one of them`);
  }

  async #checkQueue(name: string): Promise<QueueSettings> {
    const { queue } = await this.client.admin.getQueue({ name });
    const settings = queue!.settings!;
    if (settings.delivery === DeliveryMode.AT_MOST_ONCE) {
      const problem = `the queue ${name} is at-most-once, so it has no attempts, results or hooks`;
      throw new BbqError("FAILED_PRECONDITION", `${problem}; use another queue, or a plain handler`);
    }
    return settings;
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

  /** Returns the call as a message, for `publishAll` or a schedule. It gets an id as in `enqueue`. */
  message(...args: Args): Message & { id: string } {
    const message = { ...encodeCall(this.name, args, this.options), id: this.options.id ?? "" };
    // With `replace`, a missing id is a mistake, which the server reports.
    if (this.options.id !== undefined || message.replace) return message;
    // A duplicate is not stored, so a random id would name no job.
    if (message.deduplicationId) message.id = message.deduplicationId;
    else generateId(message);
    return message;
  }

  /**
   * Resolves once the server has stored the call. Throws INVALID_ARGUMENT for an argument that JSON would
   * change, such as a Date, and otherwise like `Client.publish`, within the `enqueueTimeoutMs`.
   */
  async enqueue(...args: Args): Promise<Job<Result>> {
    const { tasks, queue } = this;
    const message = this.message(...args);
    if (tasks.recorder) return (await tasks.recorder.publish(this.definition, queue, message)) as Job<Result>;
    const { duplicate } = await tasks.promptClient.publish(queue, message);
    return new Job(tasks, { queue, id: message.id, duplicate });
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
    return this.#tasks.promptClient.getMessage(this.queue, this.id).catch(rethrow);
  }

  /** Removes it if it waits, and asks it to stop if it runs. */
  async cancel(): Promise<Cancellation> {
    return this.#tasks.promptClient.cancelMessage(this.queue, this.id).catch(rethrow);
  }

  /**
   * Waits through all attempts, and returns the task's value as JSON has carried it: a Date in it is now a
   * string. Throws `JobFailed`, `ResultLost`, or a `TimeoutError`, which does not cancel the job. In a task,
   * see `WaitOptions`.
   */
  async result(options?: WaitOptions): Promise<Result> {
    const status = await this.#tasks.client.waitForMessage(this.queue, this.id, options).catch(rethrow);
    return resultOf(status) as Result;
  }
}

/** A queue that is missing, as when the token may not create it, has no jobs. */
function rethrow(error: BbqError): never {
  throw error.reason === "QUEUE_NOT_FOUND" ? new MessageNotFoundError(error.message) : error;
}

/** A job has finished without succeeding. `status.state` says how, and `status.lastError` why. */
export class JobFailed extends Error {
  override readonly name = "JobFailed";

  constructor(readonly status: MessageStatus) {
    super(
      `job ${status.id} [${status.kind}] is ${status.state}${status.lastError && ": "}${status.lastError}`,
    );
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
  } catch (error) {
    if (error instanceof RangeError) throw lost(`cannot be read: ${error.message}`);
    throw lost(`is not JSON: ${JSON.stringify(Buffer.from(status.result).toString().slice(0, 200))}`);
  }
}
