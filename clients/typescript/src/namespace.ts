// The names in a request, and its namespace, by which a proxy can route it to one of several clusters.
//
// Invariant: the header is either absent or equal to the namespace of the request's first name. The server
// rejects any other with NAMESPACE_MISMATCH.

import type { DescMethod } from "@bufbuild/protobuf";

import { AdminService } from "./gen/bbq/v1/admin_service_pb.js";

export const NAMESPACE_HEADER = "bbq-namespace";

/** The fields in which requests name a queue, topic or schedule. Nothing has checked their types yet. */
interface Names {
  queue?: unknown;
  topic?: unknown;
  name?: unknown;
  prefix?: unknown;
  target?: { value?: unknown };
  spec?: Names;
  binding?: Names;
  acks?: Names[];
  publishes?: Names[];
}

/** The `NS` of `NS/name`. Empty for a name without a namespace, or with one that the server would reject. */
export function namespaceOf(name: unknown): string {
  return (typeof name === "string" && /^[\w.-]+(?=\/)/.exec(name)?.[0]) || "";
}

/** The namespace of the first queue, topic or prefix that a request names. Empty if there is none. */
export function requestNamespace(method: DescMethod, request: unknown): string {
  // The name of a token may contain a slash too.
  return method === AdminService.method.createToken ? "" : namespaceOf(firstName(request as Names));
}

/** The names in a request that may be those of queues. */
export function requestQueues(request: unknown): string[] {
  if (!request) return [];
  const { target, queue, name, spec, binding, publishes = [] } = request as Names;
  const own = [target?.value, queue, name].filter((value) => typeof value === "string");
  return [...own, ...[spec, binding, ...publishes].flatMap(requestQueues)];
}

function firstName(request: Names | undefined): unknown {
  if (!request) return undefined;
  const { target, queue, topic, name, prefix, acks, publishes } = request;
  return target?.value || queue || topic || name || prefix || firstName(acks?.[0] ?? publishes?.[0]);
}
