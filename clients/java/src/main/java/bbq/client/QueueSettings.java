package bbq.client;

import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.FieldMask;
import java.time.Duration;
import java.util.Set;
import java.util.TreeSet;

/**
 * The settings of a queue: {@code new QueueSettings().maxAttempts(5).deadLetterQueue("failed")}.
 *
 * <p>A setting that is not set here has its default in a new queue, and is left unchanged in an
 * existing one. Immutable: each setter returns a copy.
 */
public final class QueueSettings {
  /** The delivery order that the queue guarantees. */
  public enum Ordering {
    /** No guarantee; roughly the order in which messages became ready. */
    UNORDERED,
    /** One order for all messages. */
    FIFO,
    /** One order for each ordering key. */
    BY_KEY
  }

  /** How often a message may be delivered. */
  public enum DeliveryMode {
    /** Redelivered until it is acked. */
    AT_LEAST_ONCE,
    /** Once or never. */
    AT_MOST_ONCE
  }

  /** What a confirmed message survives. */
  public enum Durability {
    /** A power failure. */
    SYNCED,
    /** A crash of the server process, but not a power failure. */
    BUFFERED
  }

  /** What happens when the queue is full. */
  public enum Overflow {
    /** Publishing fails. */
    REJECT,
    /** Publishing succeeds, and the oldest ready messages of the lowest priority are dropped. */
    DROP_OLDEST
  }

  private final bbq.v1.QueueSettings wire;
  private final Set<FieldDescriptor> setFields;

  /** Creates settings in which nothing is set. */
  public QueueSettings() {
    this(bbq.v1.QueueSettings.getDefaultInstance(), Set.of());
  }

  private QueueSettings(bbq.v1.QueueSettings wire, Set<FieldDescriptor> setFields) {
    this.wire = wire;
    this.setFields = setFields;
  }

  /** UNORDERED by default. An existing queue must be empty to change it. */
  public QueueSettings ordering(Ordering ordering) {
    return with("ordering", bbq.v1.Ordering.valueOf("ORDERING_" + ordering).getValueDescriptor());
  }

  /** AT_LEAST_ONCE by default. An existing queue must be empty to change it. */
  public QueueSettings delivery(DeliveryMode mode) {
    return with(
        "delivery", bbq.v1.DeliveryMode.valueOf("DELIVERY_MODE_" + mode).getValueDescriptor());
  }

  /** SYNCED by default. */
  public QueueSettings durability(Durability durability) {
    return with(
        "durability", bbq.v1.Durability.valueOf("DURABILITY_" + durability).getValueDescriptor());
  }

  /** How long a lease lasts unless it is extended: 1 s to 12 h, 30 s by default. */
  public QueueSettings leaseDuration(Duration lease) {
    return with("lease_duration", lease);
  }

  /**
   * The attempts after which a message is dead-lettered; 0 means no limit. The default is 25 in an
   * UNORDERED queue, and no limit in others.
   */
  public QueueSettings maxAttempts(int attempts) {
    return with("max_attempts", attempts);
  }

  /** A constant delay before a failed message is retried; zero means none. */
  public QueueSettings retryBackoff(Duration delay) {
    return retryBackoff(delay, 1, delay);
  }

  /**
   * An exponential retry delay with jitter: {@code initial}, growing by {@code multiplier} up to
   * {@code max} (at most 30 days). An {@code initial} of zero means none. The default is 1 s,
   * doubling up to 1 h.
   */
  public QueueSettings retryBackoff(Duration initial, double multiplier, Duration max) {
    bbq.v1.RetryBackoff.Builder backoff =
        bbq.v1.RetryBackoff.newBuilder().setInitial(Times.wire(initial));
    if (!initial.isZero()) {
      backoff.setMultiplier(multiplier).setMax(Times.wire(max));
    }
    return with("retry_backoff", backoff.build());
  }

  /**
   * An attempt fails after this time, even if its lease is extended. Null, the default, means
   * never.
   */
  public QueueSettings processingTimeout(Duration timeout) {
    return with("processing_timeout", timeout);
  }

  /**
   * The time from a publish until the message is ready, at most 30 days. Null, the default, means
   * none.
   */
  public QueueSettings delay(Duration delay) {
    return with("delay", delay);
  }

  /** The queue that receives dead letters. Empty, the default, means {@code NAME.dead}. */
  public QueueSettings deadLetterQueue(String queue) {
    return with("dead_letter_queue", queue);
  }

  /** Whether dead letters are deleted instead of kept. False by default. */
  public QueueSettings discardDeadLetters(boolean discard) {
    return with("discard_dead_letters", discard);
  }

  /** Whether an expired message is dead-lettered instead of deleted. False by default. */
  public QueueSettings deadLetterExpired(boolean deadLetter) {
    return with("dead_letter_expired", deadLetter);
  }

  /** A message expires if it is not delivered within this time. Null, the default, means never. */
  public QueueSettings timeToLive(Duration time) {
    return with("time_to_live", time);
  }

  /** The most messages that the queue holds; 0, the default, means no limit. */
  public QueueSettings maxMessages(long messages) {
    return with("max_messages", messages);
  }

  /** The most bytes that the queue holds; 0, the default, means no limit. */
  public QueueSettings maxBytes(long bytes) {
    return with("max_bytes", bytes);
  }

  /** REJECT by default. */
  public QueueSettings overflow(Overflow overflow) {
    return with("overflow", bbq.v1.Overflow.valueOf("OVERFLOW_" + overflow).getValueDescriptor());
  }

  /**
   * How long deduplication ids are remembered, at most 24 h. Null, the default, disables
   * deduplication.
   */
  public QueueSettings deduplicationWindow(Duration window) {
    return with("deduplication_window", window);
  }

  /**
   * How long the outcome of a finished message with an id is kept: 1 s to 365 days, 3 days by
   * default. While outcomes exceed the server's budget, the oldest go earlier.
   */
  public QueueSettings outcomeRetention(Duration time) {
    return with("outcome_retention", time);
  }

  /**
   * Whether only one consumer at a time gets messages while the others stand by. False by default.
   */
  public QueueSettings singleActiveConsumer(boolean single) {
    return with("single_active_consumer", single);
  }

  /** Whether delivery is paused. A paused queue still accepts messages. False by default. */
  public QueueSettings paused(boolean paused) {
    return with("paused", paused);
  }

  /** Free text that describes the queue, at most 256 bytes. */
  public QueueSettings description(String description) {
    return with("description", description);
  }

  /**
   * Like {@link #rateLimit(int, Duration, int)} with a burst of 1, which spaces all deliveries
   * evenly.
   */
  public QueueSettings rateLimit(int messages, Duration period) {
    return rateLimit(messages, period, 1);
  }

  /**
   * Limits deliveries across all consumers to {@code messages} (1 to 1,000,000) per {@code period}
   * (1 s to 30 days). After an idle time, {@code burst} can be delivered at once. Waiting uses no
   * attempts.
   */
  public QueueSettings rateLimit(int messages, Duration period, int burst) {
    return with("rate_limit", rate(messages, period, burst));
  }

  /** Removes the rate limit. A new queue has none. */
  public QueueSettings noRateLimit() {
    return with("rate_limit", null);
  }

  /** Like {@link #rateLimitPerKey(int, Duration, int)} with a burst of 1. */
  public QueueSettings rateLimitPerKey(int messages, Duration period) {
    return rateLimitPerKey(messages, period, 1);
  }

  /**
   * Like {@link #rateLimit(int, Duration, int)} for each fairness key, in an UNORDERED queue.
   * Messages without a key are not limited.
   */
  public QueueSettings rateLimitPerKey(int messages, Duration period, int burst) {
    return with("rate_limit_per_key", rate(messages, period, burst));
  }

  /** Removes the rate limit for each key. A new queue has none. */
  public QueueSettings noRateLimitPerKey() {
    return with("rate_limit_per_key", null);
  }

  private static bbq.v1.RateLimit rate(int messages, Duration period, int burst) {
    return bbq.v1.RateLimit.newBuilder()
        .setMessages(messages)
        .setPeriod(Times.wire(period))
        .setBurst(burst == 0 ? 1 : burst)
        .build();
  }

  /**
   * The most leased messages across all consumers, in an AT_LEAST_ONCE queue; 0, the default, means
   * no limit.
   */
  public QueueSettings maxInFlight(int messages) {
    return with("max_in_flight", messages);
  }

  /**
   * The most leased messages with the same fairness key, in an UNORDERED, AT_LEAST_ONCE queue; 0,
   * the default, means no limit. Messages without a key are not limited.
   */
  public QueueSettings maxInFlightPerKey(int messages) {
    return with("max_in_flight_per_key", messages);
  }

  /** Like {@link #circuitBreaker(int, Duration, Duration)}, with 1 s and 1 h. */
  public QueueSettings circuitBreaker(int failures) {
    return circuitBreaker(failures, Duration.ofSeconds(1), Duration.ofHours(1));
  }

  /**
   * After {@code failures} (1 to 10,000) different messages have failed in a row, the queue
   * delivers only probes, at most {@code maxProbeInterval} (1 ms to 1 h) apart, and failures use no
   * attempts. That ends with an ack, or after {@code maxOpen} (1 s to 30 days). Not for FIFO or
   * AT_MOST_ONCE queues.
   */
  public QueueSettings circuitBreaker(int failures, Duration maxProbeInterval, Duration maxOpen) {
    return with(
        "circuit_breaker",
        bbq.v1.CircuitBreaker.newBuilder()
            .setFailures(failures)
            .setMaxProbeInterval(Times.wire(maxProbeInterval))
            .setMaxOpen(Times.wire(maxOpen))
            .build());
  }

  /** Removes the circuit breaker. A new queue has none. */
  public QueueSettings noCircuitBreaker() {
    return with("circuit_breaker", null);
  }

  bbq.v1.QueueSettings wire() {
    return wire;
  }

  /** Returns the mask of the explicitly set fields. */
  FieldMask mask() {
    FieldMask.Builder mask = FieldMask.newBuilder();
    for (FieldDescriptor field : setFields) {
      mask.addPaths(field.getName());
    }
    return mask.build();
  }

  /** Returns a copy in which the protobuf field {@code name} has this value; null clears it. */
  private QueueSettings with(String name, Object value) {
    FieldDescriptor field = bbq.v1.QueueSettings.getDescriptor().findFieldByName(name);
    bbq.v1.QueueSettings.Builder changed = wire.toBuilder().clearField(field);
    if (value != null) {
      changed.setField(field, value instanceof Duration duration ? Times.wire(duration) : value);
    }
    Set<FieldDescriptor> all = new TreeSet<>(setFields);
    all.add(field);
    return new QueueSettings(changed.build(), all);
  }
}
