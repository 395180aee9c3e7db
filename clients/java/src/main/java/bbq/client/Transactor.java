package bbq.client;

import bbq.client.Connection.Repeat;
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
 * Sends the transactions of one worker's handlers in shared calls, because a call costs far more than a message.
 *
 * <p>Always true: one handler's mistake never fails another. If the server refuses a shared call, each handler makes its own. Only
 * transactions with an ack are shared. The server takes a receipt once, so the second call can't publish twice.
 */
final class Transactor {
  /** Only handlers this quick share calls. Slower ones don't end together, and would wait for each other's calls. */
  static final Duration QUICK = Duration.ofMillis(1);
  /** A larger transaction gains little from sharing a call, and would delay the others. */
  private static final int BYTES_MAX = 16 * 1024;
  /** So many fit the server's default limit for a request. */
  private static final int SHARED_MAX = 256;

  /** {@code alone} says that its call had no others, so a refusal is about this one. */
  private record Transaction(
      TransactRequest request, Tracing.Span span, long end, AtomicBoolean alone, CompletableFuture<PublishResponse> answer) {
    Duration left() {
      return Connection.left(end);
    }
  }

  private final Connection connection;
  private final Duration deadline;
  private final Deque<Transaction> waiting = new ArrayDeque<>();
  private boolean running;
  /** How many handlers were waiting when the last call was answered. */
  private int expected;

  Transactor(Connection connection, Duration deadline) {
    this.connection = connection;
    this.deadline = deadline;
  }

  static boolean isShareable(TransactRequest request) {
    return request.getAcksCount() > 0 && request.getSerializedSize() <= BYTES_MAX;
  }

  /** The request has one ack and one publish. */
  PublishResponse transact(TransactRequest request, Tracing.Span span) {
    Transaction own = new Transaction(request, span, System.nanoTime() + deadline.toNanos(), new AtomicBoolean(), new CompletableFuture<>());
    try {
      return share(own);
    } catch (CallException shared) {
      if (!shared.isRefusal() || (own.alone().get() && !shared.isTransient())) {
        throw shared.ofPublishing();
      }
      try {
        return call(List.of(own), Repeat.TRANSACTION).get(0);
      } catch (CallException alone) {
        throw (shared.isUnprocessed() ? alone : alone.afterUnknownOutcome()).ofPublishing();
      }
    }
  }

  private PublishResponse share(Transaction own) {
    if (Thread.currentThread().isInterrupted()) {
      throw Connection.interrupted();
    }
    add(own);
    Client.within(own.left(), own.answer());
    if (!own.answer().isDone()) {
      own.answer().completeExceptionally(Thread.currentThread().isInterrupted()
          ? Connection.interrupted()
          : new CallException(Status.Code.DEADLINE_EXCEEDED, "no answer before the deadline"));
    }
    return Client.await(own.answer());
  }

  private synchronized void add(Transaction own) {
    waiting.add(own);
    if (!running) {
      running = true;
      connection.calls.execute(this::run);
    } else if (waiting.size() == expected) {
      notifyAll();
    }
  }

  private void run() {
    for (List<Transaction> all = take(); !all.isEmpty(); all = take()) {
      send(all);
    }
  }

  private synchronized void expect(int answered) {
    expected = Math.min(answered + waiting.size(), SHARED_MAX);
  }

  /** Waits for the handlers of the last call. Otherwise they split into two groups that wait for each other's calls. */
  private synchronized void gather() {
    try {
      if (waiting.size() < expected) {
        wait(QUICK.toMillis());
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    expected = 0;
  }

  private synchronized List<Transaction> take() {
    gather();
    waiting.removeIf(givenUp -> givenUp.answer().isDone());
    List<Transaction> all = new ArrayList<>();
    while (!waiting.isEmpty() && all.size() < SHARED_MAX) {
      all.add(waiting.poll());
    }
    running = !all.isEmpty();
    return all;
  }

  /** The call lasts until the last of its handlers has given up. */
  private void send(List<Transaction> all) {
    all.get(0).alone().set(all.size() == 1);
    Context.CancellableContext calling = Context.ROOT.withCancellation();
    CompletableFuture.allOf(all.stream().map(Transaction::answer).toArray(CompletableFuture[]::new))
        .whenComplete((done, error) -> calling.close());
    try {
      List<PublishResponse> answers = calling.call(() -> call(all, Repeat.SHARED_TRANSACTION));
      expect(all.size());
      for (int i = 0; i < all.size(); i++) {
        all.get(i).answer().complete(answers.get(i));
      }
    } catch (Exception error) {
      all.forEach(one -> one.answer().completeExceptionally(error));
    }
  }

  /** The call belongs to the trace of the first. */
  private List<PublishResponse> call(List<Transaction> all, Repeat repeat) {
    TransactRequest.Builder request = TransactRequest.newBuilder().setTransactionId(RandomId.draw());
    AckRequest.Builder acks = request.addAcksBuilder();
    for (Transaction one : all) {
      acks.mergeFrom(one.request().getAcks(0));
      request.addPublishes(one.request().getPublishes(0));
    }
    Duration left = all.get(all.size() - 1).left();
    return all.get(0).span()
        .within(() -> connection.unary(QueueServiceGrpc.getTransactMethod(), request.build(), repeat, left))
        .getPublishesList();
  }
}
