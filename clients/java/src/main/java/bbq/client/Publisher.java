package bbq.client;

import bbq.v1.PublishRequest;
import io.grpc.Deadline;
import io.grpc.Status;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * Batches messages for one queue. There is no linger time: a message is sent at once if no call is
 * in flight, and the next batch fills meanwhile. Thread-safe.
 *
 * <p>With one call in flight, messages are stored in the order of the {@code publish} calls.
 *
 * <p><b>A publisher stops at its first failure</b>, so that it leaves no gap in an ordered queue.
 * It logs the failure, and stores no later message until {@link #publish}, {@link #flush} or {@link
 * #close} has thrown a {@link PublisherStoppedException}, whose counts say where to resume. That
 * exception is thrown once, and the publisher then works again. A failed future does not replace
 * it.
 *
 * <p>The callbacks of the futures run one after another. They may call any method of the client,
 * but must not wait for another future of this publisher.
 */
public final class Publisher implements AutoCloseable {
  /**
   * The limits of a publisher.
   *
   * @param callMessagesMax the most messages per call: 1 to 10,000
   * @param callBytesMax the most bytes per call; a larger message is sent in a call of its own
   * @param callsInFlight the most concurrent calls; more than one hides the round trip, but keeps
   *     the order only within each ordering key and each id, and the other calls in flight may
   *     store their messages after a failure
   * @param unconfirmedMax how many messages may be unconfirmed before {@code publish} blocks
   */
  public record Options(
      int callMessagesMax, int callBytesMax, int callsInFlight, int unconfirmedMax) {
    /** Throws {@link IllegalArgumentException} if a limit is below 1. */
    public Options {
      if (callMessagesMax < 1 || callBytesMax < 1 || callsInFlight < 1 || unconfirmedMax < 1) {
        throw new IllegalArgumentException("each limit of a publisher must be at least 1");
      }
    }

    /**
     * The defaults: 1,000 messages and 256 KiB per call, one call in flight, 10,000 unconfirmed
     * messages.
     */
    public Options() {
      this(
          Batcher.Limits.DEFAULT.callMessagesMax(),
          Batcher.Limits.DEFAULT.callBytesMax(),
          1,
          10_000);
    }

    Batcher.Limits limits() {
      return new Batcher.Limits(callMessagesMax, callBytesMax, callsInFlight);
    }
  }

  private final Connection connection;
  private final Batcher batcher;
  private final Outstanding outstanding;
  private final PublishRequest destination;
  private final int unconfirmedMax;
  private final LimitedExecutor callbacks = new LimitedExecutor(1);
  private final Object lock = new Object();

  /**
   * One future for each message without a result. It completes once the result has been recorded.
   */
  private final Set<CompletableFuture<Void>> unconfirmed = new HashSet<>();

  /** Null unless the publisher has stopped. */
  private CallException firstFailure;

  /** The results since the publisher's last flush or error. */
  private long stored;

  private int notStored;
  private int unknown;

  private boolean isClosed;

  /** The publisher keeps itself in {@code outstanding} while it has unconfirmed messages. */
  Publisher(
      Connection connection,
      Batcher batcher,
      Outstanding outstanding,
      String queue,
      Options options) {
    this.connection = connection;
    this.batcher = batcher;
    this.outstanding = outstanding;
    destination = PublishRequest.newBuilder().setQueue(queue).build();
    unconfirmedMax = options.unconfirmedMax();
  }

  /**
   * Queues a message, blocking while {@code unconfirmedMax} messages are unconfirmed. The message
   * is published whether or not the caller waits for the returned future. Its deadline starts when
   * it is sent.
   *
   * @throws PublisherStoppedException if an earlier message has failed; {@code message} is then not
   *     stored
   * @throws CallException if the publisher or its client is closed
   */
  public CompletableFuture<Published> publish(Message message) {
    synchronized (lock) {
      awaitRoom();
      Tracing.Span span = connection.tracing().send(queue(), List.of(message), false);
      CompletableFuture<Published> result =
          batcher.submit(destination, span.injectInto(List.of(message)).get(0));
      span.endWith(result);
      CompletableFuture<Void> recorded = new CompletableFuture<>();
      if (unconfirmed.isEmpty()) {
        outstanding.publishers.add(this);
      }
      unconfirmed.add(recorded);
      CompletableFuture<Published> confirmed = new CompletableFuture<>();
      result.whenComplete((published, thrown) -> {
        CallException error = thrown == null ? null : describe(thrown);
        record(
            recorded,
            error,
            () -> {
              if (error == null) {
                confirmed.complete(published);
              } else {
                confirmed.completeExceptionally(error.withStorageOutcome());
              }
            });
      });
      return confirmed;
    }
  }

  /** Queues a message with this UTF-8 body. */
  public CompletableFuture<Published> publish(String body) {
    return publish(Message.of(body));
  }

  /**
   * Waits for the outcome of every accepted message.
   *
   * @throws PublisherStoppedException if a message has failed
   */
  public void flush() {
    if (!awaitResults(Waits.NEVER)) {
      throw CallException.interrupted();
    }
    synchronized (lock) {
      try {
        // Other threads may have added messages meanwhile, which the counts must include.
        Waits.until(lock, () -> firstFailure == null || unconfirmed.isEmpty(), Waits.NEVER);
      } catch (InterruptedException interrupted) {
        throw CallException.interrupted();
      }
      if (firstFailure != null) {
        throw takeError(0);
      }
      stored = 0;
    }
  }

  /** Stops accepting messages, then calls {@link #flush}. */
  @Override
  public void close() {
    synchronized (lock) {
      isClosed = true;
      lock.notifyAll();
    }
    flush();
  }

  String queue() {
    return destination.getQueue();
  }

  List<CompletableFuture<Void>> unconfirmed() {
    synchronized (lock) {
      return List.copyOf(unconfirmed);
    }
  }

  /** Returns the error with which the publisher has stopped, and leaves the publisher stopped. */
  Optional<PublisherStoppedException> error() {
    synchronized (lock) {
      return Optional.ofNullable(firstFailure)
          .map(first ->
              new PublisherStoppedException(
                  first, stored, notStored, unknown + unconfirmed.size()));
    }
  }

  /**
   * Waits until the messages accepted so far have results and, unless a callback asks, their
   * futures too.
   */
  boolean awaitResults(Deadline deadline) {
    if (!Waits.untilAllDone(unconfirmed(), deadline)) {
      return false;
    }
    // This task runs after the callbacks that are queued.
    return callbacks.isCurrent()
        || Waits.untilDone(CompletableFuture.runAsync(() -> {}, callbacks), deadline);
  }

  /** Returns once a message may be queued, or throws why the message is not stored. */
  private void awaitRoom() {
    try {
      Waits.until(lock, () -> isClosed || hasRoomOrError(), Waits.NEVER);
    } catch (InterruptedException interrupted) {
      throw CallException.interrupted().unsent();
    }
    if (isClosed) {
      throw CallException.closed("publisher");
    }
    if (firstFailure != null) {
      throw takeError(1);
    }
    if (outstanding.isClosing()) {
      throw CallException.closed("client");
    }
  }

  /** An error is complete only when every message has its result. */
  private boolean hasRoomOrError() {
    return firstFailure == null ? unconfirmed.size() < unconfirmedMax : unconfirmed.isEmpty();
  }

  /**
   * Returns the error, and lets the publisher continue. {@code rejected} is the number of messages
   * that the throwing call does not accept.
   */
  private PublisherStoppedException takeError(int rejected) {
    var error = new PublisherStoppedException(firstFailure, stored, notStored + rejected, unknown);
    outstanding.addUnreported(queue(), -(notStored + unknown));
    firstFailure = null;
    stored = 0;
    notStored = 0;
    unknown = 0;
    batcher.resume();
    return error;
  }

  private static CallException describe(Throwable thrown) {
    return thrown instanceof CallException known
        ? known
        : new CallException(Status.Code.INTERNAL, thrown.toString());
  }

  private void recordFailure(CallException error) {
    if (error.isUnprocessed()) {
      notStored++;
    } else {
      unknown++;
    }
    outstanding.addUnreported(queue(), 1);
    // The batcher may reject a new message before the failure that has stopped it is recorded.
    if (firstFailure != null && !firstFailure.hasReason(CallException.EARLIER_MESSAGE_REFUSED)) {
      return;
    }
    firstFailure = error;
    if (!error.hasReason(CallException.EARLIER_MESSAGE_REFUSED)) {
      // The application may never call the publisher again.
      String text = "the publisher for queue " + queue() + " stops, because a message has failed: ";
      CompletableFuture.runAsync(() -> connection.log().warn(text + error.getMessage()), callbacks);
    }
  }

  /** Records a result before its callbacks run, because they may wait for room or for a flush. */
  private void record(CompletableFuture<Void> recorded, CallException error, Runnable report) {
    synchronized (lock) {
      if (error == null) {
        stored++;
      } else {
        recordFailure(error);
      }
      callbacks.execute(report);
      unconfirmed.remove(recorded);
      if (unconfirmed.isEmpty()) {
        outstanding.publishers.remove(this);
      }
      lock.notifyAll();
    }
    recorded.complete(null);
  }
}
