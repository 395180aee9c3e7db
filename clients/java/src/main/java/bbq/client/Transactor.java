package bbq.client;

import bbq.client.Connection.RetryPolicy;
import bbq.v1.AckRequest;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.TransactRequest;
import io.grpc.Context;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Batches the transactions of one worker's handlers, because a call costs far more than a message.
 *
 * <p>Invariant: one handler's invalid transaction never fails another's. If the server rejects a batch, each
 * handler sends its own. That cannot publish twice, because only transactions with an ack are batched and the
 * server accepts a receipt once.
 */
final class Transactor {
  /**
   * Only handlers this fast are batched. Slower ones finish at different times and would only wait for each
   * other.
   */
  static final Duration BATCH_WINDOW = Duration.ofMillis(1);
  /** A larger transaction gains little from batching and would delay the others. */
  private static final int BYTES_MAX = 16 * 1024;
  /** This many transactions fit the server's default request size limit. */
  private static final int BATCH_MAX = 256;

  /** {@code alone} is set if the batch had no other transaction, so a rejection is about this one. */
  private record Transaction(
      TransactRequest request, Tracing.Span span, Deadline deadline, AtomicBoolean alone,
          CompletableFuture<PublishResponse> response) {}

  private final Connection connection;
  private final Deadline.Timeout timeout;
  private final Deque<Transaction> waiting = new ArrayDeque<>();
  private boolean running;
  /** The size of the next batch if every handler of the last one submits again. */
  private int expected;

  Transactor(Connection connection, Deadline.Timeout timeout) {
    this.connection = connection;
    this.timeout = timeout;
  }

  static boolean isBatchable(TransactRequest request) {
    return request.getAcksCount() > 0 && request.getSerializedSize() <= BYTES_MAX;
  }

  /** Runs a transaction that consists of exactly one ack and one publish. */
  PublishResponse transact(TransactRequest request, Tracing.Span span) {
    Transaction transaction =
        new Transaction(request, span, timeout.start(), new AtomicBoolean(), new CompletableFuture<>());
    return connection.writing(() -> inBatchOrAlone(transaction));
  }

  private PublishResponse inBatchOrAlone(Transaction transaction) {
    try {
      return submit(transaction);
    } catch (CallException batchError) {
      if (!batchError.isRejection() || (transaction.alone().get() && !batchError.isTransient())) {
        throw batchError.withStorageOutcome();
      }
      try {
        return call(List.of(transaction), RetryPolicy.TRANSACTION).get(0);
      } catch (CallException alone) {
        throw (batchError.isUnprocessed() ? alone : alone.afterUnknownOutcome()).withStorageOutcome();
      }
    }
  }

  private PublishResponse submit(Transaction transaction) {
    if (Thread.currentThread().isInterrupted()) {
      throw Connection.interrupted();
    }
    add(transaction);
    do {
      Client.awaitQuietly(deadline(transaction).left(), transaction.response());
    } while (!transaction.response().isDone() && !Thread.currentThread().isInterrupted()
        && !deadline(transaction).hasPassed());
    if (!transaction.response().isDone()) {
      transaction.response().completeExceptionally(Thread.currentThread().isInterrupted()
          ? Connection.interrupted()
          : new CallException(Status.Code.DEADLINE_EXCEEDED, "no response before the deadline"));
    }
    return Client.await(transaction.response());
  }

  /** A transaction may wait for a whole batch to cross a slow link, and then for its own. */
  private Deadline deadline(Transaction transaction) {
    Deadline initial = transaction.deadline();
    return connection.renewed(initial).atMost(initial.limitFor(2L * BATCH_MAX * BYTES_MAX));
  }

  private synchronized void add(Transaction transaction) {
    waiting.add(transaction);
    if (!running) {
      running = true;
      connection.calls.execute(this::run);
    } else if (waiting.size() == expected) {
      notifyAll();
    }
  }

  private void run() {
    for (List<Transaction> batch = take(); !batch.isEmpty(); batch = take()) {
      send(batch);
    }
  }

  private synchronized void expect(int completed) {
    expected = Math.min(completed + waiting.size(), BATCH_MAX);
  }

  /** Briefly waits for the handlers of the last batch. Otherwise they split into two alternating groups. */
  private synchronized void awaitBatch() {
    try {
      if (waiting.size() < expected) {
        wait(BATCH_WINDOW.toMillis());
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    expected = 0;
  }

  private synchronized List<Transaction> take() {
    awaitBatch();
    waiting.removeIf(abandoned -> abandoned.response().isDone());
    List<Transaction> batch = new ArrayList<>();
    while (!waiting.isEmpty() && batch.size() < BATCH_MAX) {
      batch.add(waiting.poll());
    }
    running = !batch.isEmpty();
    return batch;
  }

  /** Sends a batch. The call is cancelled once all its handlers have stopped waiting. */
  private void send(List<Transaction> batch) {
    batch.get(0).alone().set(batch.size() == 1);
    Context.CancellableContext callContext = Context.ROOT.withCancellation();
    CompletableFuture.allOf(batch.stream().map(Transaction::response).toArray(CompletableFuture[]::new))
        .whenComplete((done, error) -> callContext.close());
    try {
      List<PublishResponse> responses = callContext.call(() -> call(batch, RetryPolicy.BATCHED_TRANSACTION));
      expect(batch.size());
      for (int i = 0; i < batch.size(); i++) {
        batch.get(i).response().complete(responses.get(i));
      }
    } catch (Exception error) {
      batch.forEach(one -> one.response().completeExceptionally(error));
    }
  }

  /** The call belongs to the trace of the first transaction. */
  private List<PublishResponse> call(List<Transaction> batch, RetryPolicy policy) {
    TransactRequest.Builder request = TransactRequest.newBuilder().setTransactionId(RandomId.generate());
    AckRequest.Builder acks = request.addAcksBuilder();
    for (Transaction one : batch) {
      acks.mergeFrom(one.request().getAcks(0));
      request.addPublishes(one.request().getPublishes(0));
    }
    Deadline last = deadline(batch.get(batch.size() - 1));
    return batch.get(0).span()
        .within(() -> connection.unary(QueueServiceGrpc.getTransactMethod(), request.build(), policy, last))
        .getPublishesList();
  }
}
