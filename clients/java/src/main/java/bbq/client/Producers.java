package bbq.client;

import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.PublishResult;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.TransactRequest;
import com.google.protobuf.MessageOrBuilder;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;

/**
 * Makes Publish and Transact calls idempotent, by giving each a producer id and a sequence number.
 * Each namespace has its own producer, because a proxy may send it to its own cluster.
 *
 * <p>Invariant: a retry keeps its producer id and sequence number, so the server applies it once.
 */
final class Producers {
  /**
   * The widest span of unconfirmed sequence numbers. The server remembers no more outcomes than
   * this.
   */
  private static final int UNCONFIRMED_MAX = 10_000;

  /**
   * The server forgets a producer after this long without a request, so a new one then costs it
   * nothing.
   */
  private static final Duration IDLE_MAX = Duration.ofMinutes(10);

  /** The numbers of one call. */
  private record Ticket(Producer producer, long sequence, long firstUnconfirmed) {}

  private static final class Producer {
    final String id = RandomId.generate();
    final TreeSet<Long> unconfirmed = new TreeSet<>();
    long lastSequence;
    long usedAt;

    boolean isFull() {
      return !unconfirmed.isEmpty() && lastSequence + 1 - unconfirmed.first() >= UNCONFIRMED_MAX;
    }
  }

  private final Connection connection;

  /**
   * Keyed by namespace, least recently used first. A call keeps its producer even if that is
   * dropped.
   */
  private final Map<String, Producer> producers = new LinkedHashMap<>(16, 0.75f, true);

  Producers(Connection connection) {
    this.connection = connection;
  }

  /** Makes one Publish call, and returns one result for each message. */
  List<PublishResult> publish(PublishRequest.Builder request, Deadline deadline) {
    Ticket ticket = begin(request);
    try {
      request
          .setProducerId(ticket.producer().id)
          .setRequestSequence(ticket.sequence())
          .setFirstUnconfirmedSequence(ticket.firstUnconfirmed());
      List<PublishResult> results =
          connection
              .unary(QueueServiceGrpc.getPublishMethod(), request.build(), deadline)
              .getResultsList();
      if (results.size() != request.getMessagesCount()) {
        throw new CallException(
            Status.Code.INTERNAL, "the server's response does not have one result per message");
      }
      return results;
    } finally {
      end(ticket);
    }
  }

  /** Makes one Transact call. A request that has a producer id keeps it. */
  List<PublishResponse> transact(TransactRequest request, Deadline deadline) {
    if (!request.getProducerId().isEmpty()) {
      return connection
          .unary(QueueServiceGrpc.getTransactMethod(), request, deadline)
          .getPublishesList();
    }
    Ticket ticket = begin(request);
    try {
      TransactRequest numbered =
          request.toBuilder()
              .setProducerId(ticket.producer().id)
              .setRequestSequence(ticket.sequence())
              .setFirstUnconfirmedSequence(ticket.firstUnconfirmed())
              .build();
      return transact(numbered, deadline);
    } finally {
      end(ticket);
    }
  }

  private synchronized Ticket begin(MessageOrBuilder request) {
    long now = System.nanoTime();
    Iterator<Producer> oldest = producers.values().iterator();
    while (oldest.hasNext() && now - oldest.next().usedAt > IDLE_MAX.toNanos()) {
      oldest.remove();
    }
    // A call that is stuck must not hold up later ones, so they get a new producer.
    Producer producer =
        producers.compute(
            Namespaces.of(request),
            (namespace, known) -> known == null || known.isFull() ? new Producer() : known);
    producer.usedAt = now;
    producer.unconfirmed.add(++producer.lastSequence);
    return new Ticket(producer, producer.lastSequence, producer.unconfirmed.first());
  }

  private synchronized void end(Ticket ticket) {
    ticket.producer().unconfirmed.remove(ticket.sequence());
  }
}
