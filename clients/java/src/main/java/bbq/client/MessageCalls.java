package bbq.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import bbq.v1.CancelMessageRequest;
import bbq.v1.GetMessageRequest;
import bbq.v1.GetMessageResponse;
import bbq.v1.QueueServiceGrpc;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.TimeoutException;
import java.util.stream.Stream;

/**
 * GetMessage and CancelMessage for one id, and the waits that are made of long polls.
 *
 * <p>Invariant: an outage does not end a wait before its own timeout.
 */
final class MessageCalls {
  /** The wait of one poll. It stays below 60 s, which is nginx's default timeout. */
  private static final Duration POLL_MAX = Duration.ofSeconds(30);

  /** How long after the end of a wait its last poll may be answered. */
  private static final Duration ANSWER_SLACK = Duration.ofSeconds(5);

  /** The version with which a poll waits for the outcome only. */
  private static final long NO_VERSION = 0;

  private final Connection connection;
  private final String queue;
  private final String id;
  private final Duration timeout;

  MessageCalls(Connection connection, String queue, String id, Duration timeout) {
    this.connection = connection;
    this.queue = queue;
    this.id = id;
    this.timeout = timeout;
  }

  MessageStatus get() {
    return new MessageStatus(poll(NO_VERSION, Duration.ZERO, Waits.deadline(timeout)).getStatus());
  }

  MessageDetails inspect() {
    GetMessageRequest request =
        GetMessageRequest.newBuilder().setQueue(queue).setId(id).setIncludeMessage(true).build();
    return MessageDetails.of(
        call(QueueServiceGrpc.getGetMessageMethod(), request, Waits.deadline(timeout)));
  }

  Cancellation cancel() {
    CancelMessageRequest request =
        CancelMessageRequest.newBuilder().setQueue(queue).setId(id).build();
    return Cancellation.of(
        call(QueueServiceGrpc.getCancelMessageMethod(), request, Waits.deadline(timeout)));
  }

  MessageStatus awaitOutcome(Duration wait) throws TimeoutException {
    return await(NO_VERSION, Waits.deadline(wait));
  }

  Stream<MessageStatus> watch() {
    return Stream.iterate(
        get(), Objects::nonNull, seen -> seen.isFinished() ? null : awaitChange(seen));
  }

  private MessageStatus awaitChange(MessageStatus seen) {
    try {
      return await(seen.version(), Waits.NEVER);
    } catch (TimeoutException impossible) {
      throw new AssertionError(impossible);
    }
  }

  /** Returns the first status that is final or, if {@code version} is given, has another one. */
  private MessageStatus await(long version, Deadline end) throws TimeoutException {
    if (!end.isExpired() && Endings.isRunningJobOf(connection, queue)) {
      return outcomeInOwnQueue();
    }
    Deadline lastAnswer = end.offset(ANSWER_SLACK.toNanos(), NANOSECONDS);
    Backoff backoff = new Backoff();
    String latest;
    do {
      Duration wait = limit(POLL_MAX, end);
      Deadline deadline =
          Waits.deadline(timeout).offset(wait.toNanos(), NANOSECONDS).minimum(lastAnswer);
      Duration pause;
      try {
        GetMessageResponse response = poll(version, wait, deadline);
        MessageStatus status = new MessageStatus(response.getStatus());
        if (status.isFinished() || (version != NO_VERSION && status.version() != version)) {
          return status;
        }
        latest = "it is " + status.state();
        pause = Times.duration(response.getRetryAfter());
      } catch (CallException error) {
        connection.throwIfCancelled();
        // A poll that is repeated after a restart waits anew, so it can time out on a healthy
        // server.
        boolean isOutage = error.isTransient() || error.code() == Status.Code.DEADLINE_EXCEEDED;
        if (!isOutage || error.needsPerson()) {
          throw error;
        }
        latest = error.getMessage();
        pause = backoff.next(error);
      }
      connection.pause(limit(pause, end));
    } while (!end.isExpired());
    throw new TimeoutException(
        "the message " + id + " of " + queue + " has no outcome yet: " + latest);
  }

  private MessageStatus outcomeInOwnQueue() {
    MessageStatus status = get();
    if (status.isFinished()) {
      return status;
    }
    throw new Permanent(
        "a job of "
            + queue
            + " cannot wait for job \""
            + id
            + "\" of the same queue, because waiting jobs could take all its slots; put that job"
            + " into another queue, or snooze until it has finished");
  }

  /** Shortens {@code time} to what is left until {@code end}. */
  private static Duration limit(Duration time, Deadline end) {
    return Duration.ofNanos(Math.max(0, Math.min(time.toNanos(), end.timeRemaining(NANOSECONDS))));
  }

  private GetMessageResponse poll(long version, Duration wait, Deadline deadline) {
    GetMessageRequest request =
        GetMessageRequest.newBuilder()
            .setQueue(queue)
            .setId(id)
            .setWait(Times.wire(wait))
            .setVersion(version)
            .build();
    return call(QueueServiceGrpc.getGetMessageMethod(), request, deadline);
  }

  private <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
    try {
      return connection.unary(method, request, deadline);
    } catch (CallException error) {
      throw error.hasReason("MESSAGE_NOT_FOUND") ? new MessageNotFoundException(error) : error;
    }
  }
}
