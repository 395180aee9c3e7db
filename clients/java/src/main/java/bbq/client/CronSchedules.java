package bbq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import bbq.v1.Schedule;
import bbq.v1.UpdateScheduleRequest;
import com.google.protobuf.FieldMask;
import io.grpc.Status;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;

/**
 * The schedules of a router's periodic kinds in one queue; see "Periodic tasks" in
 * docs/reference/tasks.md, whose names they share.
 *
 * <p>Invariants: a schedule belongs to a kind if its message's id is {@code cron:} and its kind.
 * Only {@link Client#syncSchedules} deletes a schedule, because an old worker cannot tell a removed
 * kind from a new one.
 */
record CronSchedules(Client client, Log log, Router router, String queue) {
  static final String ID_PREFIX = "cron:";

  /** The server's limit on a name without its namespace. */
  private static final int NAME_BYTES_MAX = 128;

  private static final int HASH_BYTES = 6;

  /** The other settings are left to an operator. */
  private static final FieldMask DECLARED =
      FieldMask.newBuilder().addAllPaths(List.of("cron", "time_zone", "queue", "message")).build();

  /**
   * Returns {@code QUEUE.cron.KIND}. A name that the server would refuse is made valid, and a hash
   * keeps it unique.
   */
  static String name(String queue, String kind) {
    int split = queue.lastIndexOf('/') + 1;
    String wanted = queue.substring(split) + ".cron." + kind;
    String valid = wanted.replaceAll("[^A-Za-z0-9._-]", "-");
    if (!valid.equals(wanted) || valid.length() > NAME_BYTES_MAX) {
      String suffix = "-" + HexFormat.of().formatHex(sha256(wanted), 0, HASH_BYTES);
      valid =
          valid.substring(0, Math.min(valid.length(), NAME_BYTES_MAX - suffix.length())) + suffix;
    }
    return queue.substring(0, split) + valid;
  }

  private static byte[] sha256(String text) {
    try {
      return MessageDigest.getInstance("SHA-256").digest(text.getBytes(UTF_8));
    } catch (NoSuchAlgorithmException impossible) {
      throw new AssertionError("every Java platform has SHA-256", impossible);
    }
  }

  void ensure() {
    for (Map.Entry<String, ScheduleSpec> kind : router.schedulesOf(queue).entrySet()) {
      String name = name(queue, kind.getKey());
      UpdateScheduleRequest request =
          UpdateScheduleRequest.newBuilder()
              .setName(name)
              .setSpec(kind.getValue().wire(name))
              .setUpdateMask(DECLARED)
              .setAllowMissing(true)
              .build();
      try {
        client.admin(calls -> calls.updateSchedule(request));
      } catch (CallException error) {
        throw error.withNote("so the kind \"" + kind.getKey() + "\" cannot be scheduled");
      }
    }
  }

  void reportUndeclared() {
    try {
      for (Schedule schedule : undeclared()) {
        log.warn(
            "this worker does not declare the schedule "
                + schedule.getName()
                + "; if no newer one does, call Client.syncSchedules");
      }
    } catch (CallException unlisted) {
      // A worker needs no right to list schedules.
    }
  }

  void deleteUndeclared() {
    for (Schedule schedule : undeclared()) {
      bbq.v1.Message message = schedule.getSpec().getMessage();
      try {
        client.deleteSchedule(schedule.getName());
        log.warn("deleted the schedule " + schedule.getName() + ", which no kind declares");
        if (!router.handles(message.getKind())) {
          // Its run would wait an hour for a worker that has the kind, and then fail.
          client.cancelMessage(queue, message.getId());
        }
      } catch (CallException error) {
        if (error.code() != Status.Code.NOT_FOUND) {
          throw error;
        }
      }
    }
  }

  private List<Schedule> undeclared() {
    return client.listSchedules(queue).stream().filter(this::isUndeclared).toList();
  }

  private boolean isUndeclared(Schedule schedule) {
    String kind = schedule.getSpec().getMessage().getKind();
    boolean isDeclared =
        router.schedulesOf(queue).containsKey(kind) && schedule.getName().equals(name(queue, kind));
    return schedule.getSpec().getMessage().getId().equals(ID_PREFIX + kind) && !isDeclared;
  }
}
