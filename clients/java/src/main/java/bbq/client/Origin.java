package bbq.client;

import bbq.v1.PublishResponse;
import bbq.v1.ReceiptFailure;
import bbq.v1.TransactRequest;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;

/** Where the calls of a {@link Delivery} go: plain calls, a session, or a test's recorder. */
interface Origin {
  String queue();

  /** Starts an ack or a nack, and completes its result later. */
  void settle(Settlement settlement);

  /** Runs a transaction with exactly one publish. */
  PublishResponse transact(TransactRequest request);

  List<ReceiptFailure> extend(String receipt, Duration lease);

  /** Stops renewing the lease of a delivery. */
  default void release(Delivery delivery) {}

  /** When a caller that starts to wait for a settlement now should give up. */
  default Deadline settlementDeadline() {
    return Waits.NEVER;
  }

  /** Completes the futures that the application gets for its settlements. */
  default Executor callbacks() {
    return Runnable::run;
  }
}
