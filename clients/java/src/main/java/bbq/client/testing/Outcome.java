package bbq.client.testing;

import bbq.client.Message;
import java.time.Duration;
import java.util.List;

/**
 * How a {@link TestDelivery} was settled.
 *
 * @param kind the first settlement, which is the only one that counts
 * @param reason the reason of a nack, a dead letter, or a router's snooze for another worker;
 *     otherwise empty
 * @param delay the delay of a nack or snooze; null means the queue's backoff, or that there is none
 * @param published the messages that were published together with the ack
 * @param failure what the handler, inside its middleware, has thrown; null if nothing
 */
public record Outcome(
    Kind kind, String reason, Duration delay, List<Publication> published, Throwable failure) {
  /** The ways to settle a message. */
  public enum Kind {
    /** Not settled yet. */
    UNSETTLED,
    /** Acked, possibly with a publish. */
    ACKED,
    /** Returned for another attempt. */
    NACKED,
    /** Postponed without counting the attempt. */
    SNOOZED,
    /** Dead-lettered on request. A nack at the last attempt is still {@link #NACKED}. */
    DEAD_LETTERED
  }

  /**
   * A published message.
   *
   * @param queue its queue; empty if it went to a topic
   * @param topic its topic; empty if it went to a queue
   * @param routingKey its routing key; empty if it went to a queue
   * @param message the message
   */
  public record Publication(String queue, String topic, String routingKey, Message message) {}
}
