// The calls of AdminService that return pages, and the merging of a queue's failures across them.
//
// Invariant: only an empty token ends a scan. A page without results does not.

import { timestampMs } from "@bufbuild/protobuf/wkt";

import type { FailedMessage, FailureGroup } from "./gen/bbq/v1/admin_service_pb.js";
import { checkShape } from "./validation.js";

/** Selects failed messages. A message must match every field that is set. */
export interface FailureFilter {
  /** The `id` of a group from `listFailures`. */
  groupId?: string;
  /** A part of the error or the body, ignoring the case of ASCII letters. At most 256 bytes. */
  search?: string;
  /** The exact `kind` of the message. */
  kind?: string;
}

/** Throws INVALID_ARGUMENT for an unknown key, which would otherwise select more messages than meant. */
export function failureSelector(filter: FailureFilter): FailureFilter & { failed: true } {
  checkShape("the filter", filter, { groupId: "a string", search: "a string", kind: "a string" });
  return { ...filter, failed: true };
}

/** Repeats `call` until its last page. */
export async function allPages<Page extends { nextPageToken: string }>(
  call: (pageToken: string) => Promise<Page>,
): Promise<Page[]> {
  const pages = [await call("")];
  for (let token; (token = pages.at(-1)!.nextPageToken) !== "";) pages.push(await call(token));
  return pages;
}

/** One group per id, largest first. Each keeps its latest examples, as many as one page had. */
export function mergeGroups(groups: FailureGroup[]): FailureGroup[] {
  const failedAt = ({ failure }: FailedMessage) => (failure?.failedAt ? timestampMs(failure.failedAt) : 0);
  const byId = new Map<string, FailureGroup>();
  for (const group of groups) {
    const { retrying = 0n, dead = 0n, examples: earlier = [] } = byId.get(group.id) ?? {};
    const examples = [...earlier, ...group.examples]
      .sort((a, b) => failedAt(b) - failedAt(a))
      .slice(0, Math.max(earlier.length, group.examples.length));
    byId.set(group.id, { ...group, retrying: retrying + group.retrying, dead: dead + group.dead, examples });
  }
  return [...byId.values()].sort((a, b) => Number(b.retrying + b.dead - a.retrying - a.dead));
}
