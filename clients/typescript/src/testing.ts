/**
 * Helpers for tests of code that uses BBQ: deliveries and tasks that need no server, and a throw-away server.
 *
 * Nothing here reads `BBQ_URL`, `BBQ_PROFILE` or the other variables of a profile, so a test
 * cannot reach a real server by accident.
 */

import { create } from "@bufbuild/protobuf";
import { timestampFromDate } from "@bufbuild/protobuf/wkt";
import { type ChildProcessByStdio, spawn } from "node:child_process";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";
import type { Readable, Writable } from "node:stream";

import { Client } from "./client.js";
import { Delivery, RESULT_BYTES_MAX, type Settler } from "./delivery.js";
import { BbqError, MessageNotFoundError, rootMessage } from "./error.js";
import { Snooze } from "./failure.js";
import { DeliverySchema, JobState, MessageStatusSchema } from "./gen/bbq/v1/message_pb.js";
import { type Handler, type Middleware, withMiddleware } from "./handlers.js";
import { type Cancellation, MessageStatus } from "./jobs.js";
import { checkMessage, type Message, type Publishable, type Target, wireMessage } from "./message.js";
import { loadProfile } from "./profile.js";
import type { Nack, Transaction } from "./stub.js";
import { decodeArguments } from "./tasks/codec.js";
import type { Definition } from "./tasks/definition.js";
import { Job, resultOf, type Tasks } from "./tasks/registry.js";
import { Runner } from "./tasks/runner.js";
import { Telemetry } from "./telemetry.js";
import { waitUpTo } from "./time.js";
import type { Span } from "./tracing.js";
import { checkShape, type Shape } from "./validation.js";
import { runJob } from "./worker.js";

/** How long a server may take to start, and to stop before it is killed. */
const SERVER_TIMEOUT_MS = 60_000;
const SILENT = { info() {}, warn() {}, error() {} };

/**
 * How a delivery was settled. A nack without `delayMs` is retried after the queue's backoff. Only a message
 * with an `id` can have a `result`.
 */
export type Outcome =
  | { kind: "unsettled" }
  | { kind: "acked"; published: { to: Target; message: Message }[]; result?: Uint8Array }
  | { kind: "nacked"; reason: string; delayMs?: number }
  | { kind: "snoozed"; delayMs?: number }
  | { kind: "dead-lettered"; reason: string };

/** The fields that the server would add to a message. */
export interface TestDeliveryOptions {
  /** Default: `test`. */
  queue?: string;
  /** Default: 1. */
  attempt?: number;
  /** Default: false. A nack is recorded as a nack even then. */
  lastAttempt?: boolean;
  /** Default: 1. */
  sequence?: bigint;
  /** Default: now. */
  publishedAt?: Date;
}

const OPTIONS: Shape<TestDeliveryOptions> = {
  queue: "a string",
  attempt: "a number",
  lastAttempt: "a boolean",
  sequence: "checked by the caller",
  publishedAt: "checked by the caller",
};

/** A real `Delivery` that records its settlement instead of sending it. */
export class TestDelivery extends Delivery {
  readonly #recorder: Recorder;

  /** `message` is whatever `publish` takes: a body, `{ body, attributes, .. }` or `json(value)`. */
  constructor(message: Publishable, options: TestDeliveryOptions = {}) {
    checkShape("the delivery options", options, OPTIONS);
    const { queue = "test", attempt = 1, lastAttempt = false, sequence = 1n } = options;
    const publishedAt = timestampFromDate(options.publishedAt ?? new Date());
    const recorder = new Recorder(queue);
    const fields = { receipt: "test", attempt, lastAttempt, sequence, publishedAt };
    const wire = wireMessage(message);
    // A received body is no Buffer.
    wire.body = new Uint8Array(wire.body);
    super(create(DeliverySchema, { ...fields, message: wire }), recorder);
    this.#recorder = recorder;
  }

  get outcome(): Outcome {
    return this.#recorder.outcome;
  }

  /** Each progress that was reported. Empty for a message without an `id`. */
  get progress(): Uint8Array[] {
    return this.#recorder.progress;
  }

  /** Sets `cancelRequested` and aborts `signal`, as `Client.cancelMessage` does. */
  cancelMessage(): void {
    this.requestCancel();
  }

  /** Aborts `signal`, as a lost lease does. */
  loseLease(): void {
    this.cancel(new BbqError("ABORTED", "the lease was lost: the test has ended it"));
  }
}

class Recorder implements Settler {
  outcome: Outcome = { kind: "unsettled" };
  readonly progress: Uint8Array[] = [];
  readonly telemetry = new Telemetry();

  readonly stub = {
    timeoutMs: Infinity,
    extendOne: async () => ({ failure: undefined, isCancelled: false }),
    startOne: async () => ({ failure: undefined, isCancelled: false }),
    transact: async ({ acks = [], publishes = [] }: Transaction) => {
      const published = publishes.flatMap(({ to, messages }) =>
        messages.map((message) => ({ to, message: checkMessage(message) })),
      );
      const [result] = Object.values(acks[0]?.results ?? {});
      this.outcome = { kind: "acked", published, ...(result && { result }) };
      return publishes.map(({ messages }) =>
        messages.map(() => ({ sequence: 0n, duplicate: false, routed: [] })),
      );
    },
  };

  constructor(readonly queue: string) {}

  async settle(_receipt: string, nack: Nack | undefined, _span: Span, result?: Uint8Array): Promise<void> {
    const reason = nack?.reason ?? "";
    const delay = nack?.delayMs === undefined ? {} : { delayMs: nack.delayMs };
    if (nack === undefined) this.outcome = { kind: "acked", published: [], ...(result && { result }) };
    else if (nack.deadLetter) this.outcome = { kind: "dead-lettered", reason };
    else if (nack.snooze) this.outcome = { kind: "snoozed", ...delay };
    else this.outcome = { kind: "nacked", reason, ...delay };
  }

  reportProgress(_receipt: string, progress: Uint8Array): void {
    this.progress.push(progress);
  }

  release(): void {}
}

/**
 * Runs a handler on a delivery exactly as `Client.work` does, and returns how the delivery was settled. The
 * handler's errors are not thrown: they go into the outcome, and to `onError`, which by default does nothing.
 */
export async function runHandler(
  handler: Handler,
  job: TestDelivery,
  options: { middleware?: Middleware[]; onError?: (error: unknown, job: Delivery) => void } = {},
): Promise<Outcome> {
  checkShape("the options of runHandler", options, { middleware: "an array", onError: "a function" });
  const reporting = { logger: SILENT, logSuccess: false, onError: options.onError };
  await runJob(withMiddleware(handler, options.middleware), job, reporting);
  return job.outcome;
}

/** A job that `recordJobs` or `runInline` has kept from the server. */
export class RecordedJob extends Job {
  /** The name of its task. */
  readonly name: string;
  /** The arguments, as the task would get them. */
  readonly args: unknown[];
  readonly #runner: Runner;
  readonly #status;

  /** @internal */
  constructor(
    tasks: Tasks,
    task: Definition,
    queue: string,
    /** The message that would have been published, with options such as `delayMs`. */
    readonly message: Message,
  ) {
    super(tasks, { queue, id: message.id ?? "" });
    this.name = task.name;
    this.args = decodeArguments(wireMessage(message).body);
    const inline = { ...task, attempts: task.attempts ?? 1, timeoutMs: Infinity };
    this.#runner = new Runner(new Map([[task.name, inline]]));
    this.#status = create(MessageStatusSchema, { id: this.id, kind: task.name, state: JobState.READY });
  }

  /**
   * Runs the task's `attempts`, or else one, without delays or a timeout. If the last one fails, it calls
   * the hook and throws the task's error. It also throws a `Snooze`.
   */
  async run(): Promise<void> {
    const status = this.#status;
    while (status.state === JobState.READY) {
      // The job is long overdue, so surplus arguments fail instead of waiting for a newer worker.
      const fields = { queue: this.queue, attempt: status.attempts + 1, publishedAt: new Date(0) };
      const job = new TestDelivery(this.message, fields);
      let error: unknown;
      const outcome = await runHandler(this.#runner.handle, job, { onError: (thrown) => (error = thrown) });
      if (outcome.kind === "snoozed") throw new Snooze(outcome.delayMs ?? 0);
      status.attempts += 1;
      status.progress = job.progress.at(-1) ?? status.progress;
      if ("reason" in outcome) status.lastError = outcome.reason;
      if (outcome.kind === "acked") {
        status.state = JobState.SUCCEEDED;
        status.result = outcome.result ?? status.result;
        status.resultDropped = status.result.length > RESULT_BYTES_MAX;
      } else if (outcome.kind === "dead-lettered") {
        status.state = JobState.DEAD;
        throw error;
      }
    }
  }

  override async status(): Promise<MessageStatus> {
    return new MessageStatus(this.#status);
  }

  override async cancel(): Promise<Cancellation> {
    if (this.#status.state === JobState.READY) this.#status.state = JobState.CANCELLED;
    const status = await this.status();
    return { result: status.state === "cancelled" ? "cancelled" : "too-late", status };
  }

  /** Throws FAILED_PRECONDITION instead of waiting for a job that has not run. */
  override async result(): Promise<unknown> {
    const status = await this.status();
    if (status.finished) return resultOf(status);
    throw new BbqError("FAILED_PRECONDITION", "the job is only recorded; call its `run`, or use `runInline`");
  }
}

/** What `recordJobs` and `runInline` return. Declare it with `using`, or call `restore`. */
export interface Recording extends Disposable {
  /** The enqueued jobs in order, including duplicates. */
  readonly jobs: RecordedJob[];
  /** Ends the recording. */
  restore(): void;
}

/** Makes every `enqueue` of `tasks` only append to the recording's `jobs`. */
export function recordJobs(tasks: Tasks): Recording {
  return record(tasks, async () => {});
}

/** Like `recordJobs`, but `enqueue` also runs the job, and throws if it fails. See `RecordedJob.run`. */
export function runInline(tasks: Tasks): Recording {
  return record(tasks, (job) => job.run());
}

function record(tasks: Tasks, onEnqueue: (job: RecordedJob) => Promise<void>): Recording {
  const jobs: RecordedJob[] = [];
  const previous = tasks.recorder;
  tasks.recorder = {
    async publish(task, queue, message) {
      const job = new RecordedJob(tasks, task, queue, message);
      jobs.push(job);
      await onEnqueue(job);
      return job;
    },
    job(queue, id) {
      const newest = jobs.filter((job) => job.queue === queue && job.id === id).at(-1);
      if (newest !== undefined) return newest;
      throw new MessageNotFoundError(`no job \`${id}\` was enqueued to ${queue} in this test`);
    },
  };
  const restore = () => void (tasks.recorder = previous);
  return { jobs, restore, [Symbol.dispose]: restore };
}

type ServerProcess = ChildProcessByStdio<Writable, Readable, null>;

/** A server of its own for a test, on a free port. It stops, at the latest, when this process ends. */
export class TestServer implements AsyncDisposable {
  #stopped: Promise<void> | undefined;

  private constructor(
    /** `https://127.0.0.1:PORT` */
    readonly url: string,
    /** The path of an administrator's profile, for `Client.connect` or a child's `BBQ_PROFILE`. */
    readonly profile: string,
    /** A connected client, which `stop` closes. */
    readonly client: Client,
    private readonly stopProcess: () => Promise<void>,
  ) {}

  /** Starts `$BBQ_BINARY`, else the `bbq` on the PATH. Throws UNAVAILABLE if that fails. */
  static async start(): Promise<TestServer> {
    const binary = process.env["BBQ_BINARY"]?.trim() || "bbq";
    const child = spawn(binary, ["serve", "--ephemeral"], { stdio: ["pipe", "pipe", "inherit"] });
    child.stdin.on("error", () => {});
    const ended = new Promise<string>((resolve) => {
      child.on("error", (error) => resolve(`${error.message}; put bbq on the PATH, or set BBQ_BINARY`));
      child.on("exit", (code, signal) => resolve(`it ended with ${signal ?? `exit code ${code}`}`));
    });
    const stop = () => stopProcess(child, ended);
    try {
      const { url, profile } = JSON.parse(await firstLine(child, ended)) as { url: string; profile: string };
      const client = await Client.connect(loadProfile(profile));
      // A server that is never stopped must not keep the tests from ending.
      for (const handle of [child, child.stdin as Socket, child.stdout as Socket]) handle.unref();
      return new TestServer(url, profile, client, stop);
    } catch (cause) {
      await stop();
      const message = `cannot start \`${binary} serve --ephemeral\`: ${rootMessage(cause)}`;
      throw new BbqError("UNAVAILABLE", message, { unprocessed: true, cause });
    }
  }

  /** Closes `client`, and waits until the server has deleted its data and ended. */
  stop(): Promise<void> {
    return (this.#stopped ??= this.client.close().finally(this.stopProcess));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }
}

async function firstLine(child: ServerProcess, ended: Promise<string>): Promise<string> {
  const line = new Promise<string>((resolve, reject) => {
    createInterface({ input: child.stdout }).once("line", resolve);
    void ended.then((why) => reject(new Error(why)));
  });
  if (await waitUpTo(line, SERVER_TIMEOUT_MS)) return line;
  throw new Error(`it was not ready within ${SERVER_TIMEOUT_MS / 1_000} s`);
}

async function stopProcess(child: ServerProcess, ended: Promise<string>): Promise<void> {
  if (child.pid === undefined) return;
  child.ref();
  // Both, because another child process may have inherited the pipe.
  child.stdin.destroy();
  child.kill("SIGTERM");
  if (!(await waitUpTo(ended, SERVER_TIMEOUT_MS))) child.kill("SIGKILL");
  await ended;
}
