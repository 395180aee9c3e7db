package bbq.client;

import bbq.client.Connection.RetryPolicy;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResult;
import bbq.v1.QueueServiceGrpc;
import io.grpc.Status;
import java.time.Duration;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.LongSupplier;

/**
 * Makes the Publish calls of one connection idempotent, by giving each a producer id and a sequence number.
 * Each namespace has its own producer, because a proxy may send it to its own cluster, and a call that is
 * stuck there must not use up the window of the others.
 *
 * <p>Invariant: a retry keeps its producer id and sequence number, so the server stores its messages once.
 */
final class Producers {
  /** The widest span of unconfirmed sequence numbers. The server remembers no more outcomes than this. */
  private static final int UNCONFIRMED_MAX = 10_000;
  /** The server forgets a producer after this long without a request, so a new one then costs it nothing. */
  private static final Duration IDLE_MAX = Duration.ofMinutes(10);

  private final Connection connection;
  /** In nanoseconds. */
  private final LongSupplier clock;
  /** Keyed by namespace, least recently used first. A call keeps its producer even if that is dropped. */
  private final Map<String, Producer> producers = new LinkedHashMap<>(16, 0.75f, true);

  Producers(Connection connection, LongSupplier clock) {
    this.connection = connection;
    this.clock = clock;
  }

  /** Makes one Publish call. {@code onRetry} gets each failure after which the call goes on. */
  List<Published> publish(
      PublishRequest.Builder request, Deadline deadline, Consumer<CallException> onRetry) {
    if (request.getMessagesCount() == 0) {
      return List.of();
    }
    Producer producer = producer(Namespaces.of(request));
    long sequence = producer.begin(deadline.end());
    try {
      request.setProducerId(producer.id).setRequestSequence(sequence)
          .setFirstUnconfirmedSequence(producer.firstUnconfirmed());
      List<PublishResult> results = connection
          .unary(QueueServiceGrpc.getPublishMethod(), request.build(), RetryPolicy.PUBLISH, deadline, onRetry)
          .getResultsList();
      if (results.size() != request.getMessagesCount()) {
        throw new CallException(
            Status.Code.INTERNAL, "the server's response does not have one result per message");
      }
      return results.stream().map(Published::of).toList();
    } finally {
      producer.end(sequence);
    }
  }

  private synchronized Producer producer(String namespace) {
    long now = clock.getAsLong();
    Iterator<Producer> oldest = producers.values().iterator();
    while (oldest.hasNext() && now - oldest.next().usedAt > IDLE_MAX.toNanos()) {
      oldest.remove();
    }
    Producer producer = producers.computeIfAbsent(namespace, key -> new Producer());
    producer.usedAt = now;
    return producer;
  }

  /** A producer id and its window of unconfirmed sequence numbers. */
  private static final class Producer {
    final String id = RandomId.generate();
    /** Guarded by the lock of {@code Producers}. */
    long usedAt;
    private final TreeSet<Long> unconfirmed = new TreeSet<>();
    private long last;

    /** Waits until the window has space, and allocates the next sequence number. */
    synchronized long begin(long end) {
      while (!unconfirmed.isEmpty() && last + 1 - unconfirmed.first() >= UNCONFIRMED_MAX) {
        long left = end - System.nanoTime();
        if (left <= 0) {
          throw CallException.tooManyCalls(UNCONFIRMED_MAX);
        }
        try {
          TimeUnit.NANOSECONDS.timedWait(this, left);
        } catch (InterruptedException interrupted) {
          throw Connection.interrupted().unsent();
        }
      }
      unconfirmed.add(++last);
      return last;
    }

    synchronized long firstUnconfirmed() {
      return unconfirmed.first();
    }

    synchronized void end(long sequence) {
      unconfirmed.remove(sequence);
      notifyAll();
    }
  }
}
