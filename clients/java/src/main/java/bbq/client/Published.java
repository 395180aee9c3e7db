package bbq.client;

import bbq.v1.PublishResult;
import bbq.v1.RoutedMessage;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * The result of publishing one message.
 *
 * @param sequence the message's sequence number in its queue; 0 if it was published to a topic
 * @param duplicate whether nothing was stored, because the deduplication id was already known or an
 *     unfinished message has the same id; {@code sequence} is then the earlier message's
 * @param routed for a topic, the sequence number in each receiving queue; empty if the topic has
 *     discarded the message
 * @param id the id of a job from {@link Kind#enqueue}, for {@link Client#getMessage}; empty after
 *     other calls
 */
public record Published(long sequence, boolean duplicate, Map<String, Long> routed, String id) {
  /** Creates the result of a call other than {@link Kind#enqueue}. */
  public Published(long sequence, boolean duplicate, Map<String, Long> routed) {
    this(sequence, duplicate, routed, "");
  }

  Published withId(String jobId) {
    return new Published(sequence, duplicate, routed, jobId);
  }

  static Published of(PublishResult wire) {
    Map<String, Long> routed = new LinkedHashMap<>();
    for (RoutedMessage one : wire.getRoutedList()) {
      routed.put(one.getQueue(), one.getSequence());
    }
    return new Published(wire.getSequence(), wire.getDuplicate(), routed);
  }
}
