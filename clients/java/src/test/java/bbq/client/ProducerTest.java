package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.PublishRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests the sequence numbers, retries and error messages of publishes. */
@Timeout(300)
class ProducerTest {
  @Test
  void aRetriedPublishKeepsItsSequenceNumber() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      client.publish("q", "a");
      server.failures.add(Status.UNAVAILABLE.asRuntimeException());
      server.failures.add(Status.UNAVAILABLE.asRuntimeException());
      client.publish("q", "b");
      client.publish("q", "c");
      assertEquals(List.of("1/1", "2/2", "2/2", "2/2", "3/3"), List.copyOf(server.calls));
    }
  }

  @Test
  void theFirstUnconfirmedSequenceAdvancesOnlyAfterItsResponse() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      CompletableFuture<Long> first = CompletableFuture.supplyAsync(() -> client.publish("q", "a"));
      assertTrue(server.arrived.await(60, TimeUnit.SECONDS));
      CompletableFuture<Long> second = CompletableFuture.supplyAsync(() -> client.publish("other", "b"));
      while (server.calls.size() < 2) {
        Thread.onSpinWait();
      }
      server.gate.countDown();
      first.get(60, TimeUnit.SECONDS);
      second.get(60, TimeUnit.SECONDS);
      client.publish("q", "c");
      assertEquals(List.of("1/1", "2/1", "3/3"), List.copyOf(server.calls));
    }
  }

  @Test
  void aNamespaceKeepsItsProducerUntilTheServerHasForgottenIt() throws Exception {
    try (Server server = Server.open()) {
      Connection connection = new Connection(Profile.of("http://127.0.0.1:" + server.port(), null, null));
      AtomicLong clock = new AtomicLong();
      Producers producers = new Producers(connection, clock::get);
      for (String queue : List.of("a/q", "b/q", "a/other", "a/q", "b/q")) {
        clock.addAndGet(Duration.ofMinutes(4).toNanos());
        producers.publish(PublishRequest.newBuilder().setQueue(queue).addMessages(Message.of("x").wire()),
            Deadline.after(Duration.ofHours(1)), error -> {});
      }
      connection.close();
      assertEquals(List.of("1/1", "1/1", "2/2", "3/3", "1/1"), List.copyOf(server.calls));
    }
  }

  @Test
  void anErrorSaysWhetherAnythingWasStored() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      server.failures.add(Server.rejection(Status.Code.RESOURCE_EXHAUSTED, "QUEUE_FULL"));
      CallException full = assertThrows(CallException.class, () -> client.publish("q", "a"));
      assertTrue(full.isUnprocessed());
      assertEquals("QUEUE_FULL; nothing was stored", full.getMessage());

      // The first attempt may have stored it, whatever the second one returns.
      server.failures.add(Status.UNAVAILABLE.asRuntimeException());
      server.failures.add(Server.rejection(Status.Code.UNAUTHENTICATED, "BAD_TOKEN"));
      CallException unknown = assertThrows(CallException.class, () -> client.publish("q", "a"));
      assertFalse(unknown.isUnprocessed());
      assertEquals("BAD_TOKEN; it is not known whether anything was stored", unknown.getMessage());
    }
  }

  @Test
  void aPublishIsRetriedOnlyWithinTheDeduplicationWindow() {
    assertTrue(Connection.RetryPolicy.PUBLISH.allowsAfter(Duration.ofMinutes(8)));
    assertFalse(Connection.RetryPolicy.PUBLISH.allowsAfter(Duration.ofMinutes(9)));
    assertFalse(Connection.RetryPolicy.TRANSACTION.allowsAfter(Duration.ofMinutes(55)));
    assertTrue(Connection.RetryPolicy.IDEMPOTENT.allowsAfter(Duration.ofDays(1)));
  }

  @Test
  void aCallIsRetriedUntilItsDeadline() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      for (int i = 0; i < 1_000; i++) {
        server.failures.add(Status.UNAVAILABLE.asRuntimeException());
      }
      long begun = System.nanoTime();
      assertThrows(CallException.class, () -> client.withDeadline(Duration.ofSeconds(5)).publish("q", "a"));
      assertTrue(System.nanoTime() - begun > TimeUnit.SECONDS.toNanos(2), "it gave up early");
      assertEquals(List.of("1/1"), server.calls.stream().distinct().toList());
    }
  }
}
