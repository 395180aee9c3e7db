package bbq.client;

import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.PublishResponse;
import bbq.v1.TransactRequest;
import io.grpc.Deadline;
import java.util.concurrent.Executor;

/** Where the calls of a {@link Delivery} go: plain calls, a session, or a test's recorder. */
interface Origin {
  String queue();

  Log log();

  Tracing tracing();

  /** Whether this is a session on {@code other}. */
  default boolean isSessionOn(Connection other) {
    return false;
  }

  /** Starts an ack or a nack, and completes its result later. */
  void settle(Settlement settlement);

  /** Runs a transaction with exactly one publish. */
  PublishResponse transact(TransactRequest request);

  ExtendResponse extend(ExtendRequest request);

  /**
   * Sends the latest progress of a delivery soon. Without a session, it goes with the next
   * extension.
   */
  default void reportProgress(Delivery delivery) {}

  /** Stops renewing the lease of a delivery. */
  default void release(Delivery delivery) {}

  /** When a caller that starts to wait for a settlement now should give up. */
  default Deadline settlementDeadline() {
    return Waits.NEVER;
  }

  /** The error of a caller that has given up at the {@link #settlementDeadline}. */
  default CallException settlementTimeout() {
    return CallException.deadlineExceeded();
  }

  /** Completes the futures that the application gets for its settlements. */
  default Executor callbacks() {
    return Runnable::run;
  }
}
