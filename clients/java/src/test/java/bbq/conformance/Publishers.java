package bbq.conformance;

import static bbq.conformance.Check.holds;
import static bbq.conformance.Check.same;
import static bbq.conformance.Check.take;
import static bbq.conformance.Check.untilCounts;

import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Message;
import bbq.client.Publisher;
import bbq.client.PublisherStoppedException;
import bbq.client.QueueSettings;
import bbq.client.Subscription;
import bbq.v1.PeekMessagesRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/**
 * The scenarios in which a bulk publisher meets a failure, and must leave no gap in a FIFO queue.
 */
record Publishers(Host host, Client client, String queue) {
  private static final QueueSettings FIFO =
      new QueueSettings().ordering(QueueSettings.Ordering.FIFO);

  /** A publisher's error, and how many messages had been handed over. */
  private record Stop(PublisherStoppedException error, long handedOver) {
    void expectStored(long stored) {
      same(
          List.of(stored, handedOver - stored, 0L),
          List.of(error.stored(), error.notStored(), error.unknown()),
          "the counts");
    }
  }

  void refusal() {
    create(FIFO);
    Publisher publisher = client.publisher(queue);
    Stream<Message> letters =
        Stream.of(
            Message.of("a"),
            Message.of("b"),
            Message.of("c").priority(5),
            Message.of("d"),
            Message.of("e"));
    Stop refused = handOver(publisher, letters).orElseThrow();
    same(Status.Code.FAILED_PRECONDITION, refused.error().code(), "the code");
    same(Optional.of("PRIORITY_NOT_SUPPORTED"), refused.error().reason(), "the reason");
    refused.expectStored(2);

    Stream<Message> account = messages("open", "x".repeat(5_000_000), "withdraw");
    Stop tooLarge = handOver(publisher, account).orElseThrow();
    same(Status.Code.RESOURCE_EXHAUSTED, tooLarge.error().code(), "the code");
    tooLarge.expectStored(1);

    same(Optional.empty(), handOver(publisher, messages("last")), "the error");
    expectBodies("a", "b", "open", "last");
  }

  void full(int count) {
    create(FIFO.maxMessages(50));
    Publisher publisher = client.publisher(queue);
    int stored = publishFrom(publisher, 0, count);
    same(50, stored, "how many are stored at the first error");
    CompletableFuture<Void> consumed = CompletableFuture.runAsync(() -> consume(count));
    while (stored < count && !consumed.isDone()) {
      stored = publishFrom(publisher, stored, count);
    }
    consumed.join();
    untilCounts(client, queue, 0, 0);
  }

  /** Returns the first number that was not stored. */
  private static int publishFrom(Publisher publisher, int first, int count) {
    Optional<Stop> stop =
        handOver(
            publisher, IntStream.range(first, count).mapToObj(i -> Message.of(String.valueOf(i))));
    if (stop.isEmpty()) {
      return count;
    }
    PublisherStoppedException error = stop.get().error();
    same(Optional.of("QUEUE_FULL"), error.reason(), "the reason");
    same(0L, error.unknown(), "how many are unknown");
    return first + (int) error.stored();
  }

  private void consume(int count) {
    try (Subscription subscription = client.subscribe(queue)) {
      for (int i = 0; i < count; i++) {
        Delivery delivery = take(subscription);
        same(String.valueOf(i), delivery.text(), "a body");
        delivery.ack();
      }
    }
  }

  void outage() {
    create(FIFO);
    Publisher publisher = client.withDeadline(Duration.ofSeconds(2)).publisher(queue);
    same(Optional.empty(), handOver(publisher, messages("0", "1")), "the error");
    host.ask("stop");
    boolean hasFailed = publisher.publish("2").handle((published, error) -> error != null).join();
    holds(hasFailed, "a message was confirmed without a server");
    host.ask("start");
    client.publish(queue, "separate");

    PublisherStoppedException error = handOver(publisher, messages("3")).orElseThrow().error();
    same(
        List.of(0L, 2L),
        List.of(error.stored(), error.notStored() + error.unknown()),
        "the counts");
    same(Optional.empty(), handOver(publisher, messages("2", "3")), "the error");
    expectBodies("0", "1", "separate", "2", "3");
  }

  /**
   * Hands the messages to the publisher and flushes. Stops at the first error, and checks its text.
   */
  private static Optional<Stop> handOver(Publisher publisher, Stream<Message> messages) {
    long handedOver = 0;
    try {
      for (Message message : (Iterable<Message>) messages::iterator) {
        handedOver++;
        publisher.publish(message);
      }
      publisher.flush();
      return Optional.empty();
    } catch (PublisherStoppedException error) {
      String counts =
          error.stored()
              + " stored, "
              + error.notStored()
              + " not stored, "
              + error.unknown()
              + " unknown";
      String text = error.getMessage();
      holds(
          text.contains(counts) && !text.contains("nothing was stored"),
          "the text is misleading: " + text);
      return Optional.of(new Stop(error, handedOver));
    }
  }

  private static Stream<Message> messages(String... bodies) {
    return Stream.of(bodies).map(Message::of);
  }

  private void create(QueueSettings settings) {
    client.withDeadline(Scenarios.FIRST_CALL).ensureQueue(queue, settings);
  }

  private void expectBodies(String... expected) {
    PeekMessagesRequest request =
        PeekMessagesRequest.newBuilder().setQueue(queue).setPageSize(100).build();
    List<String> bodies =
        client.admin(calls -> calls.peekMessages(request)).getMessagesList().stream()
            .map(peeked -> peeked.getMessage().getBody().toStringUtf8())
            .toList();
    same(List.of(expected), bodies, "the queue's messages");
  }
}
