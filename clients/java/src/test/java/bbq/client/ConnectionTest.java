package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Metadata;
import io.grpc.Status;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.channels.ClosedChannelException;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests connection failures, failover, and the errors of calls that were never sent. */
@Timeout(300)
class ConnectionTest {
  private static final Profile UNREACHABLE = Profile.of("http://127.0.0.1:1", null, null);

  @Test
  void connectFailsWithoutAServer() {
    CallException error =
        unprocessed(Status.Code.UNAVAILABLE, () -> Client.connect(UNREACHABLE, Duration.ZERO));
    assertTrue(
        error.getMessage().contains("is the server running? start it with `bbq serve`"), error.getMessage());
  }

  @Test
  void connectWaitsForAServerThatIsStarting() throws Exception {
    try (Server server = Server.open(); Proxy proxy = new Proxy(0)) {
      Profile profile = Profile.of("http://127.0.0.1:" + proxy.port(), null, null);
      CompletableFuture<Client> connecting = CompletableFuture.supplyAsync(() -> Client.connect(profile));
      assertTrue(proxy.refused.tryAcquire(60, TimeUnit.SECONDS), "nobody came");
      proxy.switchTo(server.port());
      connecting.get(60, TimeUnit.SECONDS).close();
    }
  }

  @Test
  void aLazyClientFailsItsFirstCallAndConnectsOnceTheServerIsUp() throws Exception {
    try (Server server = Server.open();
        Proxy proxy = new Proxy(0);
        Client client = Client.connectLazily(Profile.of("http://127.0.0.1:" + proxy.port(), null, null))) {
      Client hasty = client.withDeadline(Duration.ofSeconds(1));
      unconnected(() -> hasty.publish("q", "x"));
      unconnected(() -> hasty.subscribe("q"));
      proxy.switchTo(server.port());
      assertEquals(1, client.publish("q", "x"));
    }
  }

  @Test
  void anUnansweredConnectionAttemptTimesOutAsUnprocessed() throws Exception {
    try (ServerSocket silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress())) {
      for (String scheme : new String[] {"http", "https"}) {
        Profile profile = Profile.of(scheme + "://127.0.0.1:" + silent.getLocalPort(), null, null);
        CallException error =
            unprocessed(Status.Code.UNAVAILABLE, () -> Client.connect(profile, Duration.ZERO));
        String expected =
            "cannot reach " + profile.url() + ": no answer within 10 s; is the server running there?";
        assertEquals(expected, error.getMessage());
      }
    }
  }

  @Test
  void aCallWithoutAConnectionByItsDeadlineIsUnprocessed() throws Exception {
    try (ServerSocket silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
        Client client =
            Client.connectLazily(Profile.of("https://127.0.0.1:" + silent.getLocalPort(), null, null))) {
      Client hasty = client.withDeadline(Duration.ofMillis(50));
      String publishing =
          unprocessed(Status.Code.DEADLINE_EXCEEDED, () -> hasty.publish("q", "x")).getMessage();
      assertTrue(publishing.endsWith("before the deadline; nothing was stored"), publishing);
      String subscribing =
          unprocessed(Status.Code.DEADLINE_EXCEEDED, () -> hasty.subscribe("q")).getMessage();
      assertTrue(subscribing.endsWith("before the deadline"), subscribing);
    }
  }

  @Test
  void aSubscriptionRetriesIfItsFirstStreamMeetsADrainingServer() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      server.refusals.set(2);
      try (Subscription subscription = client.subscribe("q")) {
        assertEquals("r1", subscription.next(Duration.ofSeconds(60)).orElseThrow().receipt());
      }
    }
  }

  @Test
  void aRejectedCertificateFailsSubscriptionsAndCallsWithoutARetry() throws Exception {
    try (Server server = Server.secure("ours"); Server other = Server.secure("another"); Proxy proxy =
        new Proxy(server.port())) {
      Profile profile = Profile.of("https://127.0.0.1:" + proxy.port(), Server.pem("ours.pem"), null);
      try (Client client = Client.connect(profile);
          Subscription subscription = client.subscribe("q")) {
        subscription.next();
        proxy.switchTo(other.port());
        refused(unprocessed(Status.Code.UNAVAILABLE, subscription::next));
        refused(unprocessed(Status.Code.UNAVAILABLE, () -> client.publish("q", "x")));
        refused(unprocessed(Status.Code.UNAVAILABLE, () -> Client.connect(profile)));
      }
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {"publish", "ack"})
  void closeEndsALongPollAndWaitsForAStartedWrite(String write) throws Exception {
    try (Server server = Server.gated()) {
      server.polled = new CountDownLatch(1);
      Client client = server.client();
      Client patient = client.withDeadline(Duration.ofMinutes(10));
      Future<?> poll = started(() -> patient.receive("q", 1, Duration.ofMinutes(1)));
      Future<?> written;
      if (write.equals("publish")) {
        written = started(() -> patient.publish("q", "x"));
        server.arrived.await();
      } else {
        written = started(() -> patient.ack("q", List.of("r1")));
        Server.takeNext(server.acks);
      }
      server.polled.await();
      Future<?> closed = started(() -> client.close(Duration.ofMinutes(10)));
      String said = assertThrows(ExecutionException.class, poll::get).getCause().getMessage();
      assertTrue(said.startsWith("the client was closed"), said);
      assertFalse(client.isClosed());
      server.gate.countDown();
      written.get();
      closed.get();
    }
  }

  private static Future<?> started(Runnable work) {
    return CompletableFuture.runAsync(work, task -> new Thread(task).start());
  }

  @Test
  void callsAfterCloseAreUnprocessedAndCancelledOnesAreUnknown() throws Exception {
    try (Server server = Server.gated()) {
      Client client = server.client();
      CompletableFuture<Long> cut = CompletableFuture.supplyAsync(() -> client.publish("q", "x"));
      assertTrue(server.arrived.await(60, TimeUnit.SECONDS), "nothing was published");
      client.close(Duration.ofMillis(100));
      CallException error = (CallException)
          assertThrows(ExecutionException.class, () -> cut.get(60, TimeUnit.SECONDS)).getCause();
      assertEquals(Status.Code.CANCELLED, error.code());
      assertFalse(error.isUnprocessed());
      assertEquals(
          "the client was closed before the response arrived; it is not known whether anything was stored",
          error.getMessage());
      unprocessed(Status.Code.CANCELLED, () -> client.publish("q", "x"));
      unprocessed(Status.Code.CANCELLED, () -> client.publisher("q").publish("x"));
      server.gate.countDown();
    }
  }

  @Test
  void aNodeThatRefusesConnectionsIsSkipped() throws Exception {
    try (Server server = Server.open(); Client client =
        Client.connect(nodes("http://127.0.0.1:1", server), Duration.ZERO)) {
      assertEquals(1, client.publish("q", "x"));
    }
  }

  @Test
  void theNextNodeIsTriedInParallelWithASilentOne() throws Exception {
    try (ServerSocket silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
        Server server = Server.open();
        Client client =
            Client.connect(nodes("https://127.0.0.1:" + silent.getLocalPort(), server), Duration.ZERO)) {
      assertEquals(1, client.publish("q", "x"));
    }
  }

  @Test
  void aLostNodeFailsOverToTheNext() throws Exception {
    try (Server first = Server.open(); Server second = Server.open(); Proxy proxy = new Proxy(first.port());
        Client client = Client.connect(nodes("http://127.0.0.1:" + proxy.port(), second))) {
      client.publish("q", "x");
      while (second.publishes.isEmpty()) {
        // A call made before grpc-java notices the loss would wait for the same node.
        proxy.switchTo(first.port());
        client.publish("q", "y");
      }
    }
  }

  @Test
  void aSilentNodeIsReplacedByTheNext() throws Exception {
    try (Server first = Server.open(); Server second = Server.open(); Proxy proxy = new Proxy(first.port());
        Proxy later = new Proxy(0); Client client = Client.connect(nodes(proxy.port(), later.port()))) {
      later.switchTo(second.port());
      client.publish("q", "x");
      assertTrue(first.probes.tryAcquire(3, 60, TimeUnit.SECONDS), "it was not asked whether it lives");
      proxy.blackhole();
      client.withDeadline(Duration.ofSeconds(15)).publish("q", "y");
      assertEquals(List.of(List.of("y")), List.copyOf(second.publishes));
    }
  }

  @Test
  void backoffLeavesTimeForAnotherAttempt() {
    CallException lost = CallException.unreachable("http://h", Duration.ofSeconds(2));
    for (int i = 0; i < 100; i++) {
      assertTrue(new Backoff().within(Duration.ofMillis(60), lost).orElseThrow().toMillis() <= 30);
    }
    assertTrue(new Backoff().within(Duration.ofMillis(50), lost).isEmpty());
  }

  @Test
  void connectingFailsIfNoNodeCanBeReached() {
    Profile nobody = Profile.of("http://127.0.0.1:1,http://127.0.0.1:2", null, null);
    CallException error = unprocessed(Status.Code.UNAVAILABLE, () -> Client.connect(nobody, Duration.ZERO));
    assertTrue(error.getMessage().contains("is the server running?"), error.getMessage());
  }

  @Test
  void aNodeWithoutALeaderIsAbandoned() throws Exception {
    Metadata noLeader = new Metadata();
    noLeader.put(Metadata.Key.of("bbq-leader", Metadata.ASCII_STRING_MARSHALLER), "");
    try (Server first = Server.open();
        Server second = Server.open();
        Proxy later = new Proxy(0);
        Client client = Client.connect(nodes(first.port(), later.port()))) {
      later.switchTo(second.port());
      first.failures.add(Status.UNAVAILABLE.asRuntimeException(noLeader));
      client.publish("q", "x");
      client.publish("q", "y");
      assertEquals(List.of(List.of("x")), List.copyOf(first.publishes));
      assertEquals(List.of(List.of("x"), List.of("y")), List.copyOf(second.publishes));
    }
  }

  @Test
  void aConnectionThatBreaksDuringAWriteIsRetryable() {
    Status broken = Status.UNKNOWN.withDescription("channel closed").withCause(new ClosedChannelException());
    CallException error = CallException.from(broken.asRuntimeException());
    assertTrue(Connection.RetryPolicy.IDEMPOTENT.allows(error));
    assertFalse(error.isUnprocessed());
  }

  @Test
  void aSilentConnectionKeepsItsStreamIfItSpeaksBeforeANewOneConnects() throws Exception {
    try (Server server = Server.scripted(); Proxy proxy = new Proxy(server.port());
        Proxy other = new Proxy(0);
        Client client = Client.connect(nodes(proxy.port(), other.port()));
        Subscription subscription = client.subscribe("q")) {
      Server.ServerStream stream = Server.takeNext(server.streams);
      proxy.freeze();
      other.refused.drainPermits();
      assertTrue(other.refused.tryAcquire(3, 60, TimeUnit.SECONDS), "no new connection was raced");
      proxy.thaw();
      stream.deliver("r1");
      assertEquals("r1", subscription.next(Duration.ofSeconds(60)).orElseThrow().text());
      assertTrue(server.streams.isEmpty());
    }
  }

  @Test
  void aCertificateErrorBeatsARefusedConnectionInEitherOrder() throws Exception {
    try (Server server = Server.secure("another")) {
      String wrong = "https://127.0.0.1:" + server.port();
      for (String url : List.of(wrong + ",https://127.0.0.1:1", "https://127.0.0.1:1," + wrong)) {
        Profile profile = Profile.of(url, Server.pem("ours.pem"), null);
        refused(unprocessed(Status.Code.UNAVAILABLE, () -> Client.connect(profile)));
      }
    }
  }

  /** Tests open the second port late, because on a busy machine it could win the first race. */
  private static Profile nodes(int first, int second) {
    return Profile.of("http://127.0.0.1:" + first + ",http://127.0.0.1:" + second, null, null);
  }

  private static Profile nodes(String first, Server second) {
    return Profile.of(first + ", http://127.0.0.1:" + second.port(), null, null);
  }

  private static CallException unprocessed(Status.Code code, Executable call) {
    CallException error = assertThrows(CallException.class, call);
    assertEquals(code, error.code(), error.getMessage());
    assertTrue(error.isUnprocessed(), error.getMessage());
    return error;
  }

  /** The deadline may pass between two connection attempts or during one. */
  private static void unconnected(Executable call) {
    CallException error = assertThrows(CallException.class, call);
    assertTrue(Set.of(Status.Code.UNAVAILABLE, Status.Code.DEADLINE_EXCEEDED).contains(error.code()),
        error.getMessage());
    assertTrue(error.isUnprocessed(), error.getMessage());
  }

  private static void refused(CallException error) {
    String first = error.getMessage().lines().findFirst().orElseThrow();
    assertTrue(first.contains("the profile's `ca` (or BBQ_CA_FILE) did not sign this server's certificate"),
        error.getMessage());
    assertFalse(first.contains("io exception"), first);
    assertFalse(Connection.RetryPolicy.IDEMPOTENT.allows(error));
  }
}
