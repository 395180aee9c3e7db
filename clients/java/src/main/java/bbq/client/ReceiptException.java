package bbq.client;

import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiptFailureReason;

/** The server rejected a receipt, so the message was not settled or its lease not extended. */
public final class ReceiptException extends BbqException {
  private static final long serialVersionUID = 1L;
  private final String receipt;
  private final ReceiptFailureReason reason;

  ReceiptException(ReceiptFailure failure) {
    super(
        "receipt " + failure.getReceipt() + " changed nothing: " + explain(failure.getReason()),
        null);
    this.receipt = failure.getReceipt();
    this.reason = failure.getReason();
  }

  /** Returns the rejected receipt. */
  public String receipt() {
    return receipt;
  }

  /** Returns why the receipt was rejected. */
  public ReceiptFailureReason reason() {
    return reason;
  }

  static String explain(ReceiptFailureReason reason) {
    return switch (reason) {
      case RECEIPT_FAILURE_REASON_SUPERSEDED -> "the message has been delivered again since";
      case RECEIPT_FAILURE_REASON_EXPIRED ->
          "its lease ended, and the message waits for its next delivery";
      case RECEIPT_FAILURE_REASON_GONE -> "the message has been acked, purged or dropped";
      case RECEIPT_FAILURE_REASON_DEAD_LETTERED -> "the message has become a dead letter";
      case RECEIPT_FAILURE_REASON_TIMED_OUT ->
          "the queue's processing_timeout or a cancellation's grace period has passed";
      case RECEIPT_FAILURE_REASON_INVALID -> "it is not a receipt of this queue";
      case RECEIPT_FAILURE_REASON_UNSPECIFIED, UNRECOGNIZED -> "the server gave no reason";
    };
  }
}
