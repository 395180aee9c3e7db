package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.failureOf;
import static bbq.client.Fixtures.inBackground;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.until;
import static bbq.client.Fixtures.untilCounts;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Relay.Call;
import bbq.v1.PublishRequest;
import io.grpc.Status;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/**
 * Tests how single messages share calls, through {@code publish} and through a {@link Publisher}.
 */
@Timeout(300)
class PublishTest {
  private final String queue = newQueue();
  private Relay relay;
  private Client client;

  @BeforeEach
  void connect() throws IOException {
    relay = new Relay();
    client = relay.client().withDeadline(Duration.ofHours(1));
  }

  @AfterEach
  void close() {
    client.close();
    relay.close();
  }

  /** So on a link with long round trips, each takes one. */
  @Test
  void aPublishDoesNotWaitForTheAnswerToAnother() throws Exception {
    BlockingQueue<Call> held = relay.hold("Publish");
    List<CompletableFuture<Long>> results = new ArrayList<>();
    List<Call> inFlight = new ArrayList<>();
    for (int i = 0; i < 10; i++) {
      results.add(inBackground(() -> client.publish(queue, "x").sequence()));
      inFlight.add(next(held));
    }
    inFlight.forEach(Call::forward);
    assertEquals(10, results.stream().map(CompletableFuture::join).distinct().count());
  }

  @Test
  void aMessageWaitsOnlyForItsOwnOrderingKeyAndIsNotSentOnceItsCallerHasGivenUp() throws Exception {
    String ordered = newQueue(new QueueSettings().ordering(QueueSettings.Ordering.BY_KEY));
    BlockingQueue<Call> held = relay.hold("Publish");
    var first = inBackground(() -> client.publish(ordered, Message.of("a1").orderingKey("a")));
    Call firstCall = next(held);
    relay.pass("Publish");
    client.publish(ordered, Message.of("b1").orderingKey("b"));
    Message second = Message.of("a2").orderingKey("a");
    Client impatient = client.withDeadline(Duration.ofMillis(200));
    CallException error =
        assertThrows(CallException.class, () -> impatient.publish(ordered, second));
    assertTrue(error.isUnprocessed());
    firstCall.forward();
    first.get();
    client.publish(ordered, Message.of("a3").orderingKey("a"));
    assertEquals(List.of(List.of("a1"), List.of("b1"), List.of("a3")), sentBodies());
  }

  @Test
  void aMessageWaitsForItsIdAndIsNotOvertakenOnItsOrderingKey() throws Exception {
    String ordered = newQueue(new QueueSettings().ordering(QueueSettings.Ordering.BY_KEY));
    BlockingQueue<Call> held = relay.hold("Publish");
    Publisher publisher = client.publisher(ordered, new Publisher.Options(10, 1_000, 8, 10));
    publisher.publish(Message.of("old").id("a").orderingKey("i"));
    Call first = next(held);
    relay.pass("Publish");
    publisher.publish(Message.of("newer").id("a").replace().orderingKey("j"));
    publisher.publish(Message.of("behind").orderingKey("j"));
    publisher.publish(Message.of("newest").id("a").replace().orderingKey("k"));
    publisher.publish(Message.of("unrelated").orderingKey("a")).get();
    first.forward();
    publisher.close();
    assertEquals(
        List.of(List.of("old"), List.of("unrelated"), List.of("newer", "behind", "newest")),
        sentBodies());
    assertEquals(
        List.of("unrelated", "behind", "newest"),
        Fixtures.peek(ordered).stream()
            .map(one -> one.getMessage().getBody().toStringUtf8())
            .toList());
  }

  @Test
  void aPublisherStoresNothingAfterARefusalUntilItHasThrownTheError() throws Exception {
    BlockingQueue<Call> held = relay.hold("Publish");
    Publisher publisher = client.publisher(queue, new Publisher.Options(3, 1_000, 1, 10));
    publisher.publish("1");
    Call first = next(held);
    publisher.publish("2");
    var refused = publisher.publish(Message.of("bad").deduplicationId("not enabled"));
    var sameCall = publisher.publish("3");
    var nextCall = publisher.publish("4");
    relay.pass("Publish");
    first.forward();
    assertEquals(Optional.of("DEDUPLICATION_DISABLED"), failureOf(refused).reason());
    for (var later : List.of(sameCall, nextCall)) {
      assertEquals(Optional.of("EARLIER_MESSAGE_REFUSED"), failureOf(later).reason());
      assertTrue(failureOf(later).isUnprocessed());
    }
    var error = assertThrows(PublisherStoppedException.class, () -> publisher.publish("5"));
    assertEquals(Optional.of("DEDUPLICATION_DISABLED"), error.reason());
    assertEquals(
        failureOf(refused).getMessage().replace("nothing was stored", "")
            + "the publisher has stopped: 2 stored, 4 not stored, 0 unknown; resume after the"
            + " stored messages, unless several calls were in flight",
        error.getMessage());
    assertFalse(error.isUnprocessed());
    assertEquals(List.of(List.of("1"), List.of("2", "bad", "3")), sentBodies());
    assertEquals(3, publisher.publish("3").get().sequence());
    publisher.close();
    assertThrows(CallException.class, () -> publisher.publish("late"));
  }

  @Test
  void aPublisherLogsAFailureThatNobodyAsksFor() throws Exception {
    RecordingLogger logger = new RecordingLogger();
    try (Client own = relay.client(new ClientOptions().logger(logger))) {
      Publisher publisher = own.publisher(queue + "-none");
      publisher.publish("x");
      assertTrue(
          next(logger.lines)
              .startsWith("WARNING the publisher for queue " + queue + "-none stops"));
      assertTrue(assertThrows(PublisherStoppedException.class, publisher::close).isUnprocessed());
    }
    assertEquals(List.of(), List.copyOf(logger.lines));
  }

  @Test
  void aTimeoutNamesTheErrorOfThePreviousAttempt() throws Exception {
    // The connection is open before a short deadline starts.
    client.publish(queue, "x");
    Client impatient = client.withDeadline(Duration.ofSeconds(5));
    Map<String, Runnable> calls =
        Map.of(
            "Publish", () -> impatient.publish(queue, "x"),
            "UpdateQueue", () -> impatient.ensureQueue(queue));
    for (var call : calls.entrySet()) {
      BlockingQueue<Call> held = relay.hold(call.getKey());
      var result = CompletableFuture.runAsync(call.getValue(), Threads::run);
      next(held)
          .fail(Status.UNAVAILABLE.withDescription("no healthy upstream").asRuntimeException());
      String text = failureOf(result).getMessage();
      assertTrue(text.contains("; previous error: no answer from BBQ: no healthy upstream"), text);
    }
  }

  @Test
  void aCallHasAtMost256KibibytesOrOneMessage() throws Exception {
    BlockingQueue<Call> held = relay.hold("Publish");
    try (Publisher publisher = client.publisher(queue)) {
      for (int kibibytes : new int[] {1, 100, 100, 100, 300, 1}) {
        publisher.publish(Message.of(new byte[kibibytes * 1024]));
      }
      Call first = next(held);
      relay.pass("Publish");
      first.forward();
    }
    assertEquals(List.of(1, 2, 1, 1, 1), sentBodies().stream().map(List::size).toList());
  }

  @Test
  void messagesThatMakeTooManyCopiesForOneCallGoIntoTheNext() throws Exception {
    String topic = queue + "-topic";
    admin().createTopic(topic);
    for (int i = 0; i < 21; i++) {
      admin().createBinding(topic, newQueue(), "");
    }
    Connection connection =
        new Connection(Profile.of(relay.url(), null, null), new ClientOptions());
    Batcher.Limits oneCall = new Batcher.Limits(1_000, 256 * 1024, 1);
    Batcher batcher =
        new Batcher(
            connection,
            new Producers(connection),
            oneCall,
            Batcher.OnFailure.CONTINUE,
            Duration.ofHours(1));
    PublishRequest destination = PublishRequest.newBuilder().setTopic(topic).build();
    BlockingQueue<Call> held = relay.hold("Publish");
    var results =
        IntStream.range(0, 1_000)
            .mapToObj(i -> batcher.submit(destination, Message.of("")))
            .toList();
    var invalid = batcher.submit(destination, Message.of("").priority(10));
    Call first = next(held);
    relay.pass("Publish");
    first.forward();
    assertEquals(Status.Code.INVALID_ARGUMENT, failureOf(invalid).code());
    long previous = 0;
    for (var result : results) {
      assertEquals(21, result.get().routed().size());
      assertEquals(++previous, result.get().routed().values().iterator().next());
    }
    assertEquals(3, relay.calls("Publish").size());
    connection.close();
  }

  @Test
  void aCallbackMayPublishIntoAFullWindowAndCloseThePublisher() throws Exception {
    BlockingQueue<Call> held = relay.hold("Publish");
    Publisher publisher = client.publisher(queue, new Publisher.Options(10, 1_000, 1, 2));
    var done =
        publisher
            .publish("first")
            .thenRun(() -> {
              IntStream.range(0, 5).forEach(i -> publisher.publish("more"));
              publisher.close();
            });
    Call first = next(held);
    relay.pass("Publish");
    first.forward();
    done.get();
    untilCounts(queue, 6, 0);
  }

  @Test
  void closingTheClientFlushesItsPublishersAndThrowsTheirFailure() throws Exception {
    Client own = relay.client();
    BlockingQueue<Call> held = relay.hold("Publish");
    Publisher publisher = own.publisher(queue + "-none");
    publisher.publish("x");
    Call call = next(held);
    var closed = CompletableFuture.runAsync(own::close, Threads::run);
    until(
        "the publisher refuses messages",
        () ->
            inBackground(() -> publisher.publish("y"))
                .handle((accepted, refused) -> refused != null)
                .join());
    relay.pass("Publish");
    call.forward();
    assertEquals(Optional.of("QUEUE_NOT_FOUND"), failureOf(closed).reason());
  }

  @Test
  void closingTheClientFlushesItsPublishersOnAnInterruptedThread() {
    Client own = relay.client();
    Publisher publisher = own.publisher(queue, new Publisher.Options(1, 1_000, 1, 100));
    IntStream.range(0, 10).forEach(i -> publisher.publish("x"));
    Thread.currentThread().interrupt();
    own.close();
    assertTrue(Thread.interrupted());
    assertEquals(10, Fixtures.peek(queue).size());
  }

  private List<List<String>> sentBodies() {
    return relay.calls("Publish").stream()
        .map(call ->
            call.request(PublishRequest.parser()).getMessagesList().stream()
                .map(message -> message.getBody().toStringUtf8())
                .toList())
        .toList();
  }
}
