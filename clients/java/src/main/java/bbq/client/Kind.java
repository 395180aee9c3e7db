package bbq.client;

import bbq.v1.DeliveryMode;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.UnaryOperator;

/**
 * A type of job, declared once for the code that enqueues and for the worker's {@link Router}:
 * {@code Kind.of("welcome", Welcome.class).queue("shop").attempts(5)}.
 *
 * <p>Its messages have the format of Python's and TypeScript's tasks, so the languages can call
 * each other. The worker applies the options, so a change also affects the jobs that already wait.
 *
 * <p>Immutable: each setter returns a copy. An invalid option throws {@link
 * IllegalArgumentException}, and a null option {@link NullPointerException}.
 *
 * @param <T> the argument of a job
 */
public final class Kind<T> {
  /** The server's limits. */
  private static final int NAME_BYTES_MAX = 128;

  private static final Duration DURATION_MAX = Duration.ofDays(30);
  private static final int MULTIPLIER_MAX = 1_000;

  private static final Duration DEFAULT_BACKOFF_MAX = Duration.ofHours(1);

  /** The most time that a shortened timeout leaves for the hook and the nack. */
  private static final Duration TIMEOUT_MARGIN_MAX = Duration.ofSeconds(5);

  /**
   * What a worker has learned from a kind's queue at its start.
   *
   * @param timeout takes the place of the kind's; null means none
   * @param guard null unless the kind has attempts and the queue has a circuit breaker
   */
  record QueueLimits(Duration timeout, OutageGuard guard) {}

  private record RetryBackoff(Duration initial, double multiplier, Duration max) {}

  private final String name;
  private final KindCodec<T> codec;
  private final String queue;

  /** 0 means the queue's. */
  private final int attempts;

  /** Null means the queue's. */
  private final RetryBackoff backoff;

  /** Null means none. */
  private final Duration timeout;

  private Kind(
      String name,
      KindCodec<T> codec,
      String queue,
      int attempts,
      RetryBackoff backoff,
      Duration timeout) {
    this.name = name;
    this.codec = codec;
    this.queue = queue;
    this.attempts = attempts;
    this.backoff = backoff;
    this.timeout = timeout;
  }

  /**
   * Declares a kind. Give it a {@link #queue(String)} too.
   *
   * @param name the {@link Message#kind() kind} of its messages: 1 to 128 bytes, without control
   *     characters
   * @param argument a record, or any other class that Jackson 3 can write and read. For a kind
   *     without an argument, use an empty record, or {@code Void} with the value null
   */
  public static <T> Kind<T> of(String name, Class<T> argument) {
    if (name.isEmpty()
        || Nack.bytes(name) > NAME_BYTES_MAX
        || name.chars().anyMatch(Character::isISOControl)) {
      throw new IllegalArgumentException(
          "the name of a kind must have 1 to "
              + NAME_BYTES_MAX
              + " bytes and no control characters, but is \""
              + name
              + "\"");
    }
    return new Kind<>(name, new KindCodec<>(argument), "", 0, null, null);
  }

  /**
   * Sets the queue that {@link #enqueue} publishes to and a worker serves. No other application on
   * the server may use it. There is no default, because applications would share that, and run each
   * other's jobs.
   */
  public Kind<T> queue(String other) {
    require(!other.isEmpty(), "an empty queue name; name a queue");
    return new Kind<>(name, codec, other, attempts, backoff, timeout);
  }

  /**
   * Sets how many attempts a job gets, including the first and those that end with a crash: 1 to
   * the queue's {@code maxAttempts}, which is the default. If the queue has a circuit breaker, the
   * last attempt is repeated until another job of the kind has succeeded.
   */
  public Kind<T> attempts(int count) {
    require(count >= 1, count + " attempts; it needs at least 1");
    return new Kind<>(name, codec, queue, count, backoff, timeout);
  }

  /**
   * Like {@link #backoff(Duration, double, Duration)}, doubling up to 1 h or a longer {@code
   * initial}.
   */
  public Kind<T> backoff(Duration initial) {
    return backoff(initial, 2, Collections.max(List.of(initial, DEFAULT_BACKOFF_MAX)));
  }

  /**
   * Sets the delay before a retry: {@code initial}, growing by {@code multiplier} (1 to 1,000) up
   * to {@code max} (at most 30 days). Jitter adds up to half. An {@code initial} of zero means no
   * delay. The default is the queue's {@code retryBackoff}.
   */
  public Kind<T> backoff(Duration initial, double multiplier, Duration max) {
    require(
        !initial.isNegative() && initial.compareTo(max) <= 0 && max.compareTo(DURATION_MAX) <= 0,
        "a backoff from " + initial + " to " + max + "; it needs 0 <= initial <= max <= 30 days");
    require(
        multiplier >= 1 && multiplier <= MULTIPLIER_MAX,
        "a backoff multiplier of " + multiplier + "; it must be from 1 to " + MULTIPLIER_MAX);
    return new Kind<>(
        name, codec, queue, attempts, new RetryBackoff(initial, multiplier, max), timeout);
  }

  /**
   * Limits an attempt: above zero and at most 30 days; no limit by default. At the timeout, the
   * handler is interrupted and {@link Delivery#isCancelRequested} is true. The attempt fails with
   * {@link JobTimeoutException} when the handler returns, or after 30 s more. A handler that runs
   * on keeps its slot, like a handler whose lease is lost.
   */
  public Kind<T> timeout(Duration limit) {
    require(
        limit.compareTo(Duration.ZERO) > 0 && limit.compareTo(DURATION_MAX) <= 0,
        "a timeout of " + limit + "; it must be above zero and at most 30 days");
    return new Kind<>(name, codec, queue, attempts, backoff, limit);
  }

  /** Returns the {@link Message#kind() kind} of its messages. */
  public String name() {
    return name;
  }

  /**
   * Returns the name of its queue.
   *
   * @throws IllegalArgumentException if it has none
   */
  public String queue() {
    require(
        !queue.isEmpty(),
        "no queue; name one that no other application uses, as in .queue(\"shop\")");
    return queue;
  }

  boolean isInQueue(String other) {
    return queue.equals(other);
  }

  /**
   * Returns a job as a message, for a {@link Publisher}, a schedule or a test.
   *
   * <p>Unless you set an {@link Message#id(String) id}, the job gets its deduplication id as its
   * id, or else a random one. So call this once for each job. In a schedule, a random id becomes
   * {@code schedule:NAME}. An empty id saves the server's record of the job, which then has no
   * status or result.
   *
   * @throws IllegalArgumentException if the argument is not JSON, or a worker could not read it
   */
  public Message message(T argument) {
    return Message.ofJob(
        bbq.v1.Message.newBuilder()
            .setKind(name)
            .setBody(codec.encode(argument))
            .putAttributes("content-type", "application/json")
            .build());
  }

  /**
   * Publishes a job, and waits for the confirmation, which has the job's id. A missing queue is
   * created with default settings, which needs the permission {@code manage}. Throws like {@link
   * #message} and {@link Client#publish(String, Message)}.
   *
   * <p>It gives up after {@link Client#ENQUEUE_DEADLINE}, or the time of {@link
   * Client#withDeadline}. The job may then still have been stored.
   */
  public Published enqueue(Client client, T argument) {
    return enqueue(client, argument, UnaryOperator.identity());
  }

  /**
   * Like {@link #enqueue(Client, Object)}, with the options of a message: {@code
   * WELCOME.enqueue(client, welcome, job -> job.id("welcome-7").priority(5))}.
   */
  public Published enqueue(Client client, T argument, UnaryOperator<Message> options) {
    Message message = Objects.requireNonNull(options.apply(message(argument)), "message");
    Deadline deadline = client.enqueueDeadline();
    try {
      return client.until(deadline).publish(queue(), message).withId(message.id());
    } catch (CallException error) {
      if (!error.hasReason("QUEUE_NOT_FOUND")) {
        throw error;
      }
    }
    client.until(deadline).ensureQueue(queue);
    return client.until(deadline).publish(queue, message).withId(message.id());
  }

  KindCodec<T> codec() {
    return codec;
  }

  /** Returns {@link Integer#MAX_VALUE} if only the queue limits the attempts. */
  int attemptsMax() {
    return attempts == 0 ? Integer.MAX_VALUE : attempts;
  }

  /** Returns null if there is no timeout. */
  Duration timeout() {
    return timeout;
  }

  /** Returns the delay after this attempt, or null for the queue's backoff. */
  Duration retryDelay(int attempt) {
    if (backoff == null) {
      return null;
    }
    // Without the bound on the exponent, an initial delay of zero would give NaN in the end.
    double factor = Math.pow(backoff.multiplier(), Math.min(attempt - 1, 100));
    double jitter = 1 + ThreadLocalRandom.current().nextDouble() / 2;
    double millis = backoff.initial().toMillis() * factor * jitter;
    return Duration.ofMillis(Math.round(Math.min(millis, backoff.max().toMillis())));
  }

  /**
   * Warns of each option that the kind's queue overrules. Throws {@link CallException} for an
   * at-most-once queue.
   */
  QueueLimits fitTo(bbq.v1.QueueSettings settings, Log log) {
    if (settings.getDelivery() == DeliveryMode.DELIVERY_MODE_AT_MOST_ONCE) {
      throw new CallException(
          Status.Code.FAILED_PRECONDITION,
          this
              + " has the at-most-once queue "
              + queue
              + ", which has no attempts, results or hooks; use another queue, or a plain handler");
    }
    int queueAttempts = settings.getMaxAttempts();
    if (queueAttempts > 0 && attempts > queueAttempts) {
      log.warn(
          "%s: %s has %s attempts, but its queue's maxAttempts is %s, so that limit applies"
              .formatted(queue, this, attempts, queueAttempts));
    }
    Duration fitted = timeout;
    Duration allowed = Times.duration(settings.getProcessingTimeout());
    if (timeout != null && !allowed.isZero() && timeout.compareTo(allowed) > 0) {
      // If the server ended the attempt, the hook could not run.
      fitted = allowed.minus(Collections.min(List.of(allowed.dividedBy(10), TIMEOUT_MARGIN_MAX)));
      log.warn(
          "%s: %s times out after %s ms, because its queue's processingTimeout is %s ms"
              .formatted(queue, this, fitted.toMillis(), allowed.toMillis()));
    }
    OutageGuard guard = null;
    if (attempts > 0 && settings.hasCircuitBreaker()) {
      guard = new OutageGuard(attempts, Times.duration(settings.getCircuitBreaker().getMaxOpen()));
    }
    return new QueueLimits(fitted, guard);
  }

  private void require(boolean isValid, String problem) {
    if (!isValid) {
      throw new IllegalArgumentException(this + " has " + problem);
    }
  }

  /** Returns {@code the kind "NAME"}. */
  @Override
  public String toString() {
    return "the kind \"" + name + "\"";
  }
}
