package bbq.client;

import java.time.Duration;

/** Thrown by a handler to retry the message after a given delay instead of the queue's backoff. */
public class RetryAfter extends RuntimeException {
  private static final long serialVersionUID = 1L;
  private final Duration delay;

  /**
   * Creates the exception. The attempt counts. The delay is clamped to the range from 0 to 30 days.
   */
  public RetryAfter(Duration delay, String reason) {
    super(reason);
    this.delay = delay;
  }

  /** Returns the delay before the next attempt. */
  public final Duration delay() {
    return delay;
  }
}
