package bbq.client;

import bbq.v1.SubscribeRequest;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.stream.Stream;

/**
 * The options of a worker: {@code new WorkOptions().concurrency(20)}.
 *
 * @param concurrency how many handlers of each queue run at once; 8 by default. {@link
 *     QueueHandlers#concurrency} overrides it for one queue
 * @param maxInFlight the most messages of each queue that are leased at once, running or buffered.
 *     0, the default, means {@code concurrency} plus up to 1,000 that the server prefetches while
 *     jobs are fast
 * @param lease how long the worker may be disconnected before its messages are redelivered: 1 s to
 *     12 h; null means the queue's lease duration
 * @param consumerName the name shown by {@code bbq leases}; at most 128 bytes. Empty means {@code
 *     PROGRAM@HOST:PID}
 * @param grace how long running handlers may continue after a stop; 25 s by default. The worker
 *     also fails if cancelled handlers hold all slots of a queue for this long
 * @param stopsOnSignals whether the JVM's shutdown, as after SIGTERM or SIGINT, stops the worker
 *     and waits for it; true by default. Interrupting the thread in {@code work} or closing the
 *     client always stops it
 * @param middleware wrappers around the handler, of which the first is outermost; none by default
 * @param livenessFile a file that the worker creates at its start and touches every 5 s, also while
 *     the server is away; null means none. The default is the variable {@code BBQ_LIVENESS_FILE}
 */
@SuppressWarnings("overloads") // See Handler.Async.
public record WorkOptions(
    int concurrency,
    int maxInFlight,
    Duration lease,
    String consumerName,
    Duration grace,
    boolean stopsOnSignals,
    List<Middleware> middleware,
    Path livenessFile) {
  private static final int PREFETCH_MAX = 1_000;
  private static final int IN_FLIGHT_MAX = 10_000;

  /** Throws {@link IllegalArgumentException} if {@code concurrency} is below 1. */
  public WorkOptions {
    if (concurrency < 1) {
      throw new IllegalArgumentException(
          "concurrency is " + concurrency + "; it must be at least 1");
    }
    middleware = List.copyOf(middleware);
  }

  /** The defaults. */
  public WorkOptions() {
    this(8, 0, null, "", Duration.ofSeconds(25), true, List.of(), LivenessFile.fromEnvironment());
  }

  /** Returns a copy with this concurrency. */
  public WorkOptions concurrency(int messages) {
    return new WorkOptions(
        messages,
        maxInFlight,
        lease,
        consumerName,
        grace,
        stopsOnSignals,
        middleware,
        livenessFile);
  }

  /** Returns a copy with this limit on leased messages. */
  public WorkOptions maxInFlight(int messages) {
    return new WorkOptions(
        concurrency,
        messages,
        lease,
        consumerName,
        grace,
        stopsOnSignals,
        middleware,
        livenessFile);
  }

  /** Returns a copy with this lease duration. */
  public WorkOptions lease(Duration length) {
    return new WorkOptions(
        concurrency,
        maxInFlight,
        length,
        consumerName,
        grace,
        stopsOnSignals,
        middleware,
        livenessFile);
  }

  /** Returns a copy with this consumer name. */
  public WorkOptions consumerName(String name) {
    return new WorkOptions(
        concurrency, maxInFlight, lease, name, grace, stopsOnSignals, middleware, livenessFile);
  }

  /** Returns a copy with this grace period. */
  public WorkOptions grace(Duration time) {
    return new WorkOptions(
        concurrency,
        maxInFlight,
        lease,
        consumerName,
        time,
        stopsOnSignals,
        middleware,
        livenessFile);
  }

  /** Returns a copy that stops when the JVM shuts down, or leaves that to the application. */
  public WorkOptions stopsOnSignals(boolean stops) {
    return new WorkOptions(
        concurrency, maxInFlight, lease, consumerName, grace, stops, middleware, livenessFile);
  }

  /** Returns a copy with this liveness file; null means none. */
  public WorkOptions livenessFile(Path file) {
    return new WorkOptions(
        concurrency, maxInFlight, lease, consumerName, grace, stopsOnSignals, middleware, file);
  }

  /** Returns a copy with one more middleware, which runs inside those that were added before. */
  public WorkOptions middleware(Middleware inner) {
    List<Middleware> all = Stream.concat(middleware.stream(), Stream.of(inner)).toList();
    return new WorkOptions(
        concurrency, maxInFlight, lease, consumerName, grace, stopsOnSignals, all, livenessFile);
  }

  /** Like {@link #middleware(Middleware)}, and waits for the future that the middleware returns. */
  public WorkOptions middleware(Middleware.Async inner) {
    return middleware((Middleware) inner);
  }

  SubscribeRequest.Builder wire(String sessionId) {
    int inFlight = maxInFlight > 0 ? maxInFlight : Math.min(concurrency, IN_FLIGHT_MAX);
    return new SubscribeOptions(inFlight, 0, concurrency, lease, consumerName)
        .wire(sessionId)
        .setMaxPrefetch(maxInFlight > 0 ? 0 : PREFETCH_MAX);
  }
}
