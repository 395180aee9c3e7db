package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.failureOf;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.peek;
import static bbq.client.Fixtures.until;
import static bbq.client.Fixtures.untilCounts;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Relay.Call;
import io.grpc.Status;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.stream.Collectors;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests subscriptions and the settlement of deliveries. */
@Timeout(300)
class SubscriptionTest {
  private final String queue = newQueue(new QueueSettings().retryBackoff(Duration.ZERO));
  private Relay relay;
  private Client client;

  @BeforeEach
  void connect() throws IOException {
    relay = new Relay();
    client = relay.client();
    admin().publishAll(queue, List.of(Message.of("a"), Message.of("b")));
  }

  @AfterEach
  void close() {
    client.close();
    relay.close();
  }

  @Test
  void theFirstSettlementCounts() {
    Delivery job = client.subscribe(queue).next().orElseThrow();
    job.ackAsync();
    job.nack();
    assertTrue(job.isSettled());
    assertEquals(1, peek(queue).size());
  }

  @Test
  void aReceivedMessageMayBeSettledAgainIfTheCallFailed() {
    Delivery job = client.receive(queue, 1, Duration.ofSeconds(60)).get(0);
    relay.once("Ack", call -> call.fail(Fixtures.rejection(Status.Code.INTERNAL, "INTERNAL")));
    assertThrows(CallException.class, job::ack);
    job.ack();
    untilCounts(queue, 1, 0);
  }

  @Test
  void ackAndPublishIsAppliedOnceIfItsAnswerIsLost() {
    String results = newQueue();
    relay.once("Transact", Call::loseAnswer);
    assertEquals(
        1, client.subscribe(queue).next().orElseThrow().ackAndPublish(results, "x").sequence());
    assertEquals(List.of(1, 1), List.of(peek(queue).size(), peek(results).size()));
  }

  @Test
  void aMissedHeartbeatReplacesTheStreamAndKeepsItsAck() throws Exception {
    Subscription jobs = client.subscribe(queue);
    Delivery first = jobs.next().orElseThrow();
    Delivery second = jobs.next().orElseThrow();
    relay.once("Heartbeat", unanswered -> {});
    first.ackAsync().get();
    until("there is a new stream", () -> relay.calls("Subscribe").size() > 1);
    second.ack();
    assertEquals(List.of(), peek(queue));
  }

  @Test
  void anAckDoesNotWaitForTheHeartbeatInFlight() throws Exception {
    admin().publish(queue, "c");
    Subscription jobs = client.subscribe(queue);
    Delivery a = jobs.next().orElseThrow();
    Delivery b = jobs.next().orElseThrow();
    Delivery c = jobs.next().orElseThrow();
    BlockingQueue<Call> held = relay.hold("Heartbeat");
    var first = a.ackAsync();
    Call regular = next(held);
    var second = b.ackAsync();
    next(held).forward();
    second.get();
    assertFalse(first.isDone());
    // The next regular heartbeat repeats an extra one that has failed.
    var third = c.ackAsync();
    next(held).fail(Status.UNAVAILABLE.asRuntimeException());
    relay.pass("Heartbeat");
    regular.forward();
    first.get();
    third.get();
    untilCounts(queue, 0, 0);
  }

  @Test
  void aSettlementCallbackMayWaitForAnotherAck() throws Exception {
    Subscription jobs = client.subscribe(queue);
    Delivery first = jobs.next().orElseThrow();
    Delivery second = jobs.next().orElseThrow();
    BlockingQueue<Call> held = relay.hold("Heartbeat");
    var done = first.ackAsync().thenRun(second::ack);
    Call heartbeat = next(held);
    relay.pass("Heartbeat");
    heartbeat.forward();
    done.get();
    untilCounts(queue, 0, 0);
  }

  @Test
  void anExceptionThatLeavesForEachUsesAnAttemptAndClosingUsesNone() {
    try (Subscription jobs = client.subscribe(queue)) {
      assertThrows(
          IllegalStateException.class,
          () ->
              jobs.forEach(job -> {
                throw new IllegalStateException("poison");
              }));
    }
    untilCounts(queue, 2, 0);
    assertEquals(
        Map.of("a", 2, "b", 1),
        client.receive(queue, 2, Duration.ZERO).stream()
            .collect(Collectors.toMap(Delivery::text, Delivery::attempt)));
  }

  @Test
  void closingFailsAnAckThatTheServerNeverGets() {
    Subscription jobs = client.subscribe(queue);
    Delivery job = jobs.next().orElseThrow();
    relay.hold("Heartbeat");
    var acked = job.ackAsync();
    jobs.close();
    assertEquals(Status.Code.UNAVAILABLE, failureOf(acked).code());
    assertEquals(Optional.empty(), jobs.next());
  }

  @Test
  void aNackIsCheckedAndClampedBeforeItCanFailAHeartbeat() {
    assertThrows(IllegalArgumentException.class, () -> new Nack(null, true, "", false, true));
    assertThrows(
        IllegalArgumentException.class,
        () -> new Nack(Duration.ofSeconds(1), false, "", true, false));
    assertEquals(Duration.ofDays(30), Nack.after(Duration.ofDays(400)).delay());
    assertEquals("x" + "ä".repeat(511), Nack.toDeadLetters("x" + "ä".repeat(600)).reason());
  }
}
