package bbq.client;

import bbq.client.Connection.Repeat;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResult;
import bbq.v1.QueueServiceGrpc;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import java.util.TreeSet;
import java.util.concurrent.TimeUnit;

/**
 * Makes the Publish calls of one connection, each with a number, by which the server knows a call that it has answered before.
 *
 * <p>Always true: a call that is tried again keeps its number, so its messages are stored once.
 */
final class Producer {
  /** How far apart the numbers of open calls may be: the server remembers no more outcomes. */
  private static final int OPEN_MAX = 10_000;

  private final Connection connection;
  private final String id = RandomId.draw();
  private final TreeSet<Long> open = new TreeSet<>();
  private long last;

  Producer(Connection connection) {
    this.connection = connection;
  }

  List<Published> publish(PublishRequest.Builder request, Duration deadline) {
    if (request.getMessagesCount() == 0) {
      return List.of();
    }
    long end = System.nanoTime() + deadline.toNanos();
    try {
      long call = begin(end);
      try {
        request.setProducerId(id).setRequestSequence(call).setFirstUnconfirmedSequence(firstOpen());
        Duration left = Duration.ofNanos(Math.max(end - System.nanoTime(), 1));
        List<PublishResult> results = connection
            .unary(QueueServiceGrpc.getPublishMethod(), request.build(), Repeat.PUBLISH, left)
            .getResultsList();
        if (results.size() != request.getMessagesCount()) {
          throw new CallException(Status.Code.INTERNAL, "the server's answer does not have one result for each message");
        }
        return results.stream().map(Published::of).toList();
      } finally {
        end(call);
      }
    } catch (CallException error) {
      throw error.ofPublishing();
    }
  }

  /** Waits until the next call may have a number. */
  private synchronized long begin(long end) {
    while (!open.isEmpty() && last + 1 - open.first() >= OPEN_MAX) {
      long left = end - System.nanoTime();
      if (left <= 0) {
        throw CallException.tooManyCalls(OPEN_MAX);
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, left);
      } catch (InterruptedException interrupted) {
        throw Connection.interrupted();
      }
    }
    open.add(++last);
    return last;
  }

  private synchronized long firstOpen() {
    return open.first();
  }

  private synchronized void end(long call) {
    open.remove(call);
    notifyAll();
  }
}
