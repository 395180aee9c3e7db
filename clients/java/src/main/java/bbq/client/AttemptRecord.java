package bbq.client;

import java.time.Duration;
import java.util.Locale;
import java.util.regex.Pattern;
import tools.jackson.core.io.JsonStringEncoder;

/**
 * The record of an attempt: a log line in logfmt, and a sample of a histogram. Its keys and
 * outcomes are the same in all clients.
 *
 * @param failure what the handler has thrown, or null
 * @param nack the nack for {@code failure}, or null
 */
record AttemptRecord(Delivery delivery, Duration duration, Throwable failure, Nack nack) {
  private static final Pattern UNQUOTED = Pattern.compile("[^\\p{Z}\\p{Cc}\"=]+");

  private enum Outcome {
    SUCCEEDED,
    SNOOZED,
    CANCELLED,
    RETRYING,
    LOST,
    DEAD;

    private final String label = name().toLowerCase(Locale.ROOT);
  }

  /** Measures the attempt, and logs it if it has failed or belongs to a {@link Kind}. */
  void write() {
    Outcome outcome = outcome();
    if (outcome == Outcome.SNOOZED && delivery.isPutBack()) {
      return;
    }
    delivery.origin().tracing().measure(delivery, duration, outcome.label);
    // An error after the handler's own ack is reported nowhere else. One after a cancel request is
    // expected.
    boolean hasError = nack != null && !nack.snooze() && !delivery.isCancelledByCaller();
    if (outcome == Outcome.DEAD) {
      delivery.log().error(line(outcome) + error(), failure);
    } else if (outcome == Outcome.RETRYING || outcome == Outcome.LOST || hasError) {
      delivery.log().warn(line(outcome) + error(), failure);
    } else if (delivery.kindAttempt() != null) {
      delivery.log().info(() -> line(outcome));
    }
  }

  private Outcome outcome() {
    Nack effective = delivery.isSettled() ? delivery.sentNack() : nack;
    if (delivery.isLost()) {
      return Outcome.LOST;
    } else if (effective == null) {
      return Outcome.SUCCEEDED;
    } else if (delivery.isCancelledByCaller()) {
      return Outcome.CANCELLED;
    } else if (delivery.receipt().isEmpty() || delivery.takesStart()) {
      // An at-most-once message does not come back, even after a snooze.
      return Outcome.DEAD;
    } else if (effective.snooze() || effective.unstarted()) {
      return Outcome.SNOOZED;
    }
    return effective.deadLetter() || delivery.isLastAttemptOfQueue()
        ? Outcome.DEAD
        : Outcome.RETRYING;
  }

  private String line(Outcome outcome) {
    return "queue="
        + quote(delivery.queue())
        + " task="
        + quote(delivery.kind())
        + " id="
        + quote(delivery.id())
        + " sequence="
        + delivery.sequence()
        + " attempt="
        + delivery.attempt()
        + " duration_ms="
        + duration.toMillis()
        + " outcome="
        + outcome.label;
  }

  private String error() {
    return failure == null ? "" : " error=" + quote(Failures.headline(failure));
  }

  private static String quote(String value) {
    if (UNQUOTED.matcher(value).matches()) {
      return value;
    }
    StringBuilder quoted = new StringBuilder("\"");
    JsonStringEncoder.getInstance().quoteAsString(value, quoted);
    return quoted.append('"').toString();
  }
}
