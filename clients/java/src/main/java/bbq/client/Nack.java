package bbq.client;

import bbq.v1.NackAction;
import bbq.v1.NackRequest;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.stream.Stream;

/**
 * The options of a nack, which returns messages to their queue.
 *
 * @param delay the time before the next delivery, clamped to the range from 0 to 30 days; null
 *     means the queue's backoff
 * @param deadLetter whether to dead-letter the messages instead of retrying them
 * @param reason kept as the messages' last failure, and with their dead letters; truncated to 1
 *     KiB. With {@code snooze}, a reason says that this worker cannot run the messages and another
 *     may
 * @param unstarted whether processing never began, so that the attempt does not count and the
 *     messages are ready immediately
 * @param snooze whether the messages have not failed but are postponed, so that the attempt does
 *     not count
 */
public record Nack(
    Duration delay, boolean deadLetter, String reason, boolean unstarted, boolean snooze) {
  /** The server's limit on the length of a reason. */
  static final int REASON_BYTES_MAX = 1_024;

  /** The server's limit on the delay. */
  private static final Duration DELAY_MAX = Duration.ofDays(30);

  /**
   * Clamps the delay and truncates the reason, so that neither can make the call fail.
   *
   * @throws IllegalArgumentException if more than one of {@code deadLetter}, {@code unstarted} and
   *     {@code snooze} is set, or one of the first two with a positive delay
   */
  public Nack {
    if (delay != null) {
      delay =
          delay.isNegative() ? Duration.ZERO : delay.compareTo(DELAY_MAX) > 0 ? DELAY_MAX : delay;
    }
    reason = reason == null ? "" : truncate(reason, REASON_BYTES_MAX);
    if (Stream.of(deadLetter, unstarted, snooze).filter(isSet -> isSet).count() > 1) {
      throw new IllegalArgumentException(
          "a nack may set only one of deadLetter, unstarted and snooze");
    }
    // The server would refuse the whole heartbeat that carries such a nack.
    if ((deadLetter || unstarted) && delay != null && !delay.isZero()) {
      throw new IllegalArgumentException("a nack with deadLetter or unstarted cannot have a delay");
    }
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

  /** Returns a request without a queue and receipts. */
  NackRequest.Builder wire() {
    NackRequest.Builder request = NackRequest.newBuilder().setAction(action()).setReason(reason);
    return delay == null ? request : request.setDelay(Times.wire(delay));
  }

  private NackAction action() {
    if (deadLetter) {
      return NackAction.NACK_ACTION_DEAD_LETTER;
    } else if (snooze) {
      return NackAction.NACK_ACTION_SNOOZE;
    } else if (unstarted) {
      return NackAction.NACK_ACTION_UNSTARTED;
    }
    return NackAction.NACK_ACTION_RETRY;
  }

  /**
   * Maps a handler's exception to a nack. The outermost instruction among it and its causes
   * applies.
   */
  static Nack forFailure(Throwable failure) {
    for (Throwable cause : Failures.chain(failure)) {
      if (cause instanceof Snooze later) {
        return new Nack(later.delay(), false, later.unhandledReason(), false, true);
      } else if (cause instanceof Permanent) {
        return toDeadLetters(Failures.report(failure));
      } else if (cause instanceof RetryAfter retry) {
        return new Nack(retry.delay(), false, Failures.report(failure), false, false);
      }
    }
    return new Nack(null, false, Failures.report(failure), false, false);
  }

  /** Returns the length in UTF-8. */
  static int bytes(String text) {
    return text.getBytes(StandardCharsets.UTF_8).length;
  }

  /** Truncates at a UTF-8 character boundary. */
  static String truncate(String text, int bytesMax) {
    byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
    int length = Math.min(bytes.length, bytesMax);
    while (length < bytes.length && (bytes[length] & 0xc0) == 0x80) {
      length--;
    }
    return new String(bytes, 0, length, StandardCharsets.UTF_8);
  }
}
