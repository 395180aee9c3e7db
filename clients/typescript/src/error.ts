// Errors: one class, `BbqError`, with a code.
//
// This module converts gRPC statuses, connection failures and rejected receipts into it. Every error says
// whether the call may have had an effect.

import { Code, ConnectError } from "@connectrpc/connect";

import { ErrorInfoSchema, RetryInfoSchema } from "./gen/google/rpc/error_details_pb.js";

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

/** Connect spells its codes in PascalCase, and `Canceled` with one L. */
function codeName(code: Code): ErrorCode {
  const name = Code[code].replace(/\B(?=[A-Z])/g, "_").toUpperCase();
  return code === Code.Canceled ? "CANCELLED" : (name as ErrorCode);
}

/** The codes that imply that the server did not process the call. */
const UNPROCESSED_CODES = new Set<ErrorCode>([
  "INVALID_ARGUMENT",
  "NOT_FOUND",
  "ALREADY_EXISTS",
  "PERMISSION_DENIED",
  "RESOURCE_EXHAUSTED",
  "FAILED_PRECONDITION",
  "ABORTED",
  "OUT_OF_RANGE",
  "UNIMPLEMENTED",
  "UNAUTHENTICATED",
]);

/** Error reasons that a single message of a batch, or the batch's size, can cause. */
const PER_MESSAGE_REASONS = new Set([
  "PRIORITY_NOT_SUPPORTED",
  "ORDERING_KEY_NOT_SUPPORTED",
  "FAIRNESS_KEY_NOT_SUPPORTED",
  "DEDUPLICATION_DISABLED",
  "LIMIT_EXCEEDED",
  "REQUEST_TOO_LARGE",
  "TOO_MANY_DELAYED_MESSAGES",
  "TOO_MANY_DEDUPLICATION_IDS",
]);

/** Error reasons that say that the messages did not all fit. Fewer or smaller ones may. */
const NO_ROOM_REASONS = new Set(["QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"]);

/** The optional fields of a `BbqError`. */
export interface ErrorDetails {
  reason?: string | undefined;
  retryAfterMs?: number | undefined;
  unprocessed?: boolean | undefined;
  permanent?: boolean | undefined;
  awaitsCredential?: boolean | undefined;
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
  /** @internal Whether a retry would fail in the same way, regardless of the code. */
  readonly permanent: boolean;
  /** @internal Whether the server refused a credential whose file may yet be renewed. */
  readonly awaitsCredential: boolean;

  constructor(code: ErrorCode, message: string, details: ErrorDetails = {}) {
    super(message, details.cause === undefined ? undefined : { cause: details.cause });
    this.code = code;
    this.reason = details.reason;
    this.retryAfterMs = details.retryAfterMs;
    this.unprocessed = details.unprocessed ?? false;
    this.permanent = details.permanent ?? false;
    this.awaitsCredential = details.awaitsCredential ?? false;
  }

  /** Whether the same call may succeed later. */
  get retryable(): boolean {
    return ["UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "RESOURCE_EXHAUSTED"].includes(this.code);
  }

  /** @internal Whether the client should retry automatically. */
  get transient(): boolean {
    if (this.awaitsCredential) return true;
    return !this.permanent && (this.code === "UNAVAILABLE" || this.retryAfterMs !== undefined);
  }

  /** @internal Whether some messages of the batch may have caused this, so that bisecting it can help. */
  get mayBePerMessage(): boolean {
    if (this.code === "INVALID_ARGUMENT") return this.reason !== "NAMESPACE_MISMATCH";
    return PER_MESSAGE_REASONS.has(this.reason ?? "");
  }

  /** @internal Whether a part of the batch might have fit. */
  get isNoRoom(): boolean {
    return NO_ROOM_REASONS.has(this.reason ?? "");
  }

  /**
   * @internal The call's final error, whose message says whether the call had an effect. `uncertain` is
   * true if any attempt may have been processed.
   */
  withOutcome(done: "stored" | "changed", uncertain: boolean): BbqError {
    // The server replays the outcome of a processed attempt, so a rejection covers all attempts. The
    // exceptions are an error that arises before the check for duplicates, and an exhausted limit: an earlier
    // attempt may arrive late, and find room.
    const coversAllAttempts =
      !this.transient &&
      !["UNAUTHENTICATED", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED"].includes(this.code) &&
      UNPROCESSED_CODES.has(this.code);
    const unprocessed = this.unprocessed && (coversAllAttempts || !uncertain);
    const effect = unprocessed ? `nothing was ${done}` : `it is not known whether anything was ${done}`;
    return this.with({ unprocessed }, `${this.message}; ${effect}`);
  }

  /** @internal A copy with other details. */
  with(changes: ErrorDetails, message = this.message): BbqError {
    const { reason, retryAfterMs, unprocessed, permanent, awaitsCredential, cause } = this;
    const details = { reason, retryAfterMs, unprocessed, permanent, awaitsCredential, cause };
    return new BbqError(this.code, message, { ...details, ...changes });
  }

  /** @internal An equal error of the same class. */
  copy(): BbqError {
    return this.with({});
  }

  /** Converts any thrown value, such as an error of the generated clients. */
  static from(error: unknown): BbqError {
    if (error instanceof BbqError) return error;
    if (!(error instanceof ConnectError))
      return new BbqError("INTERNAL", rootMessage(error), { cause: error });
    const code = codeName(error.code);
    const message = error.rawMessage || code;
    if (error.metadata.has("grpc-status")) {
      const reason = error.findDetails(ErrorInfoSchema)[0]?.reason;
      const delay = error.findDetails(RetryInfoSchema)[0]?.retryDelay;
      const unprocessed = UNPROCESSED_CODES.has(code) || ["DRAINING", "NO_LEADER"].includes(reason ?? "");
      const retryAfterMs = delay && Number(delay.seconds) * 1000 + delay.nanos / 1e6;
      return new BbqError(code, message, { reason, retryAfterMs, unprocessed, cause: error });
    }
    // Without a gRPC status, the error originated on the client's side.
    if (error.code === Code.DeadlineExceeded) return deadlineExceeded(error);
    if (message.includes("REFUSED_STREAM")) {
      return new BbqError("UNAVAILABLE", "the server refused the stream", {
        unprocessed: true,
        cause: error,
      });
    }
    // Node.js reports the streams of a broken connection as cancelled. Only the message tells them apart.
    const reset = error.code === Code.Canceled && message.startsWith("http/2 stream closed");
    const broken = error.code !== Code.Canceled && error.cause !== undefined;
    if (reset || broken || message.includes("missing status")) {
      const detail = rootMessage(error.cause ?? message);
      return new BbqError("UNAVAILABLE", `the connection was lost: ${detail}`, { cause: error });
    }
    return new BbqError(code, message, { cause: error });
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
 * - `TIMED_OUT`: the queue's processing timeout has ended the lease.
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
  TIMED_OUT: "the queue's processing timeout has passed",
};

/** The server rejected a receipt. `reason` is a `ReceiptFailureReason`. */
export class ReceiptError extends BbqError {
  override readonly name = "ReceiptError";
  /** The receipt as it was sent. */
  readonly receipt: string;

  constructor({ receipt, reason }: ReceiptFailure) {
    const detail = RECEIPT_FAILURES[reason] ?? "unknown reason";
    super("RECEIPT", `receipt ${receipt} was rejected: ${detail}`, {
      reason,
      unprocessed: true,
      permanent: true,
    });
    this.receipt = receipt;
  }

  /** @internal */
  override copy(): ReceiptError {
    return new ReceiptError({ receipt: this.receipt, reason: this.reason as ReceiptFailureReason });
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

/** The consumer has lost the lease of a message: for the server's `reason`, or else by the local clock. */
export function leaseLost(reason?: ReceiptFailureReason): BbqError {
  const detail = reason === undefined ? "it could not be extended in time" : RECEIPT_FAILURES[reason];
  return new BbqError("ABORTED", `the lease was lost: ${detail}`, { reason, permanent: true });
}

/** The cause of a failed connection attempt. */
export type ConnectFailure = "network" | "server certificate" | "client certificate";

/** The `reason` of an error if the server refused the client's certificate in the TLS handshake. */
export const CLIENT_CERTIFICATE_REFUSED = "CLIENT_CERTIFICATE_REFUSED";

/** A connection attempt failed. The message includes a remedy where one is known. */
export function connectError(url: string, cause: unknown, failure: ConnectFailure): BbqError {
  const detail = rootMessage(cause);
  let hint = "";
  if (/ECONNREFUSED|ENOENT/.test(detail)) hint = "; is the server running? start it with `bbq serve`";
  if (detail.startsWith("no response")) hint = "; is the server running there?";
  if (failure === "server certificate")
    hint = "; it is for another host, or its CA is not trusted: check BBQ_CA_FILE or the profile's `ca`";
  if (failure === "client certificate") hint = "; the server needs a valid `client_certificate`";
  return new BbqError("UNAVAILABLE", `cannot reach ${url}: ${detail}${hint}`, {
    reason: failure === "client certificate" ? CLIENT_CERTIFICATE_REFUSED : undefined,
    unprocessed: true,
    permanent: failure !== "network",
    cause,
  });
}

/** The deadline passed before anything was sent. */
export function deadlineBeforeSend(what: string): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", `${what} before the deadline`, { unprocessed: true });
}

/** An argument is invalid or cannot be encoded, such as a priority of 1.5. Nothing was sent. */
export function invalidArgument(cause: unknown): BbqError {
  return new BbqError("INVALID_ARGUMENT", `invalid argument: ${rootMessage(cause)}`, {
    unprocessed: true,
    permanent: true,
    cause,
  });
}

/** The client or publisher was closed before the call. Nothing was sent. */
export function closed(what: "client" | "publisher", cause?: unknown): BbqError {
  return new BbqError("CANCELLED", `the ${what} was closed`, { unprocessed: true, permanent: true, cause });
}

export function closedDuringCall(cause?: unknown): BbqError {
  return new BbqError("CANCELLED", "the client was closed during the call", { permanent: true, cause });
}

export function deadlineExceeded(cause?: unknown): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", "no response before the deadline", { cause });
}

/** The message of the root cause, on one line. */
export function rootMessage(error: unknown): string {
  let root = error;
  for (let depth = 0; depth < 16 && root instanceof Error && root.cause instanceof Error; depth++)
    root = root.cause;
  const message = root instanceof Error ? root.message : String(root);
  return message.replace(/\s+/g, " ").trim();
}
