// What can go wrong, in one class with a code.
//
// It decides how a status, a lost connection or a refused receipt looks to the caller. It never retries.

import { Code, ConnectError } from "@connectrpc/connect";

import { durationMs } from "./time.js";
import { ErrorInfoSchema, RetryInfoSchema } from "./gen/google/rpc/error_details_pb.js";

/** gRPC's codes by their names; `PROFILE` is a profile that cannot be used, `RECEIPT` a receipt that changed nothing. */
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

const NAMES: Record<Code, ErrorCode> = {
  [Code.Canceled]: "CANCELLED",
  [Code.Unknown]: "UNKNOWN",
  [Code.InvalidArgument]: "INVALID_ARGUMENT",
  [Code.DeadlineExceeded]: "DEADLINE_EXCEEDED",
  [Code.NotFound]: "NOT_FOUND",
  [Code.AlreadyExists]: "ALREADY_EXISTS",
  [Code.PermissionDenied]: "PERMISSION_DENIED",
  [Code.ResourceExhausted]: "RESOURCE_EXHAUSTED",
  [Code.FailedPrecondition]: "FAILED_PRECONDITION",
  [Code.Aborted]: "ABORTED",
  [Code.OutOfRange]: "OUT_OF_RANGE",
  [Code.Unimplemented]: "UNIMPLEMENTED",
  [Code.Internal]: "INTERNAL",
  [Code.Unavailable]: "UNAVAILABLE",
  [Code.DataLoss]: "DATA_LOSS",
  [Code.Unauthenticated]: "UNAUTHENTICATED",
};

/** The server says these before it does anything, or instead of it. */
const REFUSALS = new Set<ErrorCode>([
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

/** Refusals that are about some messages of a publish, or about how large it is, under a code that may be about anything. */
const OF_ONE_MESSAGE = new Set([
  "PRIORITY_NOT_SUPPORTED",
  "ORDERING_KEY_NOT_SUPPORTED",
  "DEDUPLICATION_DISABLED",
  "LIMIT_EXCEEDED",
  "REQUEST_TOO_LARGE",
  "TOO_MANY_DELAYED_MESSAGES",
  "TOO_MANY_DEDUPLICATION_IDS",
]);

/** What an error says besides its code and message. */
export interface ErrorFacts {
  reason?: string | undefined;
  retryAfterMs?: number | undefined;
  unprocessed?: boolean | undefined;
  final?: boolean | undefined;
  cause?: unknown;
}

/** Any failure of a call, a connection, a profile or a receipt. */
export class BbqError extends Error {
  override readonly name: string = "BbqError";
  readonly code: ErrorCode;
  /** A word for programs, from `google.rpc.ErrorInfo`: `QUEUE_NOT_FOUND`, for example. */
  readonly reason: string | undefined;
  /** How long the server asks to wait before another try, from `google.rpc.RetryInfo`. */
  readonly retryAfterMs: number | undefined;
  /** Whether it is certain that nothing was stored or changed. */
  readonly unprocessed: boolean;
  /**
   * Whether another try would come to the same, whatever the code says.
   *
   * @internal
   */
  readonly final: boolean;

  constructor(code: ErrorCode, message: string, facts: ErrorFacts = {}) {
    super(message, facts.cause === undefined ? undefined : { cause: facts.cause });
    this.code = code;
    this.reason = facts.reason;
    this.retryAfterMs = facts.retryAfterMs;
    this.unprocessed = facts.unprocessed ?? false;
    this.final = facts.final ?? false;
  }

  /** Whether the same call may succeed later. */
  get retryable(): boolean {
    return ["UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "RESOURCE_EXHAUSTED"].includes(this.code);
  }

  /**
   * Whether it passes by itself, so that it is worth another try at once.
   *
   * @internal
   */
  get passes(): boolean {
    return !this.final && (this.code === "UNAVAILABLE" || this.retryAfterMs !== undefined);
  }

  /**
   * Whether what was refused is one message, or are some, rather than the whole call, so that the others may be sent without it.
   *
   * @internal
   */
  get ofOneMessage(): boolean {
    return this.code === "INVALID_ARGUMENT" || OF_ONE_MESSAGE.has(this.reason ?? "");
  }

  /**
   * What a call failed with in the end: says whether anything was stored or changed. `doubtful` if an earlier try of it may have
   * succeeded.
   *
   * @internal
   */
  concluded(done: "stored" | "changed", doubtful: boolean): BbqError {
    // The server gives the outcome of the first try again, so its refusal is that of all; but not what it says before it looks.
    const isOutcome = !this.passes && !["UNAUTHENTICATED", "PERMISSION_DENIED"].includes(this.code) && REFUSALS.has(this.code);
    const unprocessed = this.unprocessed && (isOutcome || !doubtful);
    const effect = unprocessed ? `nothing was ${done}` : `it is not known whether anything was ${done}`;
    const { code, reason, retryAfterMs, final, cause } = this;
    return new BbqError(code, `${this.message}; ${effect}`, { reason, retryAfterMs, unprocessed, final, cause });
  }

  /** The error that a call of the generated clients ended with, as one of these. */
  static from(error: unknown): BbqError {
    if (error instanceof BbqError) return error;
    if (!(error instanceof ConnectError)) return new BbqError("INTERNAL", text(error), { cause: error });
    const code = NAMES[error.code];
    const message = error.rawMessage || code;
    if (error.metadata.has("grpc-status")) {
      const reason = error.findDetails(ErrorInfoSchema)[0]?.reason;
      const delay = error.findDetails(RetryInfoSchema)[0]?.retryDelay;
      const unprocessed = REFUSALS.has(code) || ["DRAINING", "NO_LEADER"].includes(reason ?? "");
      return new BbqError(code, message, { reason, retryAfterMs: delay && durationMs(delay), unprocessed, cause: error });
    }
    // No word of the server's: this was made on this side of the wire.
    if (error.code === Code.DeadlineExceeded) return deadlineExceeded(error);
    if (message.includes("REFUSED_STREAM")) {
      return new BbqError("UNAVAILABLE", "the server did not take the call", { unprocessed: true, cause: error });
    }
    // Node.js closes the streams of a connection that broke as if they had been cancelled; our own cancels read otherwise.
    const reset = error.code === Code.Canceled && message.startsWith("http/2 stream closed");
    const broken = error.code !== Code.Canceled && error.cause !== undefined;
    if (reset || broken || message.includes("missing status")) {
      const why = text(error.cause ?? message);
      return new BbqError("UNAVAILABLE", `the connection was lost: ${why}`, { final: ofCertificate(why), cause: error });
    }
    return new BbqError(code, message, { cause: error });
  }
}

/**
 * Why a receipt changed nothing: a later attempt at the message holds, or held, it; its lease ended, and the message waits for its next
 * delivery; the message has been settled, dead-lettered, purged or dropped; it is not a receipt of this queue.
 */
export type ReceiptFailureReason = "SUPERSEDED" | "EXPIRED" | "GONE" | "INVALID";

/** One receipt that changed nothing, and why. */
export interface ReceiptFailure {
  receipt: string;
  reason: ReceiptFailureReason;
}

const WHY: Record<ReceiptFailureReason, string> = {
  SUPERSEDED: "another consumer got the message",
  EXPIRED: "its lease has run out",
  GONE: "the message is no longer there",
  INVALID: "it is not a receipt of this queue",
};

/** A receipt settled, or extended, nothing. */
export class ReceiptError extends BbqError {
  override readonly name = "ReceiptError";
  /** The receipt as it was sent. */
  readonly receipt: string;

  constructor({ receipt, reason }: ReceiptFailure) {
    const why = WHY[reason] ?? "the server does not say why";
    super("RECEIPT", `receipt ${receipt} changed nothing: ${why}`, { reason, unprocessed: true, final: true });
    this.receipt = receipt;
  }
}

/** The consumer no longer holds a message that it works on. */
export function leaseLost({ reason }: ReceiptFailure): BbqError {
  return new BbqError("ABORTED", `the lease was lost: ${WHY[reason] ?? "the server does not say why"}`, { reason, final: true });
}

/** No connection could be made; the server did nothing. */
export function unreachable(url: string, cause: unknown): BbqError {
  const why = text(cause);
  let hint = "";
  if (/ECONNREFUSED|ENOENT/.test(why)) hint = "; is the server running? start it with `bbq serve`";
  if (why.startsWith("no answer")) hint = "; is the server running there?";
  const final = ofCertificate(why);
  if (final) hint = "; the profile's `ca` is not what signed this server's certificate, or the host is not in it";
  return new BbqError("UNAVAILABLE", `cannot reach ${url}: ${why}${hint}`, { unprocessed: true, final, cause });
}

/** The caller's time was over before anything was sent. */
export function unsent(what: string): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", `${what} before the deadline`, { unprocessed: true });
}

/** What was to be sent is no message of the protocol: a priority of 1.5, for example. Nothing was sent. */
export function unsendable(cause: unknown): BbqError {
  return new BbqError("INVALID_ARGUMENT", `this cannot be sent: ${text(cause)}`, { unprocessed: true, final: true, cause });
}

/** A client, or a publisher, takes nothing any more; nothing was sent. */
export function closed(what: "client" | "publisher", cause?: unknown): BbqError {
  return new BbqError("CANCELLED", `the ${what} was closed`, { unprocessed: true, final: true, cause });
}

/** The client was closed while the call was under way. */
export function cutByClosing(cause?: unknown): BbqError {
  return new BbqError("CANCELLED", "the client was closed during the call", { final: true, cause });
}

/** No answer in time. */
export function deadlineExceeded(cause?: unknown): BbqError {
  return new BbqError("DEADLINE_EXCEEDED", "no answer before the deadline", { cause });
}

/** Whether the server's certificate, or the client's own, was not accepted: nor will it be the next time. */
function ofCertificate(why: string): boolean {
  return /certificate|altname/i.test(why);
}

/** The deepest cause, which is the one that names the trouble, in one line. */
export function text(error: unknown): string {
  let deepest = error;
  while (deepest instanceof Error && deepest.cause instanceof Error) deepest = deepest.cause;
  const message = deepest instanceof Error ? deepest.message : String(deepest);
  return message.replace(/\s+/g, " ").trim();
}
