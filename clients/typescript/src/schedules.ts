// Schedules: their settings in plain types, and `ensureSchedule` on top of the generated AdminService client.
//
// Invariant: a setting that the caller omits is never updated, so a restart does not undo a pause.

import type { AdminClient } from "./admin.js";
import { BbqError, invalidArgument } from "./error.js";
import { MissedPolicy, type Schedule, ScheduleSpecSchema } from "./gen/bbq/v1/admin_service_pb.js";
import { checkMessage, hasGeneratedId, type Publishable, wireMessage } from "./message.js";
import { duration } from "./time.js";
import { checkShape, type Shape } from "./validation.js";

/** A schedule's settings. An omitted one keeps its value, or has its default in a new schedule. */
export interface ScheduleSettings {
  /** Minute, hour, day of month, month and day of week. A sixth field in front gives the second. */
  cron: string;
  /** The queue to publish to. It must exist, in the namespace of the schedule. */
  queue: string;
  /**
   * At most 16 KiB, without a `deduplicationId` or `deliverAt`. With an `id`, runs never overlap: a time is
   * skipped while the last run is unfinished or, with `replace`, one run waits. Default: an empty message.
   * The random id of `Task.message` becomes `schedule:NAME`, so that a restart does not change the schedule.
   */
  message?: Publishable;
  /** An IANA time zone, such as `Europe/Berlin`. Default: `UTC`. */
  timeZone?: string;
  /** Whether missed times publish one message (the default) or none. */
  missed?: "fire-once" | "skip";
  /** A time is missed if it could not fire for this long: 1 s to 30 days. Default: 10 s. */
  missedAfterMs?: number;
  /** A paused schedule does not fire. */
  paused?: boolean;
}

const SETTINGS: Shape<ScheduleSettings> = {
  cron: "a string",
  queue: "a string",
  message: "checked by the caller",
  timeZone: "a string",
  missed: "a string",
  missedAfterMs: "a number",
  paused: "a boolean",
};
const MISSED = { "fire-once": MissedPolicy.FIRE_ONCE, skip: MissedPolicy.SKIP };

/** Creates the schedule, or updates the given settings. */
export async function ensureSchedule(
  admin: AdminClient,
  name: string,
  settings: ScheduleSettings,
): Promise<Schedule> {
  checkShape("the schedule's settings", settings, SETTINGS, ["cron", "queue"]);
  const { message, missed, missedAfterMs, ...plain } = settings;
  if (missed !== undefined && !Object.hasOwn(MISSED, missed))
    throw invalidArgument(`\`missed\` is \`${missed}\`; it must be fire-once or skip`);
  const spec = {
    ...plain,
    ...(message === undefined ? {} : { message: wireMessage(message) }),
    ...(missed === undefined ? {} : { missed: MISSED[missed] }),
    ...(missedAfterMs === undefined ? {} : { missedAfter: duration(missedAfterMs) }),
  };
  if (message !== undefined && hasGeneratedId(checkMessage(message))) spec.message!.id = `schedule:${name}`;
  try {
    return (await admin.createSchedule({ name, spec })).schedule!;
  } catch (error) {
    if (!(error instanceof BbqError && error.reason === "SCHEDULE_EXISTS")) throw error;
  }
  const values: Record<string, unknown> = spec;
  const given = ScheduleSpecSchema.fields.filter((field) => values[field.localName] !== undefined);
  const updateMask = { paths: given.map((field) => field.name) };
  return (await admin.updateSchedule({ name, spec, updateMask })).schedule!;
}
