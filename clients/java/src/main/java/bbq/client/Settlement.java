package bbq.client;

import bbq.v1.ReceiptFailure;
import com.google.protobuf.ByteString;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * An ack or a nack of one message.
 *
 * @param nack empty for an ack
 * @param ackResult the handler's result; empty if it has none, and for a nack
 * @param isByWorker whether a worker settles after its handler, so that no handler waits for the
 *     result
 * @param result fails with a {@link ReceiptException} or a {@link CallException}
 */
record Settlement(
    String receipt,
    Optional<Nack> nack,
    ByteString ackResult,
    Tracing.Span span,
    boolean isByWorker,
    CompletableFuture<Void> result) {
  /** Completes the result with the server's answer; {@code failure} is null on success. */
  void complete(ReceiptFailure failure) {
    if (failure == null) {
      result.complete(null);
    } else {
      result.completeExceptionally(new ReceiptException(failure));
    }
  }
}
