package bbq.client;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;

/** Exponential backoff with full jitter, from 100 ms to 2 s, as specified in docs/protocol.md. */
final class Backoff {
  private static final long INITIAL_MS = 100;
  private static final long MAX_MS = 2_000;
  /** A retry needs more than this much time before the deadline. */
  private static final Duration ATTEMPT_MIN = Duration.ofMillis(50);
  private long bound = INITIAL_MS;

  /** Returns the next delay: the server's {@code RetryInfo}, if any, plus jitter. */
  Duration delay(CallException error) {
    long jittered = ThreadLocalRandom.current().nextLong(bound + 1);
    bound = Math.min(bound * 2, MAX_MS);
    return error.retryAfter().orElse(Duration.ZERO).plusMillis(jittered);
  }

  /** Like {@link #delay}, but shortened to leave time for the retry; empty if too little time is left. */
  Optional<Duration> within(Duration left, CallException error) {
    Duration requested = error.retryAfter().orElse(Duration.ZERO);
    Duration rest = left.minus(requested);
    Duration delay = delay(error);
    Duration longest = requested.plus(rest.dividedBy(2));
    return rest.compareTo(ATTEMPT_MIN) <= 0
        ? Optional.empty() : Optional.of(delay.compareTo(longest) < 0 ? delay : longest);
  }

  /** Makes the next delay at most this long, plus the server's {@code RetryInfo}. */
  void limit(long milliseconds) {
    bound = Math.min(bound, milliseconds);
  }
}
