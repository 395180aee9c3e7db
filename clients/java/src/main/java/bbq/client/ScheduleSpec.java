package bbq.client;

import bbq.v1.MissedPolicy;
import java.time.Duration;

/**
 * The configuration of a schedule: {@code ScheduleSpec.of("0 3 * * *",
 * "jobs").timeZone("Europe/Berlin")}.
 *
 * <p>Immutable: each setter returns a copy. A null argument throws {@link NullPointerException}.
 */
public final class ScheduleSpec {
  /** The server's limit on a message's id. */
  private static final int ID_BYTES_MAX = 256;

  private final bbq.v1.ScheduleSpec wire;
  private final boolean hasRandomId;

  private ScheduleSpec(bbq.v1.ScheduleSpec.Builder wire, boolean hasRandomId) {
    this.wire = wire.build();
    this.hasRandomId = hasRandomId;
  }

  /**
   * Publishes to {@code queue}, which must exist in the schedule's namespace. {@code cron} has five
   * fields: minute, hour, day of month, month and day of week. A sixth in front gives the second.
   * {@code cron} can also be an interval such as {@code @every 90m}, with the units d, h, m and s.
   * The times are then the multiples of the interval since the Unix epoch.
   */
  public static ScheduleSpec of(String cron, String queue) {
    return new ScheduleSpec(bbq.v1.ScheduleSpec.newBuilder().setCron(cron).setQueue(queue), false);
  }

  /** An IANA time zone; UTC by default. */
  public ScheduleSpec timeZone(String zone) {
    return new ScheduleSpec(wire.toBuilder().setTimeZone(zone), hasRandomId);
  }

  /**
   * The message to publish: at most 16 KiB, without a deduplication id or {@code deliverAt}; empty
   * by default. The server adds the attributes {@code bbq-schedule} and {@code bbq-scheduled-at}.
   *
   * <p>With an {@link Message#id(String) id}, runs never overlap: a time is skipped while the last
   * run is unfinished or, with {@link Message#replace}, one run waits for it.
   */
  public ScheduleSpec message(Message message) {
    return new ScheduleSpec(wire.toBuilder().setMessage(message.wire()), message.hasRandomId());
  }

  /** Publishes nothing for missed times. By default, one message stands for all of them. */
  public ScheduleSpec skipMissed() {
    return new ScheduleSpec(
        wire.toBuilder().setMissed(MissedPolicy.MISSED_POLICY_SKIP), hasRandomId);
  }

  /** How late a time must be to count as missed: 1 s to 30 days, 10 s by default. */
  public ScheduleSpec missedAfter(Duration time) {
    return new ScheduleSpec(wire.toBuilder().setMissedAfter(Times.wire(time)), hasRandomId);
  }

  /**
   * Whether to stop the schedule, without its times counting as missed. False, the default, leaves
   * a paused schedule paused; see {@link Client#resumeSchedule}.
   */
  public ScheduleSpec paused(boolean paused) {
    return new ScheduleSpec(wire.toBuilder().setPaused(paused), hasRandomId);
  }

  bbq.v1.ScheduleSpec wire(String name) {
    if (!hasRandomId) {
      return wire;
    }
    // A random id would change at each start of the program, and let two runs overlap.
    String id = "schedule:" + name;
    bbq.v1.ScheduleSpec.Builder fixed = wire.toBuilder();
    fixed.getMessageBuilder().setId(id.substring(0, Math.min(id.length(), ID_BYTES_MAX)));
    return fixed.build();
  }
}
