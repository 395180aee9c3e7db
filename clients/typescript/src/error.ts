// Errors: `BbqError`, with a code, and its subclasses.
//
// Every error says whether the call may have had an effect. status.ts converts gRPC's errors.

/** The gRPC status codes, plus `PROFILE` for an unusable profile and `RECEIPT` for a rejected receipt. */
export type ErrorCode =
  | "CANCELLED"
  | "UNKNOWN"
  | "INVALID_ARGUMENT"
  | "DEADLINE_EXCEEDED"
  | "NOT_FOUND"
  | "ALREADY_EXISTS"
  | "PERMISSION_DENIED"
  | "RESOURCE_EXHAUSTED"
  | "FAILED_PRECONDITION"
  | "ABORTED"
  | "OUT_OF_RANGE"
  | "UNIMPLEMENTED"
  | "INTERNAL"
  | "UNAVAILABLE"
  | "DATA_LOSS"
  | "UNAUTHENTICATED"
  | "PROFILE"
  | "RECEIPT";

/**
 * A failure that is not an answer of BBQ. `down` passes by itself: a lost connection, or a proxy's 502.
 * `misconfigured` probably needs a person: an untrusted certificate, a 404, or a server that is not gRPC.
 */
export type TransportFailure = "down" | "misconfigured";

/**
 * The outcomes of the messages that a `Publisher` got since its last flush or error. With
 * one call in flight, the stored messages come first, and the unknown ones follow them.
 */
export interface PublishCounts {
  /** The messages that the server has confirmed, including duplicates. */
  stored: number;
  /** The messages that were refused or never sent, including the one whose `send` threw the error. */
  notStored: number;
  /** The messages whose call got no answer. Publishing them again may store them twice. */
  unknown: number;
}

/** The ending that `withOutcome` gives to the error of a publish. */
const STORAGE_NOTE = /; (nothing was|it is not known whether anything was) stored$/;

/** The optional fields of a `BbqError`. */
export interface ErrorDetails {
  reason?: string | undefined;
  retryAfterMs?: number | undefined;
  unprocessed?: boolean | undefined;
  transport?: TransportFailure | undefined;
  awaitsCredential?: boolean | undefined;
  publishCounts?: PublishCounts | undefined;
  cause?: unknown;
}

/** Any failure of a call, a connection, a profile or a receipt. */
export class BbqError extends Error {
  override readonly name: string = "BbqError";
  readonly code: ErrorCode;
  /** The server's machine-readable reason, such as `QUEUE_NOT_FOUND`, from `google.rpc.ErrorInfo`. */
  readonly reason: string | undefined;
  /** How long the server asks the client to wait before a retry, from `google.rpc.RetryInfo`. */
  readonly retryAfterMs: number | undefined;
  /** True if the call certainly had no effect; false if it may have had one. */
  readonly unprocessed: boolean;
  /** How many messages were stored, if a `Publisher` has stopped with this error. */
  readonly publishCounts: PublishCounts | undefined;
  /** @internal Set if the failure is not an answer of BBQ. */
  readonly transport: TransportFailure | undefined;
  /** @internal Whether the server refused a credential whose file may yet be renewed. */
  readonly awaitsCredential: boolean;

  constructor(code: ErrorCode, message: string, details: ErrorDetails = {}) {
    super(message, details.cause === undefined ? undefined : { cause: details.cause });
    this.code = code;
    this.reason = details.reason;
    this.retryAfterMs = details.retryAfterMs;
    this.unprocessed = details.unprocessed ?? false;
    this.publishCounts = details.publishCounts;
    this.transport = details.transport;
    this.awaitsCredential = details.awaitsCredential ?? false;
  }

  /** Whether the same call may succeed later. */
  get retryable(): boolean {
    return ["UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "RESOURCE_EXHAUSTED"].includes(this.code);
  }

  /** @internal Whether the client repeats the call, provided that this is safe. */
  get transient(): boolean {
    return this.transport !== undefined || this.retryAfterMs !== undefined || this.awaitsCredential;
  }

  /** @internal The call's final error, whose message says whether the call had an effect. */
  withOutcome(done: "stored" | "changed"): BbqError {
    const effect = this.unprocessed ? `nothing was ${done}` : `it is not known whether anything was ${done}`;
    return this.with({}, `${this.message}; ${effect}`);
  }

  /** @internal The message without its note on storage, which is about one call and not about a whole publisher. */
  withoutStorageNote(): string {
    return this.message.replace(STORAGE_NOTE, "");
  }

  /** @internal Turns the error of a publisher's first failed message into the error of the publisher. */
  withPublishCounts(publishCounts: PublishCounts): BbqError {
    const { stored, notStored, unknown } = publishCounts;
    const cause = this.withoutStorageNote();
    const counts = `${stored} stored, ${notStored} not stored, ${unknown} unknown`;
    return this.with(
      { publishCounts, unprocessed: stored === 0 && unknown === 0 },
      `${cause}; the publisher has stopped: ${counts}; resume after the stored messages, unless several calls were in flight`,
    );
  }

  /** @internal Explains a timeout by the error of an earlier attempt. NO_LEADER or DRAINING takes its place. */
  after(previous: BbqError | undefined): BbqError {
    if (this.code !== "DEADLINE_EXCEEDED" || previous === undefined) return this;
    return isRefusal(previous)
      ? previous
      : this.with({}, `${this.message}; previous error: ${previous.message}`);
  }

  /** @internal A copy with other details. */
  with(changes: ErrorDetails, message = this.message): BbqError {
    const { reason, retryAfterMs, unprocessed, transport, awaitsCredential, publishCounts, cause } = this;
    const details = { reason, retryAfterMs, unprocessed, transport, awaitsCredential, publishCounts, cause };
    return new BbqError(this.code, message, { ...details, ...changes });
  }

  /** @internal An equal error of the same class. */
  copy(): BbqError {
    return this.with({});
  }

  /** Converts any thrown value. */
  static from(error: unknown): BbqError {
    return error instanceof BbqError ? error : new BbqError("INTERNAL", rootMessage(error), { cause: error });
  }
}

/**
 * Why the server rejected a receipt.
 *
 * - `SUPERSEDED`: the message has been delivered again since.
 * - `EXPIRED`: the lease has ended, and the message is waiting for its next delivery.
 * - `GONE`: the message was acked, purged or dropped.
 * - `INVALID`: it is not a receipt of this queue.
 * - `DEAD_LETTERED`: the message has become a dead letter.
 * - `TIMED_OUT`: the queue's processing timeout or a cancellation has ended the lease.
 */
export type ReceiptFailureReason = keyof typeof RECEIPT_FAILURES;

/** A receipt that the server rejected. */
export interface ReceiptFailure {
  receipt: string;
  reason: ReceiptFailureReason;
}

const RECEIPT_FAILURES = {
  SUPERSEDED: "another consumer got the message",
  EXPIRED: "its lease has expired",
  GONE: "the message is no longer in the queue",
  INVALID: "it is not a receipt of this queue",
  DEAD_LETTERED: "the message has become a dead letter",
  TIMED_OUT: "the queue's processing timeout or a cancellation's grace period has passed",
};

/** The server rejected a receipt. `reason` is a `ReceiptFailureReason`. */
export class ReceiptError extends BbqError {
  override readonly name = "ReceiptError";
  /** The receipt as it was sent. */
  readonly receipt: string;

  constructor({ receipt, reason }: ReceiptFailure) {
    const detail = RECEIPT_FAILURES[reason] ?? "unknown reason";
    super("RECEIPT", `receipt ${receipt} was rejected: ${detail}`, { reason, unprocessed: true });
    this.receipt = receipt;
  }

  /** @internal */
  override copy(): ReceiptError {
    return new ReceiptError({ receipt: this.receipt, reason: this.reason as ReceiptFailureReason });
  }
}

/** No message of the queue has the id, or its outcome is older than the queue's `outcomeRetentionMs`. */
export class MessageNotFoundError extends BbqError {
  override readonly name = "MessageNotFoundError";

  constructor(message: string) {
    super("NOT_FOUND", message, { reason: "MESSAGE_NOT_FOUND", unprocessed: true });
  }

  /** @internal */
  override copy(): MessageNotFoundError {
    return new MessageNotFoundError(this.message);
  }
}

/** A message has not finished within the `timeoutMs` of a wait. */
export class TimeoutError extends BbqError {
  override readonly name = "TimeoutError";

  constructor(message: string, cause?: unknown) {
    super("DEADLINE_EXCEEDED", message, { unprocessed: true, cause });
  }

  /** @internal */
  override copy(): TimeoutError {
    return new TimeoutError(this.message, this.cause);
  }
}

/** Gives a failure of `call` the stack of the current caller. Its own starts at a socket or a timer. */
export function withCallerStack<T>(call: Promise<T>): Promise<T> {
  const caller = new Error();
  return call.catch((error: unknown) => {
    throw error instanceof BbqError ? withStackOf(caller, error) : error;
  });
}

/** A copy of `error` with the stack of `caller`. The callers of one batch share the original. */
export function withStackOf(caller: Error, error: BbqError): BbqError {
  const copy = error.copy();
  copy.stack = String(caller.stack).replace(/^.*/, () => `${copy.name}: ${copy.message}`);
  return copy;
}

/** The server has ended the lease of a message that the consumer still holds. */
export function leaseLost(reason: ReceiptFailureReason): BbqError {
  return new BbqError("ABORTED", `the lease was lost: ${RECEIPT_FAILURES[reason]}`, { reason });
}

/** The `reason` of an error if the server refused the client's certificate in the TLS handshake. */
export const CLIENT_CERTIFICATE_REFUSED = "CLIENT_CERTIFICATE_REFUSED";

/** An argument is invalid or cannot be encoded, such as a priority of 1.5. Nothing was sent. */
export function invalidArgument(cause: unknown): BbqError {
  const message = `invalid argument: ${rootMessage(cause)}`;
  return new BbqError("INVALID_ARGUMENT", message, { unprocessed: true, cause });
}

/** The client or publisher was closed before the call. Nothing was sent. */
export function closed(what: "client" | "publisher"): BbqError {
  return new BbqError("CANCELLED", `the ${what} was closed`, { unprocessed: true });
}

/** A publisher has not sent a message, because it has stopped. */
export function earlierMessageFailed(): BbqError {
  const problem = "an earlier message of this publisher has failed, so this message was not sent";
  return new BbqError("FAILED_PRECONDITION", `${problem}; \`flush\` throws that failure`, {
    reason: "EARLIER_MESSAGE_REFUSED",
    unprocessed: true,
  });
}

/** Whether a node has refused a call that another node, or the same node later, may accept. */
export function isRefusal({ reason }: BbqError): boolean {
  return reason === "NO_LEADER" || reason === "DRAINING";
}

/** Whether BBQ itself has denied a call. A proxy's denial has the same code, but no reason. */
export function lacksGrant({ code, reason }: BbqError): boolean {
  return code === "PERMISSION_DENIED" && reason !== undefined;
}

/** The deadline passed before anything was sent. */
export function deadlineBeforeSend(what: string): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", `${what} before the deadline`, { unprocessed: true });
}

export function deadlineExceeded(cause?: unknown): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", "no response before the deadline", { cause });
}

/** The message of the root cause, on one line. */
export function rootMessage(error: unknown): string {
  let root = error;
  for (let depth = 0; depth < 16 && isError(root) && isError(root.cause); depth++) root = root.cause;
  const message = isError(root) ? root.message : String(root);
  return message.replace(/\s+/g, " ").trim();
}

/** Whether `value` is an error of any realm. Under Jest, Node's own errors are no `instanceof Error`. */
export function isError(value: unknown): value is Error {
  try {
    return Error.isError(value) || value instanceof Error;
  } catch {
    // A proxy can refuse to give its prototype.
    return false;
  }
}
