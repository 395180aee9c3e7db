// Asking about a message by its id: its status, waiting for its outcome, and cancelling it.
//
// Invariant: an outage ends a wait only after a call that does not wait has failed too. A long poll that is
// repeated starts its wait again, so it can miss its deadline although the server is back.

import { type Timestamp, timestampDate } from "@bufbuild/protobuf/wkt";

import type { AdminClient } from "./admin.js";
import { BbqError, invalidArgument, MessageNotFoundError, TimeoutError } from "./error.js";
import {
  DropReason as WireDropReason,
  JobState as WireState,
  type MessageStatus as WireStatus,
} from "./gen/bbq/v1/message_pb.js";
import { CancelResult, QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import { decodeJson, decodeText } from "./json.js";
import { type Message, plainMessage } from "./message.js";
import type { QueueStub } from "./stub.js";
import { duration, durationMs, now } from "./time.js";
import { checkShape, type Shape } from "./validation.js";
import { currentCaller, ownQueueError } from "./waiting.js";

const { method } = QueueService;

/** The wait of one long poll. Many proxies end a call that is silent for 60 s. */
const POLL_MS = 30_000;
/** How long the answer to the last poll may take after the timeout. */
const LAST_ANSWER_MS = 1_000;
/** The server's largest page of ListOutcomes. */
const PAGE_SIZE_MAX = 1_000;

/**
 * Where a message is in its life cycle. `succeeded` and all after it are final. `unknown` is a state that a
 * newer server has added.
 */
export type JobState =
  | "scheduled"
  | "ready"
  | "running"
  | "retrying"
  | "succeeded"
  | "dead"
  | "cancelled"
  | "expired"
  | "dropped"
  | "replaced"
  | "unknown";

/** Why a message is `dropped`. `unknown` is a reason that a newer server has added. */
export type DropReason = "purged" | "deleted" | "moved" | "overflow" | "unknown";

/** A failed attempt before a message's last failure. Of equal errors in a row, only the first is kept. */
export interface EarlierError {
  /** The first line of the error, cut to 200 bytes. */
  readonly error: string;
  readonly failedAt: Date | undefined;
}

/** An operator's pause of one kind or one fairness key. */
export interface Pause {
  /** The paused kind; empty if a key is paused. */
  readonly kind: string;
  /** The paused key; empty if a kind is paused. */
  readonly fairnessKey: string;
  readonly pausedAt: Date | undefined;
  /** Undefined if the pause lasts until a resume. */
  readonly pausedUntil: Date | undefined;
}

/** The state of a message with an id or, once it has finished, its outcome. Times are the server's. */
export class MessageStatus {
  readonly id: string;
  /** The type of the job, as the publisher named it; empty if none. */
  readonly kind: string;
  readonly state: JobState;
  /** Whether the state is final. Only a redrive, or a new message with the id, changes it then. */
  readonly finished: boolean;
  /** The message's sequence number in its queue. A redrive or a replacement changes it. */
  readonly sequence: bigint;
  readonly publishedAt: Date | undefined;
  /** When a `scheduled` or `retrying` message becomes ready. */
  readonly readyAt: Date | undefined;
  /** When the running attempt began, or the one that ended the message. */
  readonly startedAt: Date | undefined;
  readonly finishedAt: Date | undefined;
  /** The number of attempts so far, including a running one. */
  readonly attempts: number;
  /** Why the latest failed attempt failed, or why the message is dead or waits for another worker. */
  readonly lastError: string;
  /**
   * The errors before `lastError`, oldest first: the first error and the latest three. Empty once the message
   * has finished, unless the message is a dead letter.
   */
  readonly earlierErrors: readonly EarlierError[];
  /** Set while a pause of the message's kind or fairness key keeps the message from being delivered. */
  readonly pause: Pause | undefined;
  /** The running attempt's latest progress; empty if none. A restart or a change of leader clears it. */
  readonly progress: Uint8Array;
  /** The result of a message that has succeeded; empty if none. */
  readonly result: Uint8Array;
  /** Whether there was a result that was not kept: it exceeded 16 KiB, or the server had no room. */
  readonly resultDropped: boolean;
  /** Whether the message is running, and its worker has been asked to stop. */
  readonly cancelRequested: boolean;
  /** Why the message is `dropped`; undefined in every other state. */
  readonly dropReason: DropReason | undefined;

  /** @internal */
  constructor(wire: WireStatus) {
    const date = (time: Timestamp | undefined) => time && timestampDate(time);
    this.id = wire.id;
    this.kind = wire.kind;
    this.state = nameOf(WireState, wire.state) as JobState;
    this.finished = wire.state >= WireState.SUCCEEDED;
    this.sequence = wire.sequence;
    this.publishedAt = date(wire.publishedAt);
    this.readyAt = date(wire.readyAt);
    this.startedAt = date(wire.startedAt);
    this.finishedAt = date(wire.finishedAt);
    this.attempts = wire.attempts;
    this.lastError = wire.lastError;
    this.earlierErrors = wire.earlierErrors.map(({ error, failedAt }) => ({
      error,
      failedAt: date(failedAt),
    }));
    this.pause = wire.pause && {
      kind: wire.pause.kind,
      fairnessKey: wire.pause.fairnessKey,
      pausedAt: date(wire.pause.pausedAt),
      pausedUntil: date(wire.pause.pausedUntil),
    };
    this.progress = wire.progress;
    this.result = wire.result;
    this.resultDropped = wire.resultDropped;
    this.cancelRequested = wire.cancelRequested;
    this.dropReason =
      wire.dropReason === WireDropReason.UNSPECIFIED
        ? undefined
        : (nameOf(WireDropReason, wire.dropReason) as DropReason);
  }

  /** The result as UTF-8. Throws a TypeError for other bytes. */
  resultText(): string {
    return decodeText(this.result);
  }

  /**
   * The result as JSON, read like `Delivery.json`, or undefined if there is none. `T` is not checked. Throws a
   * SyntaxError, a TypeError if it is not UTF-8, or a RangeError for a decimal that no `number` holds.
   */
  resultJson<T = unknown>(): T | undefined {
    return this.result.length === 0 ? undefined : (decodeJson(this.result) as T);
  }

  /** The progress as UTF-8. Throws a TypeError for other bytes. */
  progressText(): string {
    return decodeText(this.progress);
  }

  /**
   * The progress as JSON, read like `Delivery.json`, or undefined if there is none. `T` is not checked. Throws a
   * SyntaxError, a TypeError if it is not UTF-8, or a RangeError for a decimal that no `number` holds.
   */
  progressJson<T = unknown>(): T | undefined {
    return this.progress.length === 0 ? undefined : (decodeJson(this.progress) as T);
  }
}

/** The answer of `Client.inspectMessage`. */
export interface MessageDetails {
  status: MessageStatus;
  /** The message while it exists: in its queue, or as a dead letter. */
  message: (Message & { body: Uint8Array }) | undefined;
  /** The queue that holds its dead letter. Empty if there is none, or the caller may not see it. */
  deadLetterQueue: string;
  /** The dead letter's sequence number in `deadLetterQueue`; 0 if that is empty. */
  deadLetterSequence: bigint;
}

/** What `Client.cancelMessage` has done. */
export interface Cancellation {
  /**
   * - `cancelled`: the message will not be delivered.
   * - `requested`: it is running, and its worker is asked to stop. It may still succeed, but is not retried.
   * - `too-late`: it had already finished in another way.
   * - `unknown`: a result that a newer server has added; see `status`.
   */
  result: "cancelled" | "requested" | "too-late" | "unknown";
  /** The status after the call. */
  status: MessageStatus;
}

/**
 * Options of `Client.waitForMessage` and `Client.watchMessage`. Neither cancels the message.
 *
 * In a handler or task, the job's own signal also ends the wait. A wait for an unfinished message of the job's own
 * queue throws `Permanent`.
 */
export interface WaitOptions {
  /** Throws a `TimeoutError` if the message has not finished after this time. Default: no limit. */
  timeoutMs?: number;
  /** Ends the wait with a CANCELLED error when it aborts. */
  signal?: AbortSignal;
}

const WAIT_OPTIONS: Shape<WaitOptions> = { timeoutMs: "a number", signal: "an AbortSignal" };

/** A message's queue and id. */
interface MessageName {
  queue: string;
  id: string;
}

export async function getMessage(stub: QueueStub, name: MessageName): Promise<MessageStatus> {
  checkName(name);
  const { status } = await stub.connection.unary(method.getMessage, name, stub.deadline()).catch(rethrow);
  return new MessageStatus(status!);
}

export async function inspectMessage(stub: QueueStub, name: MessageName): Promise<MessageDetails> {
  checkName(name);
  const request = { ...name, includeMessage: true };
  const response = await stub.connection.unary(method.getMessage, request, stub.deadline()).catch(rethrow);
  return {
    status: new MessageStatus(response.status!),
    message: response.message && plainMessage(response.message),
    deadLetterQueue: response.deadLetterQueue,
    deadLetterSequence: response.deadLetterSequence,
  };
}

export async function cancelMessage(stub: QueueStub, name: MessageName): Promise<Cancellation> {
  checkName(name);
  const response = await stub.connection.unary(method.cancelMessage, name, stub.deadline()).catch(rethrow);
  const result = nameOf(CancelResult, response.result);
  return { result: result as Cancellation["result"], status: new MessageStatus(response.status!) };
}

export async function waitForMessage(
  stub: QueueStub,
  name: MessageName,
  options: WaitOptions,
): Promise<MessageStatus> {
  let last: MessageStatus | undefined;
  for await (const status of follow(stub, name, "outcome", options)) last = status;
  return last!;
}

/** Yields each new status that a poll returns, up to the final one. `wakeAt` says what ends a poll early. */
export async function* follow(
  stub: QueueStub,
  name: MessageName,
  wakeAt: "change" | "outcome",
  options: WaitOptions,
): AsyncGenerator<MessageStatus, void> {
  checkName(name);
  checkShape("the wait options", options, WAIT_OPTIONS);
  const { timeoutMs = Infinity } = options;
  const caller = currentCaller();
  const isOwnQueue = () =>
    caller?.isRunning && caller.url === stub.connection.url && caller.queue === name.queue;
  const signals = [options.signal, caller?.signal()].filter((each) => each !== undefined);
  const signal = signals.length > 1 ? AbortSignal.any(signals) : signals[0];
  if (Number.isNaN(timeoutMs)) throw invalidArgument("`timeoutMs` is NaN; pass a number of milliseconds");
  const end = now() + timeoutMs;
  const timeout = (cause?: BbqError) => {
    const message = `message \`${name.id}\` of ${name.queue} is unfinished after ${timeoutMs} ms`;
    return new TimeoutError(cause ? `${message}; previous error: ${cause.message}` : message, cause);
  };
  let version = 0n;
  let shouldWait = wakeAt === "outcome" && !isOwnQueue();
  while (true) {
    const waitMs = shouldWait ? Math.max(Math.min(end - now(), POLL_MS), 0) : 0;
    const request = { ...name, wait: duration(waitMs), version: wakeAt === "change" ? version : 0n };
    const deadline = Math.min(stub.deadline() + waitMs, Math.max(end, now()) + LAST_ANSWER_MS);
    let response;
    try {
      response = await stub.connection.unary(method.getMessage, request, deadline, signal);
    } catch (reason) {
      const error = BbqError.from(reason);
      if (error.retryable && now() >= end) throw timeout(error);
      if (!error.retryable || !shouldWait) rethrow(error);
      shouldWait = false;
      continue;
    }
    const status = new MessageStatus(response.status!);
    if (response.status!.version !== version) yield status;
    if (status.finished) return;
    if (now() >= end) throw timeout();
    if (isOwnQueue()) throw ownQueueError(name.queue, name.id);
    version = response.status!.version;
    shouldWait = true;
    await stub.connection.pause(Math.min(durationMs(response.retryAfter), end - now()), signal);
  }
}

export async function listOutcomes(
  admin: AdminClient,
  queue: string,
  limit: number,
): Promise<MessageStatus[]> {
  if (!(limit >= 1)) throw invalidArgument(`the limit is ${limit}; it must be 1 or more`);
  const outcomes: MessageStatus[] = [];
  let pageToken = "";
  do {
    const pageSize = Math.min(limit - outcomes.length, PAGE_SIZE_MAX);
    const page = await admin.listOutcomes({ queue, pageSize, pageToken });
    outcomes.push(...page.outcomes.map((outcome) => new MessageStatus(outcome)));
    pageToken = page.nextPageToken;
  } while (pageToken !== "" && outcomes.length < limit);
  return outcomes;
}

function checkName(name: MessageName): void {
  checkShape("the call", name, { queue: "a string", id: "a string" }, ["queue", "id"]);
}

function rethrow(error: BbqError): never {
  throw error.reason === "MESSAGE_NOT_FOUND" ? new MessageNotFoundError(error.message) : error;
}

/** The name of an enum value, such as `too-late`. */
function nameOf(names: Record<number, string>, value: number): string {
  return (names[value] ?? "unknown").toLowerCase().replaceAll("_", "-");
}
