package bbq.client;

import java.time.Duration;

/**
 * The options of a worker: {@code new WorkOptions().concurrency(20)}.
 *
 * @param concurrency how many handlers run at once; 8 by default
 * @param maxInFlight the most messages leased at once, running or buffered; 0 means 1.25 times
 *     {@code concurrency}
 * @param lease how long the worker may be disconnected before its messages are redelivered: 1 s to 12 h; null
 *     means the queue's lease duration
 * @param consumerName the name shown by {@code bbq leases}; at most 128 bytes
 * @param grace how long running handlers may continue after a stop; 25 s by default
 * @param stopsOnSignals whether SIGTERM and SIGINT stop the worker; true by default. Interrupting the thread
 *     that called {@code work} always stops it
 */
public record WorkOptions(
    int concurrency, int maxInFlight, Duration lease, String consumerName, Duration grace,
        boolean stopsOnSignals) {
  /** Throws {@link IllegalArgumentException} if {@code concurrency} is below 1. */
  public WorkOptions {
    if (concurrency < 1) {
      throw new IllegalArgumentException("concurrency is " + concurrency + "; it must be at least 1");
    }
  }

  /** The defaults. */
  public WorkOptions() {
    this(8, 0, null, "", Duration.ofSeconds(25), true);
  }

  /** Returns a copy with this concurrency. */
  public WorkOptions concurrency(int messages) {
    return new WorkOptions(messages, maxInFlight, lease, consumerName, grace, stopsOnSignals);
  }

  /** Returns a copy with this limit on leased messages. */
  public WorkOptions maxInFlight(int messages) {
    return new WorkOptions(concurrency, messages, lease, consumerName, grace, stopsOnSignals);
  }

  /** Returns a copy with this lease duration. */
  public WorkOptions lease(Duration length) {
    return new WorkOptions(concurrency, maxInFlight, length, consumerName, grace, stopsOnSignals);
  }

  /** Returns a copy with this consumer name. */
  public WorkOptions consumerName(String name) {
    return new WorkOptions(concurrency, maxInFlight, lease, name, grace, stopsOnSignals);
  }

  /** Returns a copy with this grace period. */
  public WorkOptions grace(Duration time) {
    return new WorkOptions(concurrency, maxInFlight, lease, consumerName, time, stopsOnSignals);
  }

  /** Returns a copy that handles signals, or leaves them to the application. */
  public WorkOptions stopsOnSignals(boolean stops) {
    return new WorkOptions(concurrency, maxInFlight, lease, consumerName, grace, stops);
  }

  SubscribeOptions subscription() {
    int inFlight = maxInFlight > 0 ? maxInFlight : concurrency + concurrency / 4;
    return new SubscribeOptions(inFlight, 0, concurrency, lease, consumerName);
  }
}
