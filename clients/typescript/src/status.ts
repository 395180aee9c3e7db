// Converts gRPC statuses into `BbqError`s.
//
// Invariant: a status is BBQ's answer only if it has an ErrorInfo of BBQ's domain. Anything else comes from
// a proxy or from the gRPC library, and is a transport failure with an unknown outcome, except that a proxy's
// denial is final.

import { fromBinary } from "@bufbuild/protobuf";
import { BinaryReader } from "@bufbuild/protobuf/wire";
import { type Any, AnySchema, anyUnpack } from "@bufbuild/protobuf/wkt";
import { status as Code, type StatusObject } from "@grpc/grpc-js";

import { BbqError, type ErrorCode } from "./error.js";
import type { PublishError } from "./gen/bbq/v1/queue_service_pb.js";
import { ErrorInfoSchema, RetryInfoSchema } from "./gen/google/rpc/error_details_pb.js";
import { durationMs } from "./time.js";

const DOMAIN = "bbq.v1";
/** The field `details` of `google.rpc.Status`. */
const DETAILS_FIELD = 3;
/** The codes that gRPC gives to a broken connection, a reset stream, and HTTP's 429 and 502 to 504. */
const DOWN_CODES = [Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL, Code.DEADLINE_EXCEEDED];

/** The error for a call of the method `path` at `url` that has ended with `status`. */
export function statusError(status: StatusObject, url: string, path: string): BbqError {
  const { info, retry } = readDetails(status);
  if (info?.domain !== DOMAIN && status.code === Code.PERMISSION_DENIED) {
    const problem = `a proxy at ${url} denied ${path}: ${status.details}`;
    const remedy = "allow that method in the proxy's policy";
    return new BbqError("PERMISSION_DENIED", `${problem}; ${remedy}`, { cause: status });
  }
  if (info?.domain !== DOMAIN) {
    const message = `no answer from BBQ at ${url}: ${status.details} (${codeName(status.code)})`;
    const transport = DOWN_CODES.includes(status.code) ? "down" : "misconfigured";
    return new BbqError("UNAVAILABLE", message, { transport, cause: status });
  }
  return new BbqError(codeName(status.code), status.details, {
    reason: info.reason,
    retryAfterMs: retry && durationMs(retry.retryDelay),
    unprocessed: info.metadata["applied"] === "no",
    cause: status,
  });
}

/** The error for a message that an independent publish has refused. */
export function refusalError({ code, message, reason }: PublishError): BbqError {
  return new BbqError(codeName(code), message, { reason, unprocessed: true }).withOutcome("stored");
}

function codeName(code: number): ErrorCode {
  return (Code[code] ?? "UNKNOWN") as ErrorCode;
}

/** Reads the `google.rpc.Status` in the trailers. A malformed one has no details. */
function readDetails({ metadata }: StatusObject) {
  try {
    const [encoded = new Uint8Array()] = metadata.get("grpc-status-details-bin") as Buffer[];
    const reader = new BinaryReader(encoded);
    const details: Any[] = [];
    while (reader.pos < reader.len) {
      const [field, wireType] = reader.tag();
      if (field === DETAILS_FIELD) details.push(fromBinary(AnySchema, reader.bytes()));
      else reader.skip(wireType);
    }
    return {
      info: details.map((detail) => anyUnpack(detail, ErrorInfoSchema)).find(Boolean),
      retry: details.map((detail) => anyUnpack(detail, RetryInfoSchema)).find(Boolean),
    };
  } catch {
    return {};
  }
}
