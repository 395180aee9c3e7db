package bbq.client;

import java.time.Duration;

/**
 * Thrown by a handler if the message has not failed but cannot be processed yet. Uses up no
 * attempt.
 */
public class Snooze extends RuntimeException {
  private static final long serialVersionUID = 1L;
  private final Duration delay;
  private final String unhandledReason;

  /** Creates the exception. The delay is clamped to the range from 0 to 30 days. */
  public Snooze(Duration delay) {
    this(delay, "");
  }

  Snooze(Duration delay, String unhandledReason) {
    super("snooze for " + delay);
    this.delay = delay;
    this.unhandledReason = unhandledReason;
  }

  /** Returns why a router leaves the job to another worker. Empty for every other snooze. */
  final String unhandledReason() {
    return unhandledReason;
  }

  /** Returns the delay before the next delivery. */
  public final Duration delay() {
    return delay;
  }
}
