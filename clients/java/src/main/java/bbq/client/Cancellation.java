package bbq.client;

import bbq.v1.CancelMessageResponse;

/**
 * The answer of {@link Client#cancelMessage}.
 *
 * @param result what the call has done
 * @param status the state of the newest message with the id, after the call
 */
public record Cancellation(Result result, MessageStatus status) {
  /** What a request to cancel has done. */
  public enum Result {
    /** The message is cancelled, by this call or an earlier one, and will not be delivered. */
    CANCELLED,
    /**
     * The message is running. Its consumer is asked to stop, and it is not retried. It can still
     * succeed.
     */
    REQUESTED,
    /** The message had already finished in another way. */
    TOO_LATE,
    /** A result that a newer server has added. The status says where the message is. */
    UNKNOWN
  }

  static Cancellation of(CancelMessageResponse wire) {
    Result result =
        switch (wire.getResult()) {
          case CANCEL_RESULT_CANCELLED -> Result.CANCELLED;
          case CANCEL_RESULT_REQUESTED -> Result.REQUESTED;
          case CANCEL_RESULT_TOO_LATE -> Result.TOO_LATE;
          case CANCEL_RESULT_UNSPECIFIED, UNRECOGNIZED -> Result.UNKNOWN;
        };
    return new Cancellation(result, new MessageStatus(wire.getStatus()));
  }
}
