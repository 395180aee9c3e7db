package bbq.client;

/**
 * The queue knows no message with this id: none was published, or its outcome is older than the
 * queue's {@link QueueSettings#outcomeRetention}. The reason is {@code MESSAGE_NOT_FOUND}.
 */
public final class MessageNotFoundException extends CallException {
  private static final long serialVersionUID = 1L;

  MessageNotFoundException(CallException error) {
    super(error);
  }
}
