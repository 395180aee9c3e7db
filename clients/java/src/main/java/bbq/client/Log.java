package bbq.client;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;

/**
 * A client's log. While the JVM exits it writes to standard error instead, because the shutdown
 * hook of the logging framework may already have closed its handlers.
 */
final class Log {
  static final Log DEFAULT = new Log(null);

  /** Null means the logger bbq.client. Looking that up early would initialize the JVM's logging. */
  private final Logger logger;

  Log(Logger logger) {
    this.logger = logger;
  }

  void warn(String message) {
    warn(message, null);
  }

  /** Logs a warning, with the stack trace of {@code error} unless that is null. */
  void warn(String message, Throwable error) {
    log(Level.WARNING, message, error);
  }

  /** Logs an error, with the stack trace of {@code error} unless that is null. */
  void error(String message, Throwable error) {
    log(Level.ERROR, message, error);
  }

  private void log(Level level, String message, Throwable error) {
    if (!Threads.isJvmExiting()) {
      Logger target = logger == null ? System.getLogger("bbq.client") : logger;
      target.log(level, message, error);
      return;
    }
    System.err.println("bbq: " + message);
    if (error != null) {
      error.printStackTrace();
    }
  }
}
