package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import bbq.client.Server.TransactCall;
import com.google.protobuf.Any;
import com.google.rpc.RetryInfo;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/**
 * Tests transaction batching. Each test starts with a call in flight, so that later transactions are batched.
 */
@Timeout(300)
class TransactorTest {
  private static final Throwable STALE = Server.rejection(Status.Code.ABORTED, "STALE_RECEIPT");
  private Server server;
  private Connection connection;
  private Transactor transactor;
  private TransactCall first;

  private record Handling(Thread thread, CompletableFuture<Published> result) {
    long sequence() {
      return Client.await(result).sequence();
    }

    CallException error() {
      return assertThrows(CallException.class, this::sequence);
    }

    void giveUp() {
      thread.interrupt();
      assertEquals(Status.Code.CANCELLED, error().code());
    }
  }

  @BeforeEach
  void begin() throws Exception {
    server = Server.open();
    server.unansweredTransactions = new LinkedBlockingQueue<>();
    connection = new Connection(Profile.of("http://127.0.0.1:" + server.port(), null, null));
    transactor = new Transactor(connection, Deadline.Timeout.absolute(Duration.ofHours(1)));
    add("first");
    first = called("first");
  }

  @AfterEach
  void end() {
    connection.close();
    server.close();
  }

  @Test
  void waitingTransactionsShareOneRetryableCall() throws Exception {
    Handling a = add("a");
    Handling b = add("b");
    first.confirm();
    TransactCall lost = called("a", "b");
    lost.answer().onError(Status.UNAVAILABLE.asRuntimeException());
    TransactCall again = called("a", "b");
    assertEquals(lost.request(), again.request());
    assertFalse(a.result().isDone() || b.result().isDone());
    again.confirm();
    assertEquals(List.of(1L, 2L), List.of(a.sequence(), b.sequence()));
  }

  @Test
  void aStaleReceiptFailsOnlyItsOwnHandler() throws Exception {
    assertEquals("STALE_RECEIPT; nothing was stored", aloneAfter(STALE).getMessage());
  }

  @Test
  void aBatchIsNotRetriedWhenTheQueueIsFull() throws Exception {
    RetryInfo retry = RetryInfo.newBuilder().setRetryDelay(Times.wire(Duration.ofMillis(1))).build();
    aloneAfter(StatusProto.toStatusRuntimeException(
        com.google.rpc.Status.newBuilder().setCode(Status.Code.RESOURCE_EXHAUSTED.value())
            .addDetails(Any.pack(retry)).build()));
  }

  @Test
  void theOutcomeStaysUnknownAfterALostResponse() throws Exception {
    assertFalse(aloneAfter(Status.UNAVAILABLE.asRuntimeException(), STALE).isUnprocessed());
  }

  @Test
  void anInterruptedHandlerDoesNotFailOthers() throws Exception {
    add("a").giveUp();
    Handling b = add("b");
    Handling c = add("c");
    first.confirm();
    TransactCall shared = called("b", "c");
    b.giveUp();
    shared.confirm();
    assertEquals(2, c.sequence());
  }

  @Test
  void aBatchIsCancelledWhenAllItsHandlersAreInterrupted() throws Exception {
    Handling a = add("a");
    first.confirm();
    called("a");
    a.giveUp();
    add("b");
    called("b");
  }

  /** Fails a shared call, expects a call from each handler, and returns the error of the stale one. */
  private CallException aloneAfter(Throwable... failures) throws Exception {
    Handling good = add("a");
    Handling bad = add("stale");
    first.confirm();
    for (Throwable failure : failures) {
      called("a", "stale").answer().onError(failure);
    }
    for (int i = 0; i < 2; i++) {
      TransactCall own = Server.takeNext(server.unansweredTransactions);
      assertEquals(1, own.request().getPublishesCount());
      if (own.request().getAcks(0).getReceipts(0).equals("a")) {
        own.confirm();
      } else {
        own.answer().onError(STALE);
      }
    }
    assertEquals(1, good.sequence());
    return bad.error();
  }

  private Handling add(String receipt) {
    Delivery job = new Delivery(
        Server.delivery(receipt, Server.LEASE), new Settler(null, null, Set.of(), "q", null), null);
    job.batchTransactionsWith(transactor, Duration.ofHours(1));
    CompletableFuture<Published> result = new CompletableFuture<>();
    Thread thread =
        new Thread(() -> result.completeAsync(() -> job.ackAndPublish("next", receipt), Runnable::run));
    thread.start();
    while (thread.getState() != Thread.State.TIMED_WAITING && thread.isAlive()) {
      Thread.yield();
    }
    return new Handling(thread, result);
  }

  private TransactCall called(String... receipts) throws InterruptedException {
    TransactCall call = Server.takeNext(server.unansweredTransactions);
    assertEquals(List.of(receipts), call.request().getAcks(0).getReceiptsList());
    assertEquals(List.of(receipts), call.request().getPublishesList().stream()
        .map(one -> one.getMessages(0).getBody().toStringUtf8()).toList());
    return call;
  }
}
