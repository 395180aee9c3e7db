package bbq.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;

/**
 * The options of a nack, which returns messages to their queue.
 *
 * @param delay the time before the next attempt; null means the queue's backoff
 * @param deadLetter whether to dead-letter the messages instead of retrying them
 * @param reason stored with dead-lettered messages; at most 1 KiB
 * @param unstarted whether processing never began, so that the attempt does not count and the messages are
 *     ready immediately
 */
public record Nack(Duration delay, boolean deadLetter, String reason, boolean unstarted) {
  /** The server's limit on the length of a reason. */
  private static final int REASON_BYTES_MAX = 1_024;

  /** Retries after the queue's backoff. */
  public static Nack withBackoff() {
    return new Nack(null, false, "", false);
  }

  /** Retries after this delay, at most 12 h. */
  public static Nack after(Duration delay) {
    return new Nack(delay, false, "", false);
  }

  /** Dead-letters the messages. The reason is truncated to 1 KiB. */
  public static Nack toDeadLetters(String reason) {
    return new Nack(null, true, truncate(reason), false);
  }

  /** Returns messages whose processing never began, without counting the attempt. */
  public static Nack notStarted() {
    return new Nack(null, false, "", true);
  }

  /** Maps a handler's exception to a nack. */
  static Nack forFailure(Throwable failure) {
    if (failure instanceof Permanent) {
      return toDeadLetters(textOf(failure));
    }
    Duration delay = failure instanceof RetryAfter retry ? retry.delay() : null;
    return new Nack(delay, false, truncate(textOf(failure)), false);
  }

  private static String textOf(Throwable failure) {
    boolean isOurs = failure instanceof Permanent || failure instanceof RetryAfter;
    return isOurs && failure.getMessage() != null ? failure.getMessage() : failure.toString();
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
