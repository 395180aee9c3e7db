package bbq.client;

import static bbq.client.Fixtures.next;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.MessageStatus.State;
import bbq.v1.MissedPolicy;
import bbq.v1.Permission;
import bbq.v1.Schedule;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests the schedules that a router declares. */
@Timeout(120)
class CronTest {
  private final String queue = "q-" + UUID.randomUUID();
  private final Client admin = Fixtures.admin();
  private final RecordingLogger logger = new RecordingLogger();
  private final ClientOptions logged = new ClientOptions().logger(logger);

  @Test
  void aKindsScheduleHasTheNameOfATasks() {
    assertEquals("team/shop.cron.report", CronSchedules.name("team/shop", "report"));
    assertEquals(
        "team/shop.cron.mail-send-416ad455470b", CronSchedules.name("team/shop", "mail:send"));
    assertEquals(128, CronSchedules.name("shop", "x".repeat(128)).length());
  }

  @Test
  void aWorkerEnsuresItsSchedulesOnceTheServerIsBack() throws Exception {
    try (Relay relay = new Relay();
        Client client = relay.client(logged)) {
      relay.hold("UpdateSchedule");
      Threads.run(() -> client.work(periodic("@yearly", "mail:send")));
      assertTrue(next(logger.lines).contains("waiting for the server"));
      relay.pass("UpdateSchedule");
      assertTrue(next(logger.lines).contains("the server is back"));
      Schedule schedule = admin.listSchedules(queue).getFirst();
      assertEquals("Europe/Berlin", schedule.getSpec().getTimeZone());
      admin.runSchedule(schedule.getName());
      assertEquals(
          "7", admin.waitForMessage(queue, "cron:mail:send", Duration.ofHours(1)).resultText());
    }
  }

  @Test
  void onlyASyncDeletesAnUndeclaredScheduleAndAnOperatorsSettingsStay() throws Exception {
    admin.syncSchedules(periodic("@yearly", "kept", "removed"));
    ScheduleSpec yearly = ScheduleSpec.of("@yearly", queue);
    admin.ensureSchedule(queue + ".cron.kept", yearly.paused(true).skipMissed());
    admin.ensureSchedule(queue + ".by-hand", yearly);

    Router router = periodic("@monthly", "kept");
    try (Client client = Client.connect(Fixtures.server().profile(), logged)) {
      Threads.run(() -> client.work(router));
      assertTrue(next(logger.lines).contains("schedule " + queue + ".cron.removed;"));
    }
    bbq.v1.ScheduleSpec kept = admin.getSchedule(queue + ".cron.kept").getSpec();
    assertEquals(
        List.of("@monthly", true, MissedPolicy.MISSED_POLICY_SKIP),
        List.of(kept.getCron(), kept.getPaused(), kept.getMissed()));

    admin.runSchedule(queue + ".cron.removed");
    admin.syncSchedules(router);
    assertEquals(2, admin.listSchedules(queue).size());
    assertEquals(State.CANCELLED, admin.getMessage(queue, "cron:removed").state());
    // A schedule that has never run has no run to cancel.
    admin.syncSchedules(periodic("@yearly", "other"));
    assertEquals(2, admin.listSchedules(queue).size());
  }

  @Test
  void aBadScheduleOrAMissingPermissionFailsTheStart() {
    CallException bad =
        assertThrows(CallException.class, () -> admin.work(periodic("sometimes", "a")));
    assertEquals(Status.Code.INVALID_ARGUMENT, bad.code());
    assertTrue(bad.getMessage().contains("the kind \"a\""), bad.getMessage());
    try (Client consumer =
        Client.connect(Fixtures.profileWith(Permission.PERMISSION_CONSUME, queue))) {
      CallException denied =
          assertThrows(CallException.class, () -> consumer.work(periodic("@yearly", "a")));
      assertTrue(denied.getMessage().contains("manage"), denied.getMessage());
    }
  }

  /** Returns a router whose kinds all have this cron expression and the argument 7. */
  private Router periodic(String expression, String... names) {
    Router router = new Router();
    KindHandler.Async<Integer> echo = (job, number) -> number;
    for (String name : names) {
      Kind<Integer> kind = Kind.of(name, Integer.class).queue(queue);
      router = router.on(kind, echo).cron(kind, expression, "Europe/Berlin", 7);
    }
    return router;
  }
}
