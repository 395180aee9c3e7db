package bbq.client;

import io.opentelemetry.api.OpenTelemetry;
import java.lang.System.Logger;
import java.util.Objects;

/**
 * Where a client sends its log records and its spans: {@code new
 * ClientOptions().openTelemetry(instance)}. Immutable.
 */
public final class ClientOptions {
  /** Null means the default logger. */
  private final Logger logger;

  /** Null means the global instance. No field has a type of OpenTelemetry, which is optional. */
  private final Tracing tracing;

  /**
   * The defaults: the logger {@code bbq.client}, and {@code GlobalOpenTelemetry} once it is set.
   */
  public ClientOptions() {
    this(null, null);
  }

  private ClientOptions(Logger logger, Tracing tracing) {
    this.logger = logger;
    this.tracing = tracing;
  }

  /**
   * Returns a copy with this logger. While the JVM exits, the client writes to standard error
   * instead, because the logging framework may already have closed its handlers.
   */
  public ClientOptions logger(Logger other) {
    return new ClientOptions(Objects.requireNonNull(other, "logger"), tracing);
  }

  /**
   * Returns a copy that uses the tracer and meter providers and the propagators of {@code
   * instance}. {@code OpenTelemetry.noop()} turns tracing off.
   */
  public ClientOptions openTelemetry(OpenTelemetry instance) {
    return new ClientOptions(
        logger, OpenTelemetryTracing.of(Objects.requireNonNull(instance, "openTelemetry")));
  }

  Log log() {
    return new Log(logger);
  }

  Tracing tracing() {
    return tracing == null ? Tracing.global(log()) : tracing;
  }
}
