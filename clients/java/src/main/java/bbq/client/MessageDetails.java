package bbq.client;

import bbq.v1.GetMessageResponse;
import java.util.Optional;

/**
 * The answer of {@link Client#inspectMessage}.
 *
 * @param status what {@link Client#getMessage} returns
 * @param message the message while it exists: in its queue, or as a dead letter
 * @param deadLetterQueue where its dead letter is; empty if there is none, or the caller may not
 *     see it
 * @param deadLetterSequence the dead letter's sequence number in that queue, or 0
 */
public record MessageDetails(
    MessageStatus status,
    Optional<Message> message,
    String deadLetterQueue,
    long deadLetterSequence) {
  static MessageDetails of(GetMessageResponse wire) {
    return new MessageDetails(
        new MessageStatus(wire.getStatus()),
        wire.hasMessage() ? Optional.of(Message.of(wire.getMessage())) : Optional.empty(),
        wire.getDeadLetterQueue(),
        wire.getDeadLetterSequence());
  }
}
