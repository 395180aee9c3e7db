// The schedules of tasks with `cron`, which a worker ensures at its start.
//
// Invariants:
// - A schedule belongs to a task if its message's id is `cron:` and its kind. The id also prevents overlap.
// - Only `pruneSchedules` deletes one, because an old worker cannot tell a removed task from a new one.

import { createHash } from "node:crypto";

import type { Client } from "../client.js";
import { BbqError, type ErrorCode } from "../error.js";
import type { Logger } from "../telemetry.js";
import { encodeCall } from "./codec.js";
import type { Definition } from "./definition.js";

/** The server's limit on a name after its namespace. */
const NAME_BYTES_MAX = 128;
const HASH_DIGITS = 12;

const REMEDIES: Partial<Record<ErrorCode, string>> = {
  INVALID_ARGUMENT: "correct its `cron` or `timeZone`",
  PERMISSION_DENIED: "give the worker's token the grant `manage`, or remove `cron` and use `bbq apply`",
};

/** `QUEUE.cron.TASK`. A name that the server would refuse is made valid, and a hash keeps it unique. */
export function scheduleName({ queue, name }: { queue: string; name: string }): string {
  const namespace = queue.slice(0, queue.indexOf("/") + 1);
  const wanted = `${queue.slice(namespace.length)}.cron.${name}`;
  const valid = wanted.replace(/[^A-Za-z0-9._-]/gu, "-");
  if (valid === wanted && valid.length <= NAME_BYTES_MAX) return namespace + wanted;
  const hash = createHash("sha256").update(wanted).digest("hex").slice(0, HASH_DIGITS);
  return `${namespace}${valid.slice(0, NAME_BYTES_MAX - HASH_DIGITS - 1)}-${hash}`;
}

/** Ensures the schedules of the queue's tasks, and names or deletes those that no task declares. */
export async function syncSchedules(
  client: Client,
  queue: string,
  tasks: ReadonlyMap<string, Definition>,
  { logger, pruneSchedules }: { logger: Logger; pruneSchedules: boolean },
): Promise<void> {
  const periodic = [...tasks.values()].filter((task) => task.queue === queue && task.cron !== undefined);
  for (const task of periodic) await ensureSchedule(client, task);

  const declared = new Set(periodic.map(scheduleName));
  const schedules = await client.listSchedules(queue).catch((error: BbqError) => {
    if (error.code !== "PERMISSION_DENIED") throw error;
    if (pruneSchedules) throw error.with({}, `pruneSchedules needs the grant \`manage\`: ${error.message}`);
    return [];
  });
  for (const { name, spec } of schedules) {
    const { id, kind = "" } = spec?.message ?? {};
    if (id !== runId(kind) || declared.has(name)) continue;
    if (!pruneSchedules) {
      logger.warn(
        `this worker does not declare the schedule ${name}; if no newer one does, use pruneSchedules`,
      );
      continue;
    }
    await client.deleteSchedule(name).catch(ignoreNotFound);
    // Its run would wait an hour for a worker that has the task, and then fail.
    if (!tasks.has(kind)) await client.cancelMessage(queue, id).catch(ignoreNotFound);
    logger.info(`deleted the schedule ${name}, which this worker does not declare`);
  }
}

async function ensureSchedule(client: Client, task: Definition): Promise<void> {
  const { name, queue, cron = "", timeZone = "UTC" } = task;
  const message = encodeCall(name, [], { id: runId(name) });
  try {
    await client.ensureSchedule(scheduleName(task), { cron, timeZone, queue, message });
  } catch (reason) {
    const error = BbqError.from(reason);
    const remedy = REMEDIES[error.code];
    throw error.with({}, `cannot schedule task ${name}: ${error.message}${remedy ? `; ${remedy}` : ""}`);
  }
}

function runId(task: string): string {
  return `cron:${task}`;
}

function ignoreNotFound(error: BbqError): void {
  if (error.code !== "NOT_FOUND") throw error;
}
