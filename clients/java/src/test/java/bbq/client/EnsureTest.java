package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.profileWith;
import static bbq.v1.Permission.PERMISSION_CONSUME;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.GetQueueRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests that a program can declare its queues and schedules at every start. */
@Timeout(120)
class EnsureTest {
  private final String queue = newQueue();

  @Test
  void ensuringAScheduleReplacesItsWholeConfiguration() {
    admin().ensureSchedule(queue, ScheduleSpec.of("0 3 * * *", queue).timeZone("Europe/Berlin"));
    ScheduleSpec interval = ScheduleSpec.of("@every 90m", queue);
    var changed = admin().ensureSchedule(queue, interval);
    assertEquals(admin().ensureSchedule(queue + "-new", interval).getSpec(), changed.getSpec());
    assertEquals(0, changed.getNextRuns(0).getSeconds() % (90 * 60));
  }

  @Test
  void onlyResumeScheduleEndsAPause() {
    ScheduleSpec spec = ScheduleSpec.of("0 3 * * *", queue);
    admin().ensureSchedule(queue, spec);
    assertTrue(admin().pauseSchedule(queue).getSpec().getPaused());
    assertTrue(admin().ensureSchedule(queue, spec.paused(false)).getSpec().getPaused());
    assertFalse(admin().resumeSchedule(queue).getSpec().getPaused());
    assertTrue(admin().ensureSchedule(queue, spec.paused(true)).getSpec().getPaused());
  }

  @Test
  void aKindsNameWithAColonCanNameASchedule() {
    ScheduleSpec yearly = ScheduleSpec.of("@yearly", queue);
    assertEquals("mail:send", admin().ensureSchedule("mail:send", yearly).getName());
    admin().deleteSchedule("mail:send");
  }

  @Test
  void aRateForEachKeyIsSetAndRemoved() {
    String name = newQueue(new QueueSettings().rateLimitPerKey(5, Duration.ofMinutes(1), 2));
    bbq.v1.RateLimit rate = settingsOf(name).getRateLimitPerKey();
    assertEquals(
        List.of(5, 60L, 2),
        List.of(rate.getMessages(), rate.getPeriod().getSeconds(), rate.getBurst()));
    admin().ensureQueue(name, new QueueSettings().noRateLimitPerKey());
    assertFalse(settingsOf(name).hasRateLimitPerKey());
  }

  private static bbq.v1.QueueSettings settingsOf(String name) {
    bbq.v1.GetQueueRequest request = bbq.v1.GetQueueRequest.newBuilder().setName(name).build();
    return admin().admin(stub -> stub.getQueue(request)).getQueue().getSettings();
  }

  @Test
  void anUnchangedQueueNeedsOnlyConsume() {
    QueueSettings none = new QueueSettings();
    Duration second = Duration.ofSeconds(1);
    List<QueueSettings> declarations =
        List.of(
            none,
            none.maxAttempts(0).retryBackoff(Duration.ZERO),
            none.rateLimit(5, second).circuitBreaker(3).leaseDuration(second),
            none.deadLetterQueue(queue),
            // The server fills in or rounds these.
            none.outcomeRetention(null),
            none.outcomeRetention(null).deadLetterQueue(queue),
            none.retryBackoff(second, 0, second),
            none.retryBackoff(second, 1.23456, second),
            none.processingTimeout(second.plusNanos(1_500)));
    for (QueueSettings declared : declarations) {
      String name = newQueue(declared);
      admin().ensureQueue(name, none.description("by an operator"));
      try (Client consumer = Client.connect(profileWith(PERMISSION_CONSUME, name))) {
        consumer.ensureQueue(name, declared);
      }
    }
  }

  @Test
  void aChangedQueueNeedsManage() {
    QueueSettings changed = new QueueSettings().paused(true);
    try (Client consumer = Client.connect(profileWith(PERMISSION_CONSUME, queue))) {
      CallException error =
          assertThrows(CallException.class, () -> consumer.ensureQueue(queue, changed));
      assertEquals(Status.Code.PERMISSION_DENIED, error.code());
    }
    admin().ensureQueue(queue, changed);
    GetQueueRequest request = GetQueueRequest.newBuilder().setName(queue).build();
    assertTrue(
        admin().admin(calls -> calls.getQueue(request)).getQueue().getSettings().getPaused());
  }
}
