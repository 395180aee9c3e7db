package bbq.client;

import java.time.Duration;

/**
 * The failure of an attempt that has exceeded {@link Kind#timeout(java.time.Duration)}. The stack
 * trace is the handler's at the timeout. What the handler throws later is a suppressed exception.
 */
public final class JobTimeoutException extends BbqException {
  private static final long serialVersionUID = 1L;

  JobTimeoutException(Kind<?> kind, Duration limit) {
    super(kind + " exceeded its timeout of " + limit.toMillis() + " ms", null);
  }
}
