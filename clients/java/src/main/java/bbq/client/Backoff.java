package bbq.client;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Exponential backoff with full jitter, from 100 ms to 1 s, as specified in
 * docs/reference/protocol.md.
 */
final class Backoff {
  private static final long INITIAL_MS = 100;
  private static final long MAX_MS = 1_000;

  private long boundMs = INITIAL_MS;
  private boolean isFirst = true;

  /** Returns the delay after this error: the server's {@code RetryInfo}, if any, plus jitter. */
  Duration next(CallException error) {
    // A proxy that ends a connection with GOAWAY has the next one ready.
    boolean isImmediate = isFirst && error.isTransportFailure();
    isFirst = false;
    if (isImmediate) {
      return Duration.ZERO;
    }
    long jitterMs = ThreadLocalRandom.current().nextLong(boundMs + 1);
    boundMs = Math.min(boundMs * 2, MAX_MS);
    return error.retryAfter().orElse(Duration.ZERO).plusMillis(jitterMs);
  }
}
