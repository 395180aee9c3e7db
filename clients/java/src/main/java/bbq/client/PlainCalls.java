package bbq.client;

import bbq.v1.AckRequest;
import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.TransactRequest;
import com.google.protobuf.ByteString;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.function.Function;

/**
 * Ack, Nack, Extend and Transact for the receipts of one queue, without a session and without
 * batching.
 */
final class PlainCalls implements Origin {
  /** The server's limit on the receipts in one call. */
  static final int RECEIPTS_MAX = 10_000;

  /** How many settlements are in flight at once. Each takes a thread. */
  private static final int CALLS_MAX = 64;

  private final Connection connection;
  private final Producers producers;
  private final Outstanding outstanding;
  private final String queue;
  private final Duration timeout;
  private final Executor background = new LimitedExecutor(CALLS_MAX);
  private final Executor callbacks = new LimitedExecutor(1);

  PlainCalls(
      Connection connection,
      Producers producers,
      Outstanding outstanding,
      String queue,
      Duration timeout) {
    this.connection = connection;
    this.producers = producers;
    this.outstanding = outstanding;
    this.queue = queue;
    this.timeout = timeout;
  }

  /** Returns the deadline of a call that starts now. */
  Deadline deadline() {
    return Waits.deadline(timeout);
  }

  List<ReceiptFailure> ack(List<String> receipts) {
    return inChunks(receipts, chunk -> ack(chunk, Map.of()));
  }

  private List<ReceiptFailure> ack(List<String> receipts, Map<String, ByteString> results) {
    AckRequest request =
        AckRequest.newBuilder()
            .setQueue(queue)
            .addAllReceipts(receipts)
            .putAllResults(results)
            .build();
    return connection.unary(QueueServiceGrpc.getAckMethod(), request, deadline()).getFailuresList();
  }

  List<ReceiptFailure> nack(List<String> receipts, Nack how) {
    return inChunks(
        receipts,
        chunk -> {
          var request = how.wire().setQueue(queue).addAllReceipts(chunk).build();
          return connection
              .unary(QueueServiceGrpc.getNackMethod(), request, deadline())
              .getFailuresList();
        });
  }

  /** A null lease means the queue's lease duration. */
  List<ReceiptFailure> extend(List<String> receipts, Duration lease) {
    return inChunks(
        receipts,
        chunk -> {
          ExtendRequest.Builder request =
              ExtendRequest.newBuilder().setQueue(queue).addAllReceipts(chunk);
          if (lease != null) {
            request.setLeaseDuration(Times.wire(lease));
          }
          return extend(request.build()).getFailuresList();
        });
  }

  @Override
  public String queue() {
    return queue;
  }

  @Override
  public Log log() {
    return connection.log();
  }

  @Override
  public Tracing tracing() {
    return connection.tracing();
  }

  @Override
  public void settle(Settlement settlement) {
    outstanding.track(settlement.result());
    List<String> receipts = List.of(settlement.receipt());
    Map<String, ByteString> results =
        Reports.byReceipt(settlement.receipt(), settlement.ackResult());
    background.execute(() -> {
      try {
        List<ReceiptFailure> failures =
            settlement
                .span()
                .within(() ->
                    settlement
                        .nack()
                        .map(how -> nack(receipts, how))
                        .orElseGet(() -> ack(receipts, results)));
        settlement.complete(failures.isEmpty() ? null : failures.get(0));
      } catch (RuntimeException | Error error) {
        settlement.result().completeExceptionally(error);
      }
    });
  }

  @Override
  public PublishResponse transact(TransactRequest request) {
    try {
      return outstanding.writing(() -> producers.transact(request, deadline())).get(0);
    } catch (CallException error) {
      throw error.withStorageOutcome();
    }
  }

  @Override
  public ExtendResponse extend(ExtendRequest request) {
    return connection.unary(QueueServiceGrpc.getExtendMethod(), request, deadline());
  }

  @Override
  public Executor callbacks() {
    return callbacks;
  }

  private static List<ReceiptFailure> inChunks(
      List<String> receipts, Function<List<String>, List<ReceiptFailure>> call) {
    List<ReceiptFailure> failures = new ArrayList<>();
    for (int start = 0; start < receipts.size(); start += RECEIPTS_MAX) {
      failures.addAll(
          call.apply(receipts.subList(start, Math.min(start + RECEIPTS_MAX, receipts.size()))));
    }
    return failures;
  }
}
