package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.PublishCall;
import bbq.v1.PublishRequest;
import io.grpc.Context;
import io.grpc.Status;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests which publishes share a call. Each test starts with a call to the queue {@code q} in flight. */
@Timeout(300)
class PublishBatcherTest {
  private static final Duration LONG = Duration.ofHours(1);
  private Server server;
  private Client client;
  private PublishCall first;

  private record Caller(Thread thread, CompletableFuture<Object> result) {
    Object value() {
      return Client.await(result);
    }

    CallException error() {
      return assertThrows(CallException.class, this::value);
    }

    CallException interrupt() {
      thread.interrupt();
      return error();
    }
  }

  @BeforeEach
  void begin() throws Exception {
    server = Server.open();
    server.unansweredPublishes = new LinkedBlockingQueue<>();
    client = Client.connectLazily(profile(), LONG).withDeadline(LONG);
    start(() -> client.publish("q", "first"));
    first = called("first");
  }

  @AfterEach
  void end() {
    client.close(Duration.ZERO);
    server.close();
  }

  @Test
  void waitingMessagesShareOneCallWhoseRetryIsIdenticalEvenIfACallerHasLeft() throws Exception {
    Caller a = add("a");
    Caller b = add("b");
    Caller c = add("c");
    first.confirm();
    PublishCall lost = called("a", "b", "c");
    assertFalse(a.interrupt().isUnprocessed());
    lost.answer().onError(Status.UNAVAILABLE.asRuntimeException());
    PublishCall again = called("a", "b", "c");
    assertEquals(lost.request(), again.request());
    again.confirm();
    assertEquals(List.of(2L, 3L), List.of(b.value(), c.value()));
  }

  @Test
  void otherTargetsLargeMessagesAndAtomicBatchesDoNotWait() throws Exception {
    String large = "x".repeat(64 * 1024);
    start(() -> client.publish("other", "a"));
    called("a");
    start(() -> client.publishToTopic("q", "one", Message.of("b")));
    called("b");
    start(() -> client.publishToTopic("q", "two", Message.of("c")));
    called("c");
    start(() -> client.publishAll("q", List.of(Message.of("d"))));
    called("d");
    start(() -> client.publish("q", large));
    called(large);
    first.confirm();
    start(() -> client.publish("q", "e"));
    called("e");
  }

  @Test
  void aPublishBehindAStuckCallGetsACallOfItsOwnAndIsSentOnce() throws Exception {
    try (Client impatient = Client.connectLazily(profile(), Duration.ofMillis(1)).withDeadline(LONG)) {
      Caller ahead = start(() -> impatient.publish("q", "stuck"));
      PublishCall stuck = called("stuck");
      Caller behind = start(() -> impatient.publish("q", "behind"));
      PublishCall lost = called("behind");
      lost.answer().onError(Status.UNAVAILABLE.asRuntimeException());
      PublishCall again = called("behind");
      assertEquals(lost.request(), again.request());
      again.confirm();
      behind.value();
      stuck.confirm();
      ahead.value();
      start(() -> impatient.publish("q", "next"));
      called("next").confirm();
    }
  }

  @Test
  void aCallHasAtMostOneMebibyte() throws Exception {
    IntStream.range(0, 20).forEach(i -> add("x".repeat(60_000)));
    first.confirm();
    for (int count : List.of(17, 3)) {
      PublishCall call = Server.takeNext(server.unansweredPublishes);
      assertEquals(count, call.request().getMessagesCount());
      call.confirm();
    }
  }

  @Test
  void aMessageWhoseCallerGivesUpBeforeItsCallIsNotSent() throws Exception {
    Client hasty = client.withDeadline(Duration.ZERO);
    CallException expired = assertThrows(CallException.class, () -> hasty.publish("q", "expired"));
    assertEquals(Status.Code.DEADLINE_EXCEEDED, expired.code());
    CallException interrupted = add("interrupted").interrupt();
    Context.CancellableContext context = Context.ROOT.withCancellation();
    Caller cancelled = waiting(() -> {
      context.attach();
      return client.publish("q", "cancelled");
    });
    context.cancel(null);
    for (CallException error : List.of(expired, interrupted, cancelled.error())) {
      assertTrue(error.getMessage().endsWith("; nothing was stored"), error.getMessage());
    }
    add("a");
    first.confirm();
    called("a");
  }

  @Test
  void aCallerThatTimesOutBehindARetriedCallGetsItsError() throws Exception {
    first.answer().onError(Server.rejection(Status.Code.UNAVAILABLE, "LEADER_CHANGED"));
    called("first");
    Client hasty = client.withDeadline(Duration.ZERO);
    assertEquals("LEADER_CHANGED; nothing was stored",
        assertThrows(CallException.class, () -> hasty.publish("q", "a")).getMessage());
  }

  @Test
  void aSharedCallHasTheLatestDeadlineAndEndsWithItsLastCaller() throws Exception {
    Client shorter = client.withDeadline(Duration.ofMinutes(10));
    List<Caller> callers =
        List.of(waiting(() -> shorter.publish("q", "a")), add("b"), waiting(() -> shorter.publish("q", "c")));
    first.confirm();
    assertTrue(called("a", "b", "c").timeLeft().toMinutes() > 10);
    add("d");
    callers.forEach(Caller::interrupt);
    called("d");
  }

  @Test
  void anInvalidMessageFailsAloneAndHoldsUpNoOtherPublish() throws Exception {
    List<Caller> callers = Stream.of("bad", "a", "b").map(this::add).toList();
    first.confirm();
    Throwable invalid = Server.rejection(Status.Code.INVALID_ARGUMENT, "INVALID_FIELD");
    called("bad", "a", "b").answer().onError(invalid);
    Map<String, PublishCall> halves = concurrent("bad", "a b");
    Caller later = start(() -> client.publish("q", "later"));
    called("later").confirm();
    assertEquals(1L, later.value());
    halves.get("a b").confirm();
    assertEquals(List.of(1L, 2L), List.of(callers.get(1).value(), callers.get(2).value()));
    halves.get("bad").answer().onError(invalid);
    assertEquals("INVALID_FIELD; nothing was stored", callers.get(0).error().getMessage());
  }

  @ParameterizedTest
  @ValueSource(strings = {"QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"})
  void aMessageWithoutRoomFailsOnlyItsOwnCaller(String reason) throws Exception {
    List<Caller> callers = Stream.of("a", "rejected", "b").map(this::add).toList();
    first.confirm();
    Throwable full = Server.rejection(Status.Code.RESOURCE_EXHAUSTED, reason);
    called("a", "rejected", "b").answer().onError(full);
    called("a").confirm();
    called("b", "rejected").answer().onError(full);
    called("b").confirm();
    called("rejected").answer().onError(full);
    assertEquals(reason + "; nothing was stored", callers.get(1).error().getMessage());
    assertEquals(List.of(1L, 1L), List.of(callers.get(0).value(), callers.get(2).value()));
  }

  @Test
  void aFullQueueBehindATopicFailsOnlyTheMessagesForIt() throws Exception {
    start(() -> client.publishToTopic("t", "", Message.of("first")));
    PublishCall ahead = called("first");
    List<Caller> callers = Stream.of("a", "b")
        .map(to -> waiting(() -> client.publishToTopic("t", "", Message.of(to).attribute("to", to))))
        .toList();
    ahead.confirm();
    Throwable full = Server.rejection(Status.Code.RESOURCE_EXHAUSTED, "QUEUE_FULL");
    called("a", "b").answer().onError(full);
    Map<String, PublishCall> parts = concurrent("a", "b");
    parts.get("a").answer().onError(full);
    callers.get(0).error();
    parts.get("b").confirm();
    callers.get(1).value();
  }

  @Test
  void aFullQueueIsAskedAgainOnlyForPossibleDuplicates() throws Exception {
    List<Caller> refused = Stream.of("a", "b", "c").map(this::add).toList();
    Caller duplicate = waiting(() -> client.publish("q", Message.of("d").deduplicationId("id")));
    first.confirm();
    Throwable full = Server.rejection(Status.Code.RESOURCE_EXHAUSTED, "QUEUE_FULL");
    called("a", "b", "c", "d").answer().onError(full);
    Map<String, PublishCall> groups = concurrent("a b c", "d");
    groups.get("a b c").answer().onError(full);
    called("a").answer().onError(full);
    groups.get("d").confirm();
    refused.forEach(caller -> assertEquals("QUEUE_FULL; nothing was stored", caller.error().getMessage()));
    assertEquals(1L, duplicate.value());
  }

  @Test
  void anInvalidMessageFailsAloneAfterALostResponseToo() throws Exception {
    List<Caller> callers = List.of(add("bad"), add("a"));
    first.confirm();
    Throwable invalid = Server.rejection(Status.Code.INVALID_ARGUMENT, "INVALID_FIELD");
    called("bad", "a").answer().onError(Status.UNAVAILABLE.asRuntimeException());
    called("bad", "a").answer().onError(invalid);
    Map<String, PublishCall> halves = concurrent("bad", "a");
    halves.get("a").confirm();
    halves.get("bad").answer().onError(invalid);
    assertEquals(1L, callers.get(1).value());
    assertEquals(Status.Code.INVALID_ARGUMENT, callers.get(0).error().code());
  }

  @ParameterizedTest
  @ValueSource(strings = {"QUEUE_FULL", "TOO_MANY_DELAYED_MESSAGES"})
  void messagesThatMayHaveBeenStoredAreNotSentInANewRequest(String reason) throws Exception {
    List<Caller> callers = List.of(add("a"), add("b"));
    first.confirm();
    called("a", "b").answer().onError(Status.UNAVAILABLE.asRuntimeException());
    called("a", "b").answer().onError(Server.rejection(Status.Code.RESOURCE_EXHAUSTED, reason));
    start(() -> client.publish("q", "c"));
    called("c");
    callers.forEach(caller -> assertFalse(caller.error().isUnprocessed()));
  }

  @Test
  void closeWaitsForAMessageThatHasNoCallYet() throws Exception {
    Caller a = add("a");
    Caller closing = waiting(() -> {
      client.close(LONG);
      return "closed";
    });
    first.confirm();
    called("a").confirm();
    assertEquals(List.of(1L, "closed"), List.of(a.value(), closing.value()));
  }

  @Test
  void anIdleTargetHasNoState() throws Exception {
    Connection connection = new Connection(profile());
    try {
      PublishBatcher batcher =
          new PublishBatcher(connection, new Producers(connection, System::nanoTime), LONG);
      PublishRequest queue = PublishRequest.newBuilder().setQueue("q").build();
      Supplier<Object> publish =
          () -> batcher.publish(queue, Message.of("a"), Tracing.NONE, Deadline.after(LONG));
      start(publish);
      PublishCall alone = called("a");
      waiting(publish);
      alone.confirm();
      called("a").confirm();
      while (batcher.targets() > 0 && !Thread.currentThread().isInterrupted()) {
        Thread.yield();
      }
      assertEquals(0, batcher.targets());
    } finally {
      connection.close();
    }
  }

  private Profile profile() {
    return Profile.of("http://127.0.0.1:" + server.port(), null, null);
  }

  private Caller add(String body) {
    return waiting(() -> client.publish("q", body));
  }

  /** Returns once the caller waits for a shared call. */
  private static Caller waiting(Supplier<Object> work) {
    Caller caller = start(work);
    while (caller.thread().getState() != Thread.State.TIMED_WAITING && caller.thread().isAlive()) {
      Thread.yield();
    }
    return caller;
  }

  private static Caller start(Supplier<Object> work) {
    CompletableFuture<Object> result = new CompletableFuture<>();
    Thread thread = new Thread(() -> result.completeAsync(work, Runnable::run));
    thread.start();
    return new Caller(thread, result);
  }

  private PublishCall called(String... bodies) throws InterruptedException {
    PublishCall call = Server.takeNext(server.unansweredPublishes);
    assertEquals(List.of(bodies), bodiesOf(call));
    return call;
  }

  /** Waits for calls that arrive in any order. Each is named by its bodies, joined with spaces. */
  private Map<String, PublishCall> concurrent(String... names) throws InterruptedException {
    Map<String, PublishCall> calls = new HashMap<>();
    for (int i = 0; i < names.length; i++) {
      PublishCall call = Server.takeNext(server.unansweredPublishes);
      calls.put(String.join(" ", bodiesOf(call)), call);
    }
    assertEquals(Set.of(names), calls.keySet());
    return calls;
  }

  private static List<String> bodiesOf(PublishCall call) {
    return call.request().getMessagesList().stream().map(each -> each.getBody().toStringUtf8()).toList();
  }
}
