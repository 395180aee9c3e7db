package bbq.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;

/**
 * The options of a nack, which returns messages to their queue.
 *
 * @param delay the time before the next delivery, clamped to the range from 0 to 30 days; null means the
 *     queue's backoff
 * @param deadLetter whether to dead-letter the messages instead of retrying them
 * @param reason kept as the messages' last failure, and with their dead letters; truncated to 1 KiB
 * @param unstarted whether processing never began, so that the attempt does not count and the messages are
 *     ready immediately
 * @param snooze whether the messages have not failed but are postponed, so that the attempt does not count
 */
public record Nack(Duration delay, boolean deadLetter, String reason, boolean unstarted, boolean snooze) {
  /** The server's limit on the length of a reason. */
  private static final int REASON_BYTES_MAX = 1_024;
  /** The server's limit on the delay. */
  private static final Duration DELAY_MAX = Duration.ofDays(30);

  /** Clamps the delay and truncates the reason, so that neither can make the call fail. */
  public Nack {
    if (delay != null) {
      delay = delay.isNegative() ? Duration.ZERO : delay.compareTo(DELAY_MAX) > 0 ? DELAY_MAX : delay;
    }
    reason = reason == null ? "" : truncate(reason);
  }

  /** Retries after the queue's backoff. */
  public static Nack withBackoff() {
    return after(null);
  }

  /** Retries after this delay. The attempt counts. */
  public static Nack after(Duration delay) {
    return new Nack(delay, false, "", false, false);
  }

  /** Postpones the messages by this delay, without counting the attempt. */
  public static Nack snooze(Duration delay) {
    return new Nack(delay, false, "", false, true);
  }

  /** Dead-letters the messages. */
  public static Nack toDeadLetters(String reason) {
    return new Nack(null, true, reason, false, false);
  }

  /** Returns messages whose processing never began, without counting the attempt. */
  public static Nack notStarted() {
    return new Nack(null, false, "", true, false);
  }

  /** Maps a handler's exception to a nack. */
  static Nack forFailure(Throwable failure) {
    if (failure instanceof Snooze later) {
      return snooze(later.delay());
    }
    Duration delay = failure instanceof RetryAfter retry ? retry.delay() : null;
    return new Nack(delay, failure instanceof Permanent, textOf(failure), false, false);
  }

  /** Returns the text of an exception, truncated like a reason. */
  static String textOf(Throwable failure) {
    boolean isOurs = failure instanceof Permanent || failure instanceof RetryAfter;
    return truncate(isOurs && failure.getMessage() != null ? failure.getMessage() : failure.toString());
  }

  /** Truncates to {@code REASON_BYTES_MAX} at a UTF-8 character boundary. */
  private static String truncate(String text) {
    byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
    int length = Math.min(bytes.length, REASON_BYTES_MAX);
    while (length < bytes.length && (bytes[length] & 0xc0) == 0x80) {
      length--;
    }
    return new String(bytes, 0, length, StandardCharsets.UTF_8);
  }
}
