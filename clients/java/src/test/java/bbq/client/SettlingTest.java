package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.NackRequest;
import bbq.v1.SubscribeRequest;
import bbq.v1.TransactRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests acks and nacks, and what waits for them. */
@Timeout(300)
class SettlingTest {
  @Test
  void theFirstSettlementCounts() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      server.stale = true;
      Delivery delivery = client.receive("q", 1, Duration.ZERO).get(0);
      assertThrows(ReceiptException.class, delivery::ack);
      assertThrows(ReceiptException.class, delivery::ack);
      assertThrows(ReceiptException.class, delivery::nack);
      assertEquals(List.of(1, 0), List.of(server.acks.size(), server.nacks.size()));
    }
  }

  @Test
  void aMessageMayBeSettledAgainIfTheCallFailed() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      Delivery delivery = client.receive("q", 1, Duration.ZERO).get(0);
      server.unanswered = true;
      assertEquals(Status.Code.INTERNAL, assertThrows(CallException.class, delivery::nack).code());
      assertFalse(delivery.isSettled());
      delivery.ack();
      delivery.nack();
      assertEquals(List.of(1, 1), List.of(server.acks.size(), server.nacks.size()));
    }
  }

  @Test
  void ackAndPublishIsOneRetryableTransaction() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      Delivery delivery = client.receive("q", 1, Duration.ZERO).get(0);
      server.failures.add(Status.UNAVAILABLE.asRuntimeException());
      assertEquals(1, delivery.ackAndPublish("results", Message.of("done").priority(3)).sequence());
      assertTrue(delivery.isSettled());
      List<TransactRequest> tries = List.copyOf(server.transactions);
      assertEquals(2, tries.size());
      assertEquals(tries.get(0), tries.get(1));
      assertEquals(32, tries.get(0).getTransactionId().length());
      assertEquals(3, tries.get(0).getPublishes(0).getMessages(0).getPriority());
    }
  }

  @Test
  void anAckThatOutlastsCloseKeepsItsLeaseAndOnlyThat() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      CompletableFuture<Void> acked = closeWithAPendingAck(server, client);
      server.gate.countDown();
      Server.takeNext(server.leaves);
      acked.join();
    }
  }

  @Test
  void closingTheClientEndsASessionThatStillWaitsForAnAck() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      closeWithAPendingAck(server, client);
      client.close(Duration.ZERO);
      Server.takeNext(server.leaves);
    }
  }

  private static CompletableFuture<Void> closeWithAPendingAck(Server server, Client client) throws Exception {
    server.streams = new LinkedBlockingQueue<>();
    Subscription subscription = client.withDeadline(Duration.ofHours(1)).subscribe("q");
    Server.takeNext(server.streams).deliver("acked", "held", "buffered");
    CompletableFuture<Void> acked = subscription.next().orElseThrow().ackAsync();
    Delivery held = subscription.next().orElseThrow();
    subscription.close();
    assertTrue(server.leaves.isEmpty(), "it has left the session before the ack");
    SubscribeRequest closing = Server.takeNext(server.streams).request();
    assertTrue(closing.getClosing() && held.isLost());
    assertEquals(List.of("acked"), closing.getReceiptsList());
    return acked;
  }

  @Test
  void aDelayIsClampedAndAMissingReasonIsEmpty() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      client.receive("q", 1, Duration.ZERO).get(0).snooze(Duration.ofSeconds(Long.MAX_VALUE));
      NackRequest snooze = Server.takeNext(server.nacks);
      assertTrue(snooze.getSnooze());
      assertEquals(Duration.ofDays(30), Times.duration(snooze.getDelay()));
      client.receive("q", 1, Duration.ZERO).get(0).nack(Nack.after(Duration.ofMillis(-1)));
      assertEquals(Duration.ZERO, Times.duration(Server.takeNext(server.nacks).getDelay()));
      client.receive("q", 1, Duration.ZERO).get(0).deadLetter(null);
      assertEquals("", Server.takeNext(server.nacks).getReason());
    }
  }

  @Test
  void aSettlementCallbackMayBlockWithoutDeadlock() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      Delivery first = subscription.next().orElseThrow();
      List<Delivery> others =
          Stream.generate(() -> client.receive("q", 1, Duration.ZERO).get(0)).limit(3).toList();
      List<CompletableFuture<Void>> settled = new ArrayList<>();
      CompletableFuture<Boolean> waited = new CompletableFuture<>();
      first.ackAsync().thenRun(() -> {
        client.receive("q", 1, Duration.ZERO).get(0).ack();
        subscription.close();
        waited.complete(settled.stream().allMatch(CompletableFuture::isDone));
      });
      settled.add(others.get(0).ackAsync());
      settled.add(others.get(1).nackAsync(Nack.withBackoff()));
      settled.add(others.get(2).ackAsync());
      server.gate.countDown();
      assertTrue(waited.get(60, TimeUnit.SECONDS), "it did not wait for the others");
    }
  }

  @Test
  void aReasonIsTruncatedToOneKibibyteAtACharacterBoundary() {
    assertEquals("short", reason("short"));
    assertEquals("x".repeat(1_024), reason("x".repeat(5_000)));
    assertEquals("x" + "🔥".repeat(255), reason("x" + "🔥".repeat(500)));
    assertEquals("a?", reason("a\ud83d"));
  }

  @Test
  void aSettlementUsesTheDeadlineOfTheReceivingClient() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      Delivery first = client.withDeadline(Duration.ofHours(1)).receive("q", 1, Duration.ZERO).get(0);
      Delivery second = client.withDeadline(Duration.ofMinutes(10)).receive("q", 1, Duration.ZERO).get(0);
      Delivery third = client.receive("q", 1, Duration.ZERO).get(0);
      for (Delivery delivery : List.of(first, second, third)) {
        delivery.ack();
      }
      // It lies between the other deadlines, however slow this machine is.
      List<Long> left = List.copyOf(server.ackSeconds);
      assertTrue(left.get(0) > 600 && left.get(1) <= 600 && left.get(1) > 30
          && left.get(2) <= 30, left.toString());
    }
  }

  private static String reason(String message) {
    return Nack.toDeadLetters(message).reason();
  }
}
