package bbq.client;

import static bbq.client.Fixtures.failureOf;
import static bbq.client.Fixtures.inBackground;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.peek;
import static bbq.client.Fixtures.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Relay.Call;
import bbq.v1.DeleteQueueRequest;
import bbq.v1.PurgeQueueRequest;
import com.google.protobuf.Any;
import com.google.rpc.RetryInfo;
import io.grpc.InsecureServerCredentials;
import io.grpc.Status;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests connecting, the rule for repeating a call, and what a client leaves behind. */
@Timeout(300)
class ConnectionTest {
  private static final Any RETRY_NOW = Any.pack(RetryInfo.getDefaultInstance());

  @Test
  void withoutAServerACallIsUnprocessedAndNamesTheRemedy() throws IOException {
    Profile profile = Profile.of(unusedUrl(), null, null);
    CallException refused =
        assertThrows(CallException.class, () -> Client.connect(profile, Duration.ZERO));
    assertTrue(refused.getMessage().contains("bbq serve"), refused.getMessage());
    try (Client client = Client.connectLazily(profile)) {
      Client impatient = client.withDeadline(Duration.ofMillis(300));
      CallException error = assertThrows(CallException.class, () -> impatient.publish("q", "x"));
      assertTrue(
          error.isUnprocessed() && error.getMessage().endsWith("nothing was stored"),
          error.toString());
    }
  }

  @Test
  void allowPlaintextReachesAnyHostByItsNameWithoutCredentials() throws IOException {
    try (Relay relay = new Relay()) {
      // 0.0.0.0 does not count as loopback, but the kernel connects it to this machine.
      String authority = "0.0.0.0:" + relay.port();
      Profile profile = Profile.of("http://" + authority, "missing.pem", null);
      try (Client client = Client.connect(profile.withAllowPlaintext(true))) {
        client.publish(newQueue(), "x");
      }
      Call call = relay.calls("Publish").get(0);
      assertEquals(authority, call.authority());
      assertNull(call.header("authorization"));
    }
  }

  @Test
  void anUntrustedCertificateFailsCallsAndWorkersAtOnce() throws IOException {
    Profile real = Fixtures.server().profile();
    Profile untrusting =
        Profile.of(unusedUrl() + "," + real.url(), Fixtures.pem("ours.pem"), real.token());
    try (Client client = Client.connectLazily(untrusting).withDeadline(Duration.ofHours(1))) {
      String said = assertThrows(CallException.class, () -> client.publish("q", "x")).getMessage();
      assertTrue(said.contains("`ca`"), said);
      assertThrows(CallException.class, () -> client.work("q", job -> {}));
    }
  }

  @Test
  void anAddressThatRefusesOrIsSilentIsSkipped() throws IOException {
    try (ServerSocket silent = new ServerSocket(0, 1, InetAddress.getLoopbackAddress());
        Relay relay = new Relay()) {
      String urls = unusedUrl() + ",http://127.0.0.1:" + silent.getLocalPort() + "," + relay.url();
      try (Client client = Client.connect(Profile.of(urls, null, null), Duration.ZERO)) {
        assertEquals(1, client.publish(newQueue(), "x").sequence());
      }
    }
  }

  @Test
  void aNodeWithoutALeaderIsLeft() throws IOException {
    try (Relay first = new Relay();
        Relay second = new Relay();
        Client client = Client.connect(Profile.of(first.url() + "," + second.url(), null, null))) {
      first.once(
          "Publish",
          call -> call.fail(Fixtures.rejection(Status.Code.UNAVAILABLE, "NO_LEADER", RETRY_NOW)));
      client.publish(newQueue(), "x");
      assertEquals(1, second.calls("Publish").size());
    }
  }

  @Test
  void aCallThatTimesOutAfterNoLeaderReportsThat() throws Exception {
    try (Relay relay = new Relay();
        Client client = relay.client()) {
      BlockingQueue<Call> held = relay.hold("Publish");
      var published =
          inBackground(() -> client.withDeadline(Duration.ofSeconds(5)).publish("q", "x"));
      next(held).fail(Fixtures.rejection(Status.Code.UNAVAILABLE, "NO_LEADER", RETRY_NOW));
      next(held);
      CallException error = failureOf(published);
      assertTrue(error.hasReason("NO_LEADER") && !error.isUnprocessed(), error.toString());
    }
  }

  @Test
  void aPublishWhoseAnswerIsLostIsStoredOnce() throws IOException {
    String queue = newQueue();
    try (Relay relay = new Relay();
        Client client = relay.client()) {
      relay.once("Publish", Call::loseAnswer);
      assertEquals(1, client.publish(queue, "x").sequence());
      assertEquals(List.of(2, 1), List.of(relay.calls("Publish").size(), peek(queue).size()));
    }
  }

  @Test
  void aRepeatedDeleteSucceedsButAPurgeIsNotRepeated() throws IOException {
    String queue = newQueue();
    try (Relay relay = new Relay();
        Client client = relay.client()) {
      relay.once("PurgeQueue", Call::loseAnswer);
      PurgeQueueRequest purge = PurgeQueueRequest.newBuilder().setName(queue).build();
      assertFalse(
          assertThrows(CallException.class, () -> client.admin(calls -> calls.purgeQueue(purge)))
              .isUnprocessed());
      relay.once("DeleteQueue", Call::loseAnswer);
      DeleteQueueRequest delete = DeleteQueueRequest.newBuilder().setName(queue).build();
      client.admin(calls -> calls.deleteQueue(delete));
      assertThrows(CallException.class, () -> client.admin(calls -> calls.deleteQueue(delete)));
    }
  }

  @Test
  void theAttemptsOfAdminCallsAndCancellationsAreNumbered() throws IOException {
    String queue = newQueue();
    try (Relay relay = new Relay();
        Client client = relay.client()) {
      client.publish(queue, Message.of("x").id("job"));
      relay.once("CancelMessage", Call::loseAnswer);
      client.cancelMessage(queue, "job");
      relay.once("DeleteQueue", Call::loseAnswer);
      client.admin(
          calls -> calls.deleteQueue(DeleteQueueRequest.newBuilder().setName(queue).build()));
      List<String> headers =
          Stream.of("Publish", "CancelMessage", "DeleteQueue")
              .flatMap(method -> relay.calls(method).stream())
              .map(call -> call.header("bbq-attempt"))
              .toList();
      String cancel = headers.get(1).split("\\.")[0];
      String delete = headers.get(3).split("\\.")[0];
      assertEquals(
          Arrays.asList(null, cancel + ".1", cancel + ".2", delete + ".1", delete + ".2"), headers);
      assertNotEquals(cancel, delete);
    }
  }

  @Test
  void goAwayFailsNoCallAndEndsNoStream() throws IOException {
    String queue = newQueue();
    try (Relay relay = new Relay();
        Client client = relay.client();
        Subscription jobs = client.subscribe(queue)) {
      for (long sequence = 1; sequence <= 10; sequence++) {
        relay.goAway(InsecureServerCredentials.create());
        assertEquals(sequence, client.publish(queue, "x").sequence());
        jobs.next().orElseThrow().ack();
      }
      assertEquals(
          List.of(10, 1), List.of(relay.calls("Publish").size(), relay.calls("Subscribe").size()));
    }
  }

  @Test
  void aCallThatLosesTheRaceWithGoAwayIsRepeatedWithoutAPause() {
    CallException lost = CallException.from(Status.UNAVAILABLE.asRuntimeException());
    for (int i = 0; i < 100; i++) {
      assertEquals(Duration.ZERO, new Backoff().next(lost));
    }
  }

  @Test
  void closeWaitsForAPublishAndEndsAPollAndLaterCalls() throws Exception {
    String queue = newQueue();
    try (Relay relay = new Relay()) {
      Client client = relay.client();
      BlockingQueue<Call> polls = relay.hold("Receive");
      BlockingQueue<Call> publishes = relay.hold("Publish");
      var polled = inBackground(() -> client.receive(queue, 1, Duration.ofSeconds(60)));
      var published = inBackground(() -> client.publish(queue, "x").sequence());
      next(polls);
      Call publish = next(publishes);
      var closed = CompletableFuture.runAsync(client::close, Threads::run);
      assertEquals(Status.Code.CANCELLED, failureOf(polled).code());
      publish.forward();
      assertEquals(1, published.get());
      closed.get();
      CallException late = assertThrows(CallException.class, () -> client.publish(queue, "x"));
      assertTrue(late.code() == Status.Code.CANCELLED && late.isUnprocessed(), late.toString());
    }
  }

  @Test
  void droppedClientsLeaveNoSocketAndNoThread() throws IOException {
    String queue = newQueue();
    try (Relay relay = new Relay()) {
      long before = threads();
      for (int i = 0; i < 30; i++) {
        useAndDrop(relay.client(), queue);
      }
      until(
          "the sockets are closed",
          () -> {
            System.gc();
            return relay.openConnections.get() == 0;
          });
      // The shared timer and a call's thread may still serve the other tests' clients.
      until("the threads have ended", () -> threads() <= before + 2);
    }
  }

  private static void useAndDrop(Client client, String queue) {
    client.publisher(queue).publish("x").join();
    client.receive(queue, 1, Duration.ofSeconds(60)).get(0).ack();
    client.subscribe(queue).close();
  }

  private static long threads() {
    return Thread.getAllStackTraces().keySet().stream()
        .filter(one -> one.getName().startsWith("bbq-"))
        .count();
  }

  private static String unusedUrl() throws IOException {
    try (ServerSocket socket = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      return "http://127.0.0.1:" + socket.getLocalPort();
    }
  }
}
