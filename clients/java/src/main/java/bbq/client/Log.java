package bbq.client;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.HexFormat;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/**
 * A client's log. While the JVM exits it writes to standard error instead, because the shutdown
 * hook of the logging framework may already have closed its handlers.
 *
 * <p>Invariant: text from a message or an exception cannot control a terminal, or begin a line.
 */
final class Log {
  static final Log DEFAULT = new Log(null);

  /**
   * Control characters except the tab, line and paragraph separators, and overrides of text
   * direction.
   */
  private static final Pattern CONTROLS =
      Pattern.compile("[\\p{Cc}\\x{2028}-\\x{202e}\\x{2066}-\\x{2069}&&[^\\t]]");

  /** Null means the logger bbq.client. Looking that up early would initialize the JVM's logging. */
  private final Logger logger;

  Log(Logger logger) {
    this.logger = logger;
  }

  /** Never writes to standard error instead, where the application could not turn it off. */
  void info(Supplier<String> message) {
    Logger target = target();
    if (target.isLoggable(Level.INFO)) {
      target.log(Level.INFO, escape(message.get()));
    }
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

  /** Replaces control characters by JSON's escapes. */
  static String escape(String text) {
    return CONTROLS
        .matcher(text)
        .replaceAll(control ->
            control.group().equals("\n")
                ? "\\\\n"
                : "\\\\u" + HexFormat.of().toHexDigits(control.group().charAt(0)));
  }

  private Logger target() {
    return logger == null ? System.getLogger("bbq.client") : logger;
  }

  private void log(Level level, String text, Throwable thrown) {
    String message = escape(text);
    Throwable error = thrown == null ? null : Failures.printable(thrown);
    if (!Threads.isJvmExiting()) {
      target().log(level, message, error);
      return;
    }
    System.err.println("bbq: " + message);
    if (error != null) {
      error.printStackTrace();
    }
  }
}
