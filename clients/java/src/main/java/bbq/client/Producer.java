package bbq.client;

import bbq.client.Connection.RetryPolicy;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResult;
import bbq.v1.QueueServiceGrpc;
import io.grpc.Status;
import java.util.List;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;

/**
 * Makes the Publish calls of one connection idempotent, by giving each a producer id and a sequence number.
 *
 * <p>Invariant: a retry keeps its sequence number, so the server stores its messages once.
 */
final class Producer {
  /** The widest span of unconfirmed sequence numbers. The server remembers no more outcomes than this. */
  private static final int UNCONFIRMED_MAX = 10_000;

  private final Connection connection;
  private final String id = RandomId.generate();
  private final TreeSet<Long> unconfirmed = new TreeSet<>();
  private long last;

  Producer(Connection connection) {
    this.connection = connection;
  }

  List<Published> publish(PublishRequest.Builder request, Deadline deadline) {
    if (request.getMessagesCount() == 0) {
      return List.of();
    }
    try {
      long sequence = begin(deadline.end());
      try {
        request.setProducerId(id).setRequestSequence(sequence)
            .setFirstUnconfirmedSequence(firstUnconfirmed());
        List<PublishResult> results = connection
            .unary(QueueServiceGrpc.getPublishMethod(), request.build(), RetryPolicy.PUBLISH, deadline)
            .getResultsList();
        if (results.size() != request.getMessagesCount()) {
          throw new CallException(
              Status.Code.INTERNAL, "the server's response does not have one result per message");
        }
        return results.stream().map(Published::of).toList();
      } finally {
        end(sequence);
      }
    } catch (CallException error) {
      throw error.withStorageOutcome();
    }
  }

  /** Waits until the window has space, and allocates the next sequence number. */
  private synchronized long begin(long end) {
    while (!unconfirmed.isEmpty() && last + 1 - unconfirmed.first() >= UNCONFIRMED_MAX) {
      long left = end - System.nanoTime();
      if (left <= 0) {
        throw CallException.tooManyCalls(UNCONFIRMED_MAX);
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, left);
      } catch (InterruptedException interrupted) {
        throw Connection.interrupted();
      }
    }
    unconfirmed.add(++last);
    return last;
  }

  private synchronized long firstUnconfirmed() {
    return unconfirmed.first();
  }

  private synchronized void end(long sequence) {
    unconfirmed.remove(sequence);
    notifyAll();
  }
}
