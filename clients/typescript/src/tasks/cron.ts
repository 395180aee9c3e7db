// The schedules of tasks with `cron`, which a worker ensures at its start.
//
// Invariants:
// - A schedule belongs to a task if its message's id is `cron:` and its kind. The id also prevents overlap.
// - Only `Tasks.syncSchedules` deletes one, because an old worker cannot tell a removed task from a new one.

import { createHash } from "node:crypto";

import type { Client } from "../client.js";
import { BbqError, lacksGrant } from "../error.js";
import { ensureSchedule } from "../schedules.js";
import type { Logger } from "../telemetry.js";
import { encodeCall } from "./codec.js";
import type { Definition } from "./definition.js";

/** The server's limit on a name after its namespace. */
const NAME_BYTES_MAX = 128;
const HASH_DIGITS = 12;
/** The settings that a task can declare. The others are left to an operator. */
const DECLARED_SETTINGS = ["cron", "time_zone", "queue", "message"];

/** `QUEUE.cron.TASK`. A name that the server would refuse is made valid, and a hash keeps it unique. */
export function scheduleName({ queue, name }: { queue: string; name: string }): string {
  const namespace = queue.slice(0, queue.indexOf("/") + 1);
  const wanted = `${queue.slice(namespace.length)}.cron.${name}`;
  const valid = wanted.replace(/[^A-Za-z0-9._-]/gu, "-");
  if (valid === wanted && valid.length <= NAME_BYTES_MAX) return namespace + wanted;
  const hash = createHash("sha256").update(wanted).digest("hex").slice(0, HASH_DIGITS);
  return `${namespace}${valid.slice(0, NAME_BYTES_MAX - HASH_DIGITS - 1)}-${hash}`;
}

type Definitions = ReadonlyMap<string, Definition>;

/** Creates or updates the schedules of the queue's tasks. */
export async function ensureSchedules(client: Client, queue: string, tasks: Definitions): Promise<void> {
  for (const task of periodicTasks(queue, tasks)) {
    const { name, cron = "", timeZone = "UTC" } = task;
    const settings = { cron, timeZone, queue, message: encodeCall(name, [], { id: runId(name) }) };
    try {
      await ensureSchedule(client.admin, scheduleName(task), settings, DECLARED_SETTINGS);
    } catch (reason) {
      const error = BbqError.from(reason);
      throw error.with({}, `cannot schedule task ${name}: ${error.message}${remedyFor(error)}`);
    }
  }
}

function remedyFor(error: BbqError): string {
  if (lacksGrant(error)) return "; give the token the grant `manage`, or remove `cron` and use `bbq apply`";
  return error.code === "INVALID_ARGUMENT" ? "; correct its `cron` or `timeZone`" : "";
}

/** Names the queue's schedules that no task declares. A worker needs no right to list them, so it never fails. */
export async function reportUndeclared(
  client: Client,
  queue: string,
  tasks: Definitions,
  logger: Logger,
): Promise<void> {
  for (const { name } of await listUndeclared(client, queue, tasks).catch(() => []))
    logger.warn(`this worker does not declare the schedule ${name}; if no newer one does, use syncSchedules`);
}

/** Deletes the queue's schedules that no task declares. */
export async function deleteUndeclared(client: Client, queue: string, tasks: Definitions): Promise<void> {
  for (const { name, kind } of await listUndeclared(client, queue, tasks)) {
    await client.deleteSchedule(name).catch(ignoreNotFound);
    // Its run would wait an hour for a worker that has the task, and then fail.
    if (!tasks.has(kind)) await client.cancelMessage(queue, runId(kind)).catch(ignoreNotFound);
    client.logger.info(`deleted the schedule ${name}, which no task declares`);
  }
}

/** Names the tasks' schedules outside `queues`. They may belong to another application, so they stay. */
export async function reportOtherQueues(client: Client, queues: readonly string[]): Promise<void> {
  const others = new Set<string>();
  for (const { spec } of await client.listSchedules()) {
    const { id, kind = "" } = spec?.message ?? {};
    if (id === runId(kind) && !queues.includes(spec!.queue)) others.add(spec!.queue);
  }
  for (const queue of others)
    client.logger.warn(
      `no task names the queue ${queue}, so its schedules stay; if they are yours, call syncSchedules("${queue}")`,
    );
}

async function listUndeclared(client: Client, queue: string, tasks: Definitions) {
  const declared = new Set(periodicTasks(queue, tasks).map(scheduleName));
  const undeclared = [];
  for (const { name, spec } of await client.listSchedules(queue)) {
    const { id, kind = "" } = spec?.message ?? {};
    if (id === runId(kind) && !declared.has(name)) undeclared.push({ name, kind });
  }
  return undeclared;
}

function periodicTasks(queue: string, tasks: Definitions): Definition[] {
  return [...tasks.values()].filter((task) => task.queue === queue && task.cron !== undefined);
}

function runId(task: string): string {
  return `cron:${task}`;
}

function ignoreNotFound(error: BbqError): void {
  if (error.code !== "NOT_FOUND") throw error;
}
