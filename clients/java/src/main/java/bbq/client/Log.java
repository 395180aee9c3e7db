package bbq.client;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;

/**
 * The client's log. While the JVM exits it writes to standard error instead, because the shutdown
 * hook of the logging framework may already have closed its handlers.
 */
final class Log {
  private static final Logger LOGGER = System.getLogger("bbq.client");

  private Log() {}

  static void warn(String message) {
    warn(message, null);
  }

  /** Logs a warning, with the stack trace of {@code error} unless that is null. */
  static void warn(String message, Throwable error) {
    log(Level.WARNING, message, error);
  }

  /** Logs an error, with the stack trace of {@code error} unless that is null. */
  static void error(String message, Throwable error) {
    log(Level.ERROR, message, error);
  }

  private static void log(Level level, String message, Throwable error) {
    if (!Threads.isJvmExiting()) {
      LOGGER.log(level, message, error);
      return;
    }
    System.err.println("bbq: " + message);
    if (error != null) {
      error.printStackTrace();
    }
  }
}
