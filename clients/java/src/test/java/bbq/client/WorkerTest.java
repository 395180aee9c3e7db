package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.ServerStream;
import bbq.v1.NackRequest;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import com.google.protobuf.Timestamp;
import io.grpc.Status;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests how a worker settles messages and how it stops. */
@Timeout(300)
class WorkerTest {
  private static final WorkOptions OPTIONS = new WorkOptions().concurrency(2).stopsOnSignals(false);
  /** A strong reference, because the JVM collects unreferenced loggers along with their handlers. */
  private final Logger logger = Logger.getLogger("bbq.client");
  private final BlockingQueue<String> warnings = new LinkedBlockingQueue<>();
  private final java.util.logging.Handler listener = new java.util.logging.Handler() {
    @Override
    public void publish(LogRecord line) {
      if (line.getLevel().intValue() >= java.util.logging.Level.WARNING.intValue()) {
        warnings.add(line.getMessage());
      }
    }

    @Override
    public void flush() {
      // Nothing is buffered.
    }

    @Override
    public void close() {
      // Nothing is open.
    }
  };
  private Server server;
  private Client client;
  private Thread working;
  private final CompletableFuture<Void> returned = new CompletableFuture<>();

  @BeforeEach
  void begin() throws IOException {
    logger.addHandler(listener);
    server = Server.scripted();
    client = server.client();
  }

  @AfterEach
  void end() {
    client.close();
    server.close();
    logger.removeHandler(listener);
  }

  @Test
  void aFutureThatAHandlerReturnsSettlesItsMessage() throws Exception {
    BlockingQueue<CompletableFuture<Void>> started = new LinkedBlockingQueue<>();
    Supplier<CompletableFuture<Void>> sendAsync = () -> {
      CompletableFuture<Void> future = new CompletableFuture<>();
      started.add(future);
      return future;
    };
    run(() -> client.work("q", job -> sendAsync.get(), OPTIONS));
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("r1");
    Server.takeNext(started).completeExceptionally(new Permanent("bad"));
    NackRequest nack = Server.takeNext(server.nacks);
    assertEquals(List.of("r1"), nack.getReceiptsList());
    assertTrue(nack.getDeadLetter());
    stream.deliver("r2");
    Server.takeNext(started).complete(null);
    assertEquals(List.of("r2"), Server.takeNext(server.acks).getReceiptsList());
    stop();
  }

  @Test
  void interruptingAnAsyncHandlerCancelsItsFuture() {
    CompletableFuture<Void> future = new CompletableFuture<>();
    Thread.currentThread().interrupt();
    assertThrows(InterruptedException.class, () -> ((Handler.Async) job -> future).handle(null));
    assertTrue(future.isCancelled());
  }

  @Test
  void aStoppingWorkerHandlesAtMostOnceMessagesUntilTheirStreamEnds() throws Exception {
    BlockingQueue<String> handled = new LinkedBlockingQueue<>();
    work(OPTIONS.grace(Duration.ofMinutes(1)), job -> {
      handled.add(job.text());
    });
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliverAtMostOnce(1);
    Server.takeNext(handled);
    working.interrupt();
    Server.takeNext(server.leaves);
    stream.deliverAtMostOnce(300);
    stream.answer().onCompleted();
    returned.get(60, TimeUnit.SECONDS);
    assertEquals(300, handled.size());
    assertTrue(warnings.isEmpty(), warnings.toString());
  }

  @Test
  void closingASubscriptionLogsHowManyAtMostOnceMessagesItDiscards() throws Exception {
    Subscription subscription = client.subscribe("q");
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("", "", "");
    stream.answer().onCompleted();
    subscription.next().orElseThrow();
    subscription.close();
    assertTrue(warnings.stream().anyMatch(line -> line.startsWith("discarded 2 at-most-once messages of q")));
    assertTrue(subscription.next().isEmpty());
  }

  @Test
  void atMostOnceMessagesThatHaveArrivedSurviveTheReplacementOfASilentConnection() throws Exception {
    try (Server second = Server.scripted(); Proxy proxy = new Proxy(server.port());
        Proxy later = new Proxy(0); Client both = Client.connect(Profile.of(
            "http://127.0.0.1:" + proxy.port() + ",http://127.0.0.1:" + later.port(), null, null))) {
      Subscription subscription = both.subscribe("q");
      proxy.refuseNew();
      Server.takeNext(server.streams).deliverAtMostOnce(150);
      // The response to this call arrives after all the deliveries.
      both.publish("q", "x");
      proxy.blackhole();
      later.switchTo(second.port());
      Server.takeNext(second.streams).deliver("new");
      for (int i = 0; i < 150; i++) {
        assertEquals(String.valueOf(i), subscription.next().orElseThrow().text());
      }
      assertEquals("new", subscription.next().orElseThrow().text());
      assertTrue(warnings.stream().anyMatch(line -> line.contains("of q that were still in transit")));
    }
  }

  @Test
  void nullArgumentsAreRejectedBeforeAnythingIsSent() {
    assertThrows(NullPointerException.class, () -> client.work("q", null, OPTIONS));
    assertThrows(NullPointerException.class, () -> client.publisher(null));
    assertThrows(NullPointerException.class, () -> client.publish("q", (String) null));
    assertThrows(NullPointerException.class, () -> client.publish("q", (byte[]) null));
    assertThrows(NullPointerException.class, () -> client.publish("q", (Message) null));
    assertThrows(NullPointerException.class, () -> client.publisher("q").publish((Message) null));
    assertTrue(server.streams.isEmpty());
  }

  @Test
  void aMessageIsAckedWhenItsHandlerReturns() throws Exception {
    work(OPTIONS, job -> {});
    Server.takeNext(server.streams).deliver("r1");
    assertEquals(List.of("r1"), Server.takeNext(server.acks).getReceiptsList());
    stop();
    assertTrue(warnings.isEmpty(), warnings.toString());
  }

  @Test
  void aFailureIsLoggedAndIsTheReasonOfTheNextAttempt() throws Exception {
    work(OPTIONS, job -> {
      throw new IOException("no such\ncustomer");
    });
    Server.takeNext(server.streams).deliver("r1");
    NackRequest nack = Server.takeNext(server.nacks);
    assertEquals("java.io.IOException: no such customer", nack.getReason());
    assertFalse(nack.getDeadLetter() || nack.hasDelay() || nack.getUnstarted());
    assertEquals("attempt 1 at message 1 of q failed: java.io.IOException: no such customer",
        Server.takeNext(warnings));
    stop();
  }

  @Test
  void permanentDeadLettersAndRetryAfterSetsTheDelay() throws Exception {
    work(OPTIONS.concurrency(1).maxInFlight(2), job -> {
      throw job.text().equals("r1")
          ? new Permanent("no such customer") : new RetryAfter(Duration.ofMinutes(5), "closed");
    });
    Server.takeNext(server.streams).deliver("r1", "r2");
    NackRequest permanent = Server.takeNext(server.nacks);
    assertTrue(permanent.getDeadLetter());
    assertEquals("bbq.client.Permanent: no such customer", permanent.getReason());
    NackRequest later = Server.takeNext(server.nacks);
    assertFalse(later.getDeadLetter());
    assertEquals(Duration.ofMinutes(5), Times.duration(later.getDelay()));
    stop();
  }

  @Test
  void anInterruptBetweenTwoHandlersDoesNotEndTheWorker() throws Exception {
    BlockingQueue<Thread> threads = new LinkedBlockingQueue<>();
    work(OPTIONS.concurrency(1), job -> threads.add(Thread.currentThread()));
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("r1");
    assertEquals(Set.of("r1"), acked(1));
    Thread idle = Server.takeNext(threads);
    idle.interrupt();
    while (idle.isInterrupted()) {
      Thread.yield();
    }
    stream.deliver("r2");
    assertEquals(Set.of("r2"), acked(1));
    stop();
  }

  @Test
  void aSnoozeIsNoFailure() throws Exception {
    work(OPTIONS, job -> {
      throw new Snooze(Duration.ofMinutes(5));
    });
    Server.takeNext(server.streams).deliver("r1");
    NackRequest nack = Server.takeNext(server.nacks);
    assertTrue(nack.getSnooze());
    assertEquals(Duration.ofMinutes(5), Times.duration(nack.getDelay()));
    stop();
    assertTrue(warnings.isEmpty(), warnings.toString());
  }

  @Test
  void anAckOutlastsTheDeadlineOfOtherCallsAndItsRejectionIsLogged() throws Exception {
    server.stale = true;
    server.ackFailures.add(Status.UNAVAILABLE.asRuntimeException());
    work(client.withDeadline(Duration.ofMillis(1)), OPTIONS, job -> {});
    Server.takeNext(server.streams).deliver("r1");
    assertTrue(Server.takeNext(warnings).endsWith("the message has been delivered again since"));
    stop();
  }

  @Test
  void aHandlerIsInterruptedWhileAnExtensionHangsAndItsFailureIsNotNacked() throws Exception {
    server.ignoresExtensions = true;
    work(OPTIONS, job -> new CountDownLatch(1).await());
    Server.takeNext(server.streams).deliver(Server.LEASE, "r1");
    assertTrue(Server.takeNext(warnings).contains("no extension succeeded within its duration"));
    assertTrue(Server.takeNext(warnings).contains("its outcome is ignored"));
    stop();
    assertTrue(server.acks.isEmpty() && server.nacks.isEmpty());
  }

  @Test
  void aMessageSettledByItsHandlerIsNotSettledAgain() throws Exception {
    work(OPTIONS.concurrency(1).maxInFlight(3), job -> {
      if (job.text().equals("r1")) {
        job.ackAndPublish("results", "done");
      } else if (job.text().equals("r2")) {
        job.nack(Nack.after(Duration.ofSeconds(1)));
        throw new IOException("after that");
      }
    });
    Server.takeNext(server.streams).deliver("r1", "r2", "r3");
    assertEquals(List.of("r3"), Server.takeNext(server.acks).getReceiptsList());
    assertEquals(List.of("r2"), Server.takeNext(server.nacks).getReceiptsList());
    assertEquals(List.of("r1"), server.transactions.element().getAcks(0).getReceiptsList());
    stop();
    assertTrue(server.acks.isEmpty() && server.nacks.isEmpty());
  }

  @Test
  void aRejectedTransactionRetriesTheMessage() throws Exception {
    server.failures.add(Server.rejection(Status.Code.RESOURCE_EXHAUSTED, "QUEUE_FULL"));
    work(OPTIONS, job -> job.ackAndPublish("results", "done"));
    Server.takeNext(server.streams).deliver("r1");
    String reason = Server.takeNext(server.nacks).getReason();
    assertEquals("bbq.client.CallException: QUEUE_FULL; nothing was stored", reason.split("\n")[0]);
    stop();
  }

  @Test
  void aHandlerIsInterruptedWhenItsLeaseIsLostAndThenSettledOnlyByItsOwnCall() throws Exception {
    BlockingQueue<String> interrupted = new LinkedBlockingQueue<>();
    CountDownLatch other = new CountDownLatch(1);
    CountDownLatch began = new CountDownLatch(3);
    work(OPTIONS.concurrency(3), job -> {
      began.countDown();
      if (job.text().equals("r2")) {
        other.await();
        return;
      }
      try {
        new CountDownLatch(1).await();
      } catch (InterruptedException lost) {
        interrupted.add(job.text() + " " + job.isLost());
        if (job.text().equals("r3")) {
          job.ack();
        }
      }
    });
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("r1", "r2", "r3");
    assertTrue(began.await(60, TimeUnit.SECONDS));
    stream.lose("r1");
    assertEquals("r1 true", Server.takeNext(interrupted));
    assertEquals("attempt 1 at message 1 of q is cancelled, because its lease is lost: "
        + "the message has been delivered again since; a handler that ignores that keeps running",
        Server.takeNext(warnings));
    stream.lose("r3");
    assertEquals(List.of("r3"), Server.takeNext(server.acks).getReceiptsList());
    other.countDown();
    assertEquals(List.of("r2"), Server.takeNext(server.acks).getReceiptsList());
    stop();
    assertTrue(server.acks.isEmpty() && server.nacks.isEmpty());
  }

  @Test
  void aCancelledHandlerGivesUpItsSlotAndItsThreadTakesNoMoreMessages() throws Exception {
    BlockingQueue<Thread> began = new LinkedBlockingQueue<>();
    CompletableFuture<Void> goOn = new CompletableFuture<>();
    work(OPTIONS.concurrency(1), job -> {
      if (job.text().equals("deaf")) {
        began.add(Thread.currentThread());
        goOn.join();
      }
    });
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("deaf");
    Thread deaf = Server.takeNext(began);
    stream.lose("deaf");
    stream.deliver("r2");
    assertEquals(Set.of("r2"), acked(1));
    goOn.complete(null);
    deaf.join(60_000);
    assertFalse(deaf.isAlive());
    stop();
  }

  @Test
  void messagesBehindASlowHandlerAreReturnedInOneCallAndGivenUpEvenIfItFails() throws Exception {
    server.unanswered = true;
    BlockingQueue<String> began = new LinkedBlockingQueue<>();
    CountDownLatch gate = new CountDownLatch(1);
    work(OPTIONS.concurrency(1), job -> {
      began.add(job.text());
      gate.await();
    });
    ServerStream first = Server.takeNext(server.streams);
    SubscribeRequest request = first.request();
    assertEquals(List.of(1, 1_000), List.of(request.getMaxInFlight(), request.getMaxPrefetch()));
    first.deliver("r1");
    assertEquals("r1", Server.takeNext(began));
    for (String round : List.of("a", "b")) {
      first.deliver(round + 1, round + 2, round + 3);
      NackRequest nack = Server.takeNext(server.nacks);
      assertEquals(List.of(round + 1, round + 2, round + 3), nack.getReceiptsList());
      assertTrue(nack.getUnstarted());
      assertTrue(Server.takeNext(warnings).startsWith("3 prefetched messages of q could not be returned"));
    }
    first.end(Status.UNAVAILABLE);
    ServerStream second = Server.takeNext(server.streams);
    assertEquals(List.of("r1"), second.request().getReceiptsList());
    gate.countDown();
    assertEquals(Set.of("r1"), acked(1));
    second.deliver("r2");
    assertEquals("r2", Server.takeNext(began));
    stop();
  }

  @Test
  void theSuccessorOfAMessageThatItsRunningHandlerHasSettledIsKept() throws Exception {
    server.unansweredTransactions = new LinkedBlockingQueue<>();
    CountDownLatch gate = new CountDownLatch(1);
    work(OPTIONS.concurrency(1), job -> {
      if (job.text().equals("r1")) {
        job.ackAndPublish("next", "x");
        gate.await();
      }
    });
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("r1");
    Server.TransactCall settlement = Server.takeNext(server.unansweredTransactions);
    stream.deliver("successor", "before");
    assertEquals(List.of("before"), Server.takeNext(server.nacks).getReceiptsList());
    settlement.confirm();
    stream.deliver("after");
    assertEquals(List.of("after"), Server.takeNext(server.nacks).getReceiptsList());
    gate.countDown();
    assertEquals(Set.of("successor"), acked(1));
    stop();
  }

  @Test
  void theSlotOfAFinishedOrCancelledHandlerKeepsAMessageThatAwaitsItsLeaseConfirmation() throws Exception {
    server.ignoresExtensions = true;
    CountDownLatch began = new CountDownLatch(1);
    work(OPTIONS.concurrency(1), job -> {
      if (job.text().equals("cancelled")) {
        began.countDown();
        new CountDownLatch(1).await();
      }
    });
    ServerStream stream = Server.takeNext(server.streams);
    stream.deliver("cancelled");
    began.await();
    stream.lose("cancelled");
    assertTrue(Server.takeNext(warnings).contains("lease is lost"));
    assertTrue(Server.takeNext(warnings).contains("its outcome is ignored"));
    stream.deliver("finished");
    assertEquals(Set.of("finished"), acked(1));
    stream.answer().onNext(SubscribeResponse.newBuilder()
        .addDeliveries(Server.delivery("late", Duration.ofHours(1)).toBuilder()
            .setLeaseExpiresAt(Timestamp.newBuilder().setSeconds(1)))
        .addDeliveries(Server.delivery("surplus", Duration.ofHours(1)))
        .build());
    assertEquals(List.of("surplus"), Server.takeNext(server.nacks).getReceiptsList());
    stop();
  }

  @Test
  void aSlotIsFreeBeforeItsAckIsConfirmedAndTheLeaseIsKeptUntilThen() throws Exception {
    try (Server gated = Server.gated()) {
      gated.streams = new LinkedBlockingQueue<>();
      try (Client slow = gated.client()) {
        BlockingQueue<String> began = new LinkedBlockingQueue<>();
        work(slow, OPTIONS.concurrency(1), job -> began.add(job.text()));
        ServerStream stream = Server.takeNext(gated.streams);
        stream.deliver("r1");
        Server.takeNext(gated.acks);
        stream.deliver("r2");
        assertEquals(List.of("r1", "r2"), List.of(Server.takeNext(began), Server.takeNext(began)));
        stream.end(Status.UNAVAILABLE);
        assertEquals(List.of("r1", "r2"), Server.takeNext(gated.streams).request().getReceiptsList());
        gated.gate.countDown();
        stop();
      }
    }
  }

  @Test
  void aNewStreamTakesOverTheLeasesWhileHandlersContinue() throws Exception {
    CountDownLatch gate = new CountDownLatch(1);
    CountDownLatch began = new CountDownLatch(2);
    work(OPTIONS.maxInFlight(3), job -> {
      began.countDown();
      gate.await();
    });
    ServerStream first = Server.takeNext(server.streams);
    assertEquals(List.of(3, 2), List.of(first.request().getMaxInFlight(), first.request().getConcurrency()));
    assertEquals(0, first.request().getMaxPrefetch());
    first.deliver("r1", "r2", "r3");
    assertTrue(began.await(60, TimeUnit.SECONDS));
    first.end(Status.UNAVAILABLE);
    Server.takeNext(server.streams).end(Status.INTERNAL);
    ServerStream second = Server.takeNext(server.streams);
    assertEquals(first.request().getSession(), second.request().getSession());
    assertEquals(List.of("r1", "r2", "r3"), second.request().getReceiptsList());
    // The first message was started, and the last was not.
    second.lose("r3", "r1");
    assertTrue(Server.takeNext(warnings).contains("lease is lost"));
    assertTrue(Server.takeNext(warnings).contains("its outcome is ignored"));
    second.deliver("r4");
    gate.countDown();
    assertEquals(Set.of("r2", "r4"), acked(2));
    stop();
    assertTrue(server.acks.isEmpty() && server.nacks.isEmpty());
  }

  @Test
  void aStoppingWorkerReturnsUnstartedMessagesAndFinishesTheRest() throws Exception {
    CountDownLatch gate = new CountDownLatch(1);
    CountDownLatch began = new CountDownLatch(2);
    work(OPTIONS.maxInFlight(3), job -> {
      began.countDown();
      gate.await();
    });
    ServerStream first = Server.takeNext(server.streams);
    first.deliver("r1", "r2", "r3");
    assertTrue(began.await(60, TimeUnit.SECONDS));
    working.interrupt();
    // The next stream has the same session, keeps only the started messages, and receives nothing new.
    SubscribeRequest last = Server.takeNext(server.streams).request();
    assertEquals(first.request().getSession(), last.getSession());
    assertEquals(List.of("r1", "r2"), last.getReceiptsList());
    assertTrue(last.getClosing());
    // Their leases are still extended meanwhile.
    assertTrue(Server.takeNext(server.extensions).getReceiptsList().containsAll(List.of("r1", "r2")));
    assertFalse(returned.isDone());
    gate.countDown();
    returned.get(60, TimeUnit.SECONDS);
    assertEquals(Set.of("r1", "r2"), acked(2));
    Server.takeNext(server.leaves);
    assertTrue(server.nacks.isEmpty());
  }

  @Test
  void aHandlerIsInterruptedAfterTheGracePeriodAndItsMessageReturned() throws Exception {
    CountDownLatch began = new CountDownLatch(2);
    CountDownLatch never = new CountDownLatch(1);
    work(OPTIONS.grace(Duration.ofMillis(50)), job -> {
      began.countDown();
      while (job.text().equals("deaf") && never.getCount() > 0) {
        Thread.onSpinWait();
      }
      never.await();
    });
    Server.takeNext(server.streams).deliver("r1", "deaf");
    assertTrue(began.await(60, TimeUnit.SECONDS));
    working.interrupt();
    returned.get(60, TimeUnit.SECONDS);
    Server.takeNext(server.leaves);
    assertTrue(server.nacks.isEmpty(), "a restart uses up no attempt");
    assertEquals("attempt 1 at message 1 of q is cancelled, because the worker's grace period has ended"
        + "; a handler that ignores that keeps running", Server.takeNext(warnings));
    never.countDown();
  }

  @Test
  void workFailsIfTheQueueDoesNotExist() throws Exception {
    work(OPTIONS, job -> {});
    Server.takeNext(server.streams).answer()
        .onError(Server.rejection(Status.Code.NOT_FOUND, "QUEUE_NOT_FOUND"));
    Throwable error = assertThrows(Exception.class, () -> returned.get(60, TimeUnit.SECONDS)).getCause();
    assertEquals("QUEUE_NOT_FOUND", ((CallException) error).reason().orElseThrow());
  }

  @Test
  void aWorkerWaitsForAnUnreachableServer() throws Exception {
    try (Proxy proxy = new Proxy(0); Client early =
        Client.connectLazily(Profile.of("http://127.0.0.1:" + proxy.port(), null, null))) {
      work(early, OPTIONS, job -> {});
      proxy.switchTo(server.port());
      Server.takeNext(server.streams).deliver("r1");
      assertEquals(List.of("r1"), Server.takeNext(server.acks).getReceiptsList());
      stop();
    }
  }

  private void work(WorkOptions options, Handler handler) {
    work(client, options, handler);
  }

  private void work(Client with, WorkOptions options, Handler handler) {
    run(() -> with.work("q", handler, options));
  }

  private void run(Runnable worker) {
    working = new Thread(() -> {
      try {
        worker.run();
        returned.complete(null);
      } catch (RuntimeException error) {
        returned.completeExceptionally(error);
      }
    });
    working.start();
  }

  private void stop() throws Exception {
    working.interrupt();
    returned.get(60, TimeUnit.SECONDS);
  }

  private Set<String> acked(int count) throws InterruptedException {
    Set<String> receipts = new TreeSet<>();
    while (receipts.size() < count) {
      receipts.addAll(Server.takeNext(server.acks).getReceiptsList());
    }
    return receipts;
  }
}
