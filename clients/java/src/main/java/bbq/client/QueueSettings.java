package bbq.client;

import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.FieldMask;
import java.time.Duration;
import java.util.Set;
import java.util.TreeSet;

/**
 * The settings of a queue: {@code new QueueSettings().maxAttempts(5).deadLetterQueue("failed")}.
 *
 * <p>A setting that is not set here has its default in a new queue, and is left unchanged in an existing one.
 * Immutable: each setter returns a copy.
 */
public final class QueueSettings {
  /** The delivery order that the queue guarantees. */
  public enum Ordering {
    /** No guarantee; in practice close to publish order. */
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
    /** The oldest messages that are not leased are dropped. */
    DROP_OLDEST
  }

  /** The server's limit on a retry delay. */
  private static final Duration BACKOFF_MAX = Duration.ofHours(12);

  private final bbq.v1.QueueSettings wire;
  private final Set<Integer> setFields;

  /** Creates settings in which nothing is set. */
  public QueueSettings() {
    this(bbq.v1.QueueSettings.getDefaultInstance(), Set.of());
  }

  private QueueSettings(bbq.v1.QueueSettings wire, Set<Integer> setFields) {
    this.wire = wire;
    this.setFields = setFields;
  }

  /** UNORDERED by default. An existing queue must be empty to change it. */
  public QueueSettings ordering(Ordering ordering) {
    return with(
        bbq.v1.QueueSettings.ORDERING_FIELD_NUMBER,
        wire.toBuilder().setOrdering(bbq.v1.Ordering.valueOf("ORDERING_" + ordering)));
  }

  /** AT_LEAST_ONCE by default. An existing queue must be empty to change it. */
  public QueueSettings delivery(DeliveryMode mode) {
    return with(
        bbq.v1.QueueSettings.DELIVERY_FIELD_NUMBER,
        wire.toBuilder().setDelivery(bbq.v1.DeliveryMode.valueOf("DELIVERY_MODE_" + mode)));
  }

  /** SYNCED by default. */
  public QueueSettings durability(Durability durability) {
    return with(
        bbq.v1.QueueSettings.DURABILITY_FIELD_NUMBER,
        wire.toBuilder().setDurability(bbq.v1.Durability.valueOf("DURABILITY_" + durability)));
  }

  /** How long a lease lasts unless it is extended: 1 s to 12 h, 30 s by default. */
  public QueueSettings leaseDuration(Duration lease) {
    return with(bbq.v1.QueueSettings.LEASE_DURATION_FIELD_NUMBER,
        wire.toBuilder().setLeaseDuration(Times.wire(lease)));
  }

  /**
   * The attempts after which a message is dead-lettered, or dropped if there is no dead-letter queue. 0, the
   * default, means no limit.
   */
  public QueueSettings maxAttempts(int attempts) {
    return with(bbq.v1.QueueSettings.MAX_ATTEMPTS_FIELD_NUMBER, wire.toBuilder().setMaxAttempts(attempts));
  }

  /** A constant delay before a failed message is retried. There is none by default. */
  public QueueSettings retryBackoff(Duration delay) {
    return retryBackoff(delay, 1, BACKOFF_MAX);
  }

  /**
   * An exponential retry delay: {@code initial}, growing by {@code multiplier} up to {@code max} (at most 12
   * h).
   */
  public QueueSettings retryBackoff(Duration initial, double multiplier, Duration max) {
    bbq.v1.RetryBackoff.Builder backoff = bbq.v1.RetryBackoff.newBuilder()
        .setInitial(Times.wire(initial))
        .setMultiplier(multiplier)
        .setMax(Times.wire(max));
    return with(bbq.v1.QueueSettings.RETRY_BACKOFF_FIELD_NUMBER, wire.toBuilder().setRetryBackoff(backoff));
  }

  /** The queue that receives dead letters. Empty, the default, means none. */
  public QueueSettings deadLetterQueue(String queue) {
    return with(
        bbq.v1.QueueSettings.DEAD_LETTER_QUEUE_FIELD_NUMBER, wire.toBuilder().setDeadLetterQueue(queue));
  }

  /** A message expires if it is not delivered within this time. Null, the default, means never. */
  public QueueSettings timeToLive(Duration time) {
    bbq.v1.QueueSettings.Builder settings = wire.toBuilder().clearTimeToLive();
    if (time != null) {
      settings.setTimeToLive(Times.wire(time));
    }
    return with(bbq.v1.QueueSettings.TIME_TO_LIVE_FIELD_NUMBER, settings);
  }

  /** The most messages that the queue holds; 0, the default, means no limit. */
  public QueueSettings maxMessages(long messages) {
    return with(bbq.v1.QueueSettings.MAX_MESSAGES_FIELD_NUMBER, wire.toBuilder().setMaxMessages(messages));
  }

  /** The most bytes that the queue holds; 0, the default, means no limit. */
  public QueueSettings maxBytes(long bytes) {
    return with(bbq.v1.QueueSettings.MAX_BYTES_FIELD_NUMBER, wire.toBuilder().setMaxBytes(bytes));
  }

  /** REJECT by default. */
  public QueueSettings overflow(Overflow overflow) {
    return with(
        bbq.v1.QueueSettings.OVERFLOW_FIELD_NUMBER,
        wire.toBuilder().setOverflow(bbq.v1.Overflow.valueOf("OVERFLOW_" + overflow)));
  }

  /** How long deduplication ids are remembered, at most 24 h. Null, the default, disables deduplication. */
  public QueueSettings deduplicationWindow(Duration window) {
    bbq.v1.QueueSettings.Builder settings = wire.toBuilder().clearDeduplicationWindow();
    if (window != null) {
      settings.setDeduplicationWindow(Times.wire(window));
    }
    return with(bbq.v1.QueueSettings.DEDUPLICATION_WINDOW_FIELD_NUMBER, settings);
  }

  /** Whether only one consumer at a time gets messages while the others stand by. False by default. */
  public QueueSettings singleActiveConsumer(boolean single) {
    return with(bbq.v1.QueueSettings.SINGLE_ACTIVE_CONSUMER_FIELD_NUMBER,
        wire.toBuilder().setSingleActiveConsumer(single));
  }

  /** Whether delivery is paused. A paused queue still accepts messages. False by default. */
  public QueueSettings paused(boolean paused) {
    return with(bbq.v1.QueueSettings.PAUSED_FIELD_NUMBER, wire.toBuilder().setPaused(paused));
  }

  /** Free text that describes the queue, at most 256 bytes. */
  public QueueSettings description(String description) {
    return with(bbq.v1.QueueSettings.DESCRIPTION_FIELD_NUMBER, wire.toBuilder().setDescription(description));
  }

  bbq.v1.QueueSettings wire() {
    return wire;
  }

  /** Returns the mask of the explicitly set fields that differ from {@code present}. */
  FieldMask differencesFrom(bbq.v1.QueueSettings present) {
    FieldMask.Builder mask = FieldMask.newBuilder();
    for (int number : setFields) {
      FieldDescriptor field = bbq.v1.QueueSettings.getDescriptor().findFieldByNumber(number);
      if (!wire.getField(field).equals(present.getField(field))) {
        mask.addPaths(field.getName());
      }
    }
    return mask.build();
  }

  private QueueSettings with(int field, bbq.v1.QueueSettings.Builder changed) {
    Set<Integer> all = new TreeSet<>(setFields);
    all.add(field);
    return new QueueSettings(changed.build(), all);
  }
}
