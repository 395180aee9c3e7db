package bbq.client;

import bbq.v1.PublishResponse;
import bbq.v1.ReceiptFailure;
import bbq.v1.TransactRequest;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** The queue that a {@link Delivery} came from, and where its calls go: a server, or a test's recorder. */
interface Origin {
  String queue();

  /** Sends an ack if {@code how} is empty, else a nack. */
  CompletableFuture<Void> settle(String receipt, Optional<Nack> how, Tracing.Span span);

  /** Runs a transaction with exactly one publish. */
  PublishResponse transact(TransactRequest request);

  List<ReceiptFailure> extend(String receipt, Duration lease);
}
