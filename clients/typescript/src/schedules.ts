// Schedules: their settings in plain types, and `ensureSchedule` on top of the generated AdminService client.
//
// Invariant: ensuring a schedule never resumes it, so a restart does not undo an operator's pause.

import type { AdminClient } from "./admin.js";
import { invalidArgument } from "./error.js";
import { MissedPolicy, type Schedule } from "./gen/bbq/v1/admin_service_pb.js";
import { checkMessage, hasGeneratedId, type Publishable, wireMessage } from "./message.js";
import { duration } from "./time.js";
import { checkShape, type Shape } from "./validation.js";

/** A schedule's settings. An omitted one gets its default, also in an existing schedule. */
export interface ScheduleSettings {
  /**
   * Minute, hour, day of month, month and day of week. A sixth field in front gives the second. An interval
   * such as `@every 90m` counts from the Unix epoch.
   */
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
  /** True pauses the schedule. False, the default, never resumes it; `bbq schedule resume` does. */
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

/** Creates the schedule, or replaces its settings: those in `paths`, by default all. */
export async function ensureSchedule(
  admin: AdminClient,
  name: string,
  settings: ScheduleSettings,
  paths: string[] = [],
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
  return (await admin.updateSchedule({ name, spec, updateMask: { paths }, allowMissing: true })).schedule!;
}
