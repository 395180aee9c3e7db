package bbq.client;

import bbq.v1.SubscribeRequest;
import java.time.Duration;

/**
 * The options of a subscription: {@code new SubscribeOptions().maxInFlight(10)}.
 *
 * @param maxInFlight the most messages leased at once: 1 to 10,000; 0 means 100
 * @param maxInFlightBytes the most bytes leased at once; 0 means 16 MiB. One message is always
 *     allowed
 * @param concurrency how many messages the program processes at once; 1 by default.
 * @param lease how long the program may be disconnected before its messages are redelivered: 1 s to
 *     12 h; null means the queue's lease duration
 * @param consumerName the name shown by {@code bbq leases}; at most 128 bytes. Empty means {@code
 *     PROGRAM@HOST:PID}
 */
public record SubscribeOptions(
    int maxInFlight, long maxInFlightBytes, int concurrency, Duration lease, String consumerName) {
  /** The server's own default is one message at a time. */
  private static final int IN_FLIGHT_DEFAULT = 100;

  /** The defaults. */
  public SubscribeOptions() {
    this(0, 0, 1, null, "");
  }

  /** Returns a copy with this limit on leased messages. */
  public SubscribeOptions maxInFlight(int messages) {
    return new SubscribeOptions(messages, maxInFlightBytes, concurrency, lease, consumerName);
  }

  /** Returns a copy with this limit on leased bytes. */
  public SubscribeOptions maxInFlightBytes(long bytes) {
    return new SubscribeOptions(maxInFlight, bytes, concurrency, lease, consumerName);
  }

  /** Returns a copy with this concurrency. */
  public SubscribeOptions concurrency(int messages) {
    return new SubscribeOptions(maxInFlight, maxInFlightBytes, messages, lease, consumerName);
  }

  /** Returns a copy with this lease duration. */
  public SubscribeOptions lease(Duration length) {
    return new SubscribeOptions(maxInFlight, maxInFlightBytes, concurrency, length, consumerName);
  }

  /** Returns a copy with this consumer name. */
  public SubscribeOptions consumerName(String name) {
    return new SubscribeOptions(maxInFlight, maxInFlightBytes, concurrency, lease, name);
  }

  SubscribeRequest.Builder wire(String sessionId) {
    SubscribeRequest.Builder request =
        SubscribeRequest.newBuilder()
            .setSession(sessionId)
            .setMaxInFlight(maxInFlight == 0 ? IN_FLIGHT_DEFAULT : maxInFlight)
            .setMaxInFlightBytes(maxInFlightBytes)
            .setConcurrency(concurrency)
            .setConsumerName(ConsumerName.orDefault(consumerName));
    return lease == null ? request : request.setLeaseDuration(Times.wire(lease));
  }
}
