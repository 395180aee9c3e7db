package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.until;
import static bbq.client.Fixtures.untilCounts;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Cancellation.Result;
import bbq.client.MessageStatus.State;
import bbq.client.Relay.Call;
import bbq.client.testing.TestDelivery;
import bbq.v1.GetMessageResponse;
import bbq.v1.HeartbeatRequest;
import bbq.v1.HeartbeatResponse;
import bbq.v1.JobState;
import bbq.v1.UpdateHoldRequest;
import io.grpc.Status;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeoutException;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests messages with an id: their status, results, progress and cancellation. */
@Timeout(300)
class JobsTest {
  private static final Duration LONG = Duration.ofSeconds(60);
  private static final Logger LOGGER = Logger.getLogger("bbq.client");

  record Export(String url, int rows) {}

  private final String queue = newQueue();
  private final List<String> logged = new CopyOnWriteArrayList<>();
  private Relay relay;
  private Client client;

  @BeforeEach
  void connect() throws Exception {
    relay = new Relay();
    client = relay.client();
    LOGGER.setFilter(
        record -> !record.getMessage().contains(queue) || !logged.add(record.getMessage()));
  }

  @AfterEach
  void close() {
    client.close();
    relay.close();
    LOGGER.setFilter(null);
  }

  @Test
  void aStatusHasTheEarlierErrorsAndThePause() throws Exception {
    client.publish(queue, Message.of("").id("a").kind("mail"));
    for (String reason : List.of("refused", "busy")) {
      Delivery job = client.receive(queue, 1, Duration.ofSeconds(20)).getFirst();
      job.nack(new Nack(Duration.ZERO, false, reason, false, false));
    }
    MessageStatus status = client.getMessage(queue, "a");
    MessageStatus.EarlierError first = status.earlierErrors().getFirst();
    assertEquals(List.of("refused", "busy"), List.of(first.error(), status.lastError()));
    assertTrue(first.failedAt().isAfter(Instant.EPOCH));
    assertEquals(Optional.empty(), status.pause());

    UpdateHoldRequest request =
        UpdateHoldRequest.newBuilder()
            .setQueue(queue)
            .setKind("mail")
            .setPaused(true)
            .setPauseDuration(Times.wire(Duration.ofHours(1)))
            .build();
    admin().admin(stub -> stub.updateHold(request));
    MessageStatus.Pause pause = client.getMessage(queue, "a").pause().orElseThrow();
    assertEquals(List.of("mail", ""), List.of(pause.kind(), pause.fairnessKey()));
    assertEquals(Optional.of(pause.pausedAt().plus(Duration.ofHours(1))), pause.pausedUntil());
  }

  @Test
  void theCancelResultOfANewerServerIsUnknown() {
    var response = bbq.v1.CancelMessageResponse.newBuilder().setResultValue(99).build();
    assertEquals(Result.UNKNOWN, Cancellation.of(response).result());
  }

  @Test
  void theKindOutlivesTheMessageWhichCanBeInspectedUntilItsAck() {
    client.publish(queue, Message.of("body").id("a").kind("mail"));
    Message message = client.inspectMessage(queue, "a").message().orElseThrow();
    assertEquals(List.of("body", "mail"), List.of(message.text(), message.kind()));

    Delivery job = client.receive(queue, 1, LONG).get(0);
    assertEquals("mail", job.kind());
    job.ack();
    MessageDetails details = client.inspectMessage(queue, "a");
    assertEquals("mail", details.status().kind());
    assertEquals(Optional.empty(), details.message());
  }

  @Test
  void aWaitingMessageIsKeptReplacedOrCancelled() {
    Instant nextYear = Instant.now().plus(Duration.ofDays(365));
    Published first = client.publish(queue, job("a").delay(LONG).deliverAt(nextYear));
    assertFalse(first.duplicate());
    assertEquals(new Published(first.sequence(), true, Map.of()), client.publish(queue, job("a")));
    MessageStatus status = client.getMessage(queue, "a");
    assertEquals(State.SCHEDULED, status.state());
    assertEquals(0, Duration.between(nextYear, status.readyAt().orElseThrow()).toMinutes());
    Message now = job("a").deliverAt(nextYear).delay(Duration.ZERO);
    assertFalse(client.publish(queue, now.replace()).duplicate());
    assertEquals(State.READY, client.getMessage(queue, "a").state());
    Cancellation cancellation = client.cancelMessage(queue, "a");
    assertEquals(Result.CANCELLED, cancellation.result());
    assertTrue(cancellation.status().isFinished());
    assertEquals(
        List.of(State.CANCELLED, State.REPLACED),
        client.listOutcomes(queue, 5_000).stream().map(MessageStatus::state).toList());
    assertEquals(1, client.listOutcomes(queue, 1).size());
  }

  @Test
  void anUnknownIdHasItsOwnException() {
    assertEquals(
        Optional.of("MESSAGE_NOT_FOUND"),
        assertThrows(MessageNotFoundException.class, () -> client.getMessage(queue, "a")).reason());
    assertThrows(MessageNotFoundException.class, () -> client.cancelMessage(queue, "a"));
    assertThrows(MessageNotFoundException.class, () -> client.waitForMessage(queue, "a", LONG));
  }

  @Test
  void aRepublishedMessageKeepsItsIdAndDoesNotDisplaceANewerOne() {
    client.publish(queue, Message.of("old").id("a").replace());
    Delivery first = receive();
    assertFalse(first.ackAndPublish(queue, first.message()).duplicate());
    Delivery second = receive();
    assertEquals("a", second.id());
    client.publish(queue, Message.of("new").id("a").replace());
    assertTrue(second.ackAndPublish(queue, second.message()).duplicate());
    assertEquals("new", receive().text());
  }

  @Test
  void aScheduleWithAnIdDoesNotOverlapItself() {
    client.ensureSchedule(
        queue, ScheduleSpec.of("0 3 * * *", queue).message(job("a")).paused(true));
    Published first = client.runSchedule(queue);
    assertFalse(first.duplicate());
    assertEquals(new Published(first.sequence(), true, Map.of()), client.runSchedule(queue));
  }

  @Test
  void whatAHandlerReturnsOrSetsIsItsResult() throws Exception {
    Export export = new Export("/a.csv", 7);
    work(
        job ->
            switch (job.id()) {
              case "json" -> completedFuture(Optional.of(export));
              case "text" -> "done";
              case "bytes" -> "raw".getBytes(UTF_8);
              case "futures" -> List.of(completedFuture(1));
              default -> {
                job.setResult("set");
                yield job.id().equals("transaction") ? job.ackAndPublish(newQueue(), "x") : null;
              }
            },
        new WorkOptions());
    assertEquals(Optional.of(export), run("json").resultJson(Export.class));
    MessageStatus text = run("text");
    assertEquals("done", text.resultText());
    assertThrows(IllegalArgumentException.class, () -> text.resultJson(Export.class));
    assertEquals("raw", run("bytes").resultText());
    assertEquals(Optional.empty(), run("futures").resultJson(Export.class));
    assertEquals("set", run("set").resultText());
    assertEquals("set", run("transaction").resultText());
    assertEquals(Result.TOO_LATE, client.cancelMessage(queue, "text").result());
  }

  @Test
  void anUnusableResultIsDroppedAndOnlyThatOfAMessageWithAnIdIsEncoded() throws Exception {
    work(job -> job.id().equals("large") ? new byte[8 << 20] : Double.NaN, new WorkOptions());
    client.publish(queue, "without an id");
    untilCounts(queue, 0, 0);
    assertEquals(List.of(), logged);
    MessageStatus large = run("large");
    assertEquals(List.of(State.SUCCEEDED, true), List.of(large.state(), large.isResultDropped()));
    MessageStatus invalid = run("invalid");
    assertEquals(List.of(State.SUCCEEDED, 1), List.of(invalid.state(), invalid.attempts()));
    assertEquals(2, logged.size(), logged.toString());
    assertTrue(heartbeats().stream().allMatch(beat -> beat.getSerializedSize() < 17 * 1024));
  }

  @Test
  void aResultAfterTheAckIsLogged() throws Exception {
    client.publish(queue, job("late"));
    try (Subscription jobs = client.subscribe(queue)) {
      Delivery job = jobs.next().orElseThrow();
      job.setResult(job.ackAndPublish(newQueue(), "x"));
      assertEquals(List.of(), logged);
      job.setResult("late");
      assertEquals(1, logged.size(), logged.toString());
    }
  }

  @Test
  void manyResultsAreSpreadOverHeartbeats() throws Exception {
    client.publishAll(queue, IntStream.range(0, 40).mapToObj(i -> job("job" + i)).toList());
    try (Subscription jobs = client.subscribe(queue)) {
      List<Delivery> all = IntStream.range(0, 40).mapToObj(i -> jobs.next().orElseThrow()).toList();
      BlockingQueue<Call> held = relay.hold("Heartbeat");
      List<CompletableFuture<Void>> acks = new ArrayList<>();
      for (Delivery job : all) {
        job.setResult(new byte[16 * 1024]);
        acks.add(job.ackAsync());
      }
      Call first = next(held);
      relay.pass("Heartbeat");
      first.forward();
      acks.forEach(CompletableFuture::join);
    }
    assertTrue(heartbeats().stream().allMatch(beat -> beat.getSerializedSize() < 200 * 1024));
    assertEquals(16 * 1024, client.getMessage(queue, "job39").result().length);
  }

  @Test
  void aWatcherSeesProgressThatNeedsNoRenewalAndSurvivesAFailedHeartbeat() throws Exception {
    client.publish(queue, job("a"));
    Iterator<MessageStatus> statuses = client.watchMessage(queue, "a").iterator();
    assertEquals(State.READY, statuses.next().state());
    try (Subscription jobs = client.subscribe(queue)) {
      Delivery job = jobs.next().orElseThrow();
      assertEquals(State.RUNNING, statuses.next().state());
      job.reportProgress(10);
      assertEquals(Optional.of(10), statuses.next().progressJson(Integer.class));
      relay.once("Heartbeat", call -> call.fail(Status.UNAVAILABLE.asRuntimeException()));
      job.reportProgress("half");
      assertEquals("half", statuses.next().progressText());
      assertTrue(
          heartbeats().stream()
              .anyMatch(beat -> beat.getProgressCount() > 0 && !beat.hasRenewal()));
      job.ack();
    }
    assertEquals(State.SUCCEEDED, statuses.next().state());
    assertFalse(statuses.hasNext());
  }

  @Test
  void aPolledMessageReportsProgressAndLearnsOfACancelWhenItIsExtended() {
    client.publish(queue, job("a"));
    Delivery job = receive();
    assertEquals(Result.REQUESTED, client.cancelMessage(queue, "a").result());
    job.reportProgress("half");
    job.extend(LONG);
    assertTrue(job.isCancelRequested());
    assertEquals("half", client.getMessage(queue, "a").progressText());
    job.setResult("done anyway");
    job.ack();
    assertEquals("done anyway", client.getMessage(queue, "a").resultText());
  }

  @Test
  void aCancelInterruptsARunningHandlerAndSkipsAWaitingOne() throws Exception {
    BlockingQueue<Delivery> started = new LinkedBlockingQueue<>();
    client.publishAll(queue, List.of(job("running"), job("waiting")));
    work(
        job -> {
          started.add(job);
          return new CompletableFuture<Void>();
        },
        new WorkOptions().concurrency(1).maxInFlight(2));
    Delivery running = next(started);
    untilCounts(queue, 0, 2);
    for (String id : List.of("waiting", "running")) {
      assertEquals(Result.REQUESTED, client.cancelMessage(queue, id).result());
      assertEquals(State.CANCELLED, client.waitForMessage(queue, id, LONG).state());
    }
    assertTrue(running.isCancelRequested() && !running.isLost());
    assertEquals(List.of(), List.copyOf(started));
    assertEquals(List.of(), logged);
  }

  @Test
  void aCancelledHandlerIsInterruptedOnceKeepsItsLeaseAndMayStillSucceed() throws Exception {
    client.ensureQueue(queue, new QueueSettings().leaseDuration(Duration.ofSeconds(6)));
    BlockingQueue<String> events = new LinkedBlockingQueue<>();
    CountDownLatch mayFinish = new CountDownLatch(1);
    client.publish(queue, job("a"));
    work(
        job -> {
          events.add("started");
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
          events.add("interrupted");
          mayFinish.await();
          return "done anyway";
        },
        new WorkOptions());
    next(events);
    assertTrue(client.cancelMessage(queue, "a").status().isCancelRequested());
    next(events);
    // The second renewal follows the answer to the first, which repeats the request.
    long before = renewalsOfALease();
    until("the lease is renewed twice", () -> renewalsOfALease() >= before + 2);
    mayFinish.countDown();
    assertEquals("done anyway", client.waitForMessage(queue, "a", LONG).resultText());
  }

  @Test
  void aCancelThatTheStreamHasMissedComesWithAHeartbeat() throws Exception {
    client.publish(queue, job("a"));
    try (Subscription jobs = client.subscribe(queue)) {
      Delivery job = jobs.next().orElseThrow();
      relay.once(
          "Heartbeat",
          call -> call.answer(HeartbeatResponse.newBuilder().addCancelled(job.receipt()).build()));
      job.reportProgress("causes a heartbeat");
      until("the request arrives", job::isCancelRequested);
    }
  }

  @Test
  void aWaitTimesOutOrEndsWithItsClient() throws Exception {
    client.publish(queue, job("a"));
    assertThrows(
        TimeoutException.class, () -> client.waitForMessage(queue, "a", Duration.ofMillis(50)));
    BlockingQueue<Call> held = relay.hold("GetMessage");
    FutureTask<MessageStatus> waiting = startWaiting();
    next(held);
    client.close();
    Throwable cause = assertThrows(ExecutionException.class, waiting::get).getCause();
    assertEquals(Status.Code.CANCELLED, assertInstanceOf(CallException.class, cause).code());
  }

  @Test
  void aWaitOutlastsFailedPollsAndPausesWhenTheServerAsks() throws Exception {
    client.publish(queue, job("a"));
    BlockingQueue<Call> held = relay.hold("GetMessage");
    FutureTask<MessageStatus> waiting = startWaiting();
    next(held).fail(Status.UNAVAILABLE.asRuntimeException());
    next(held).fail(Fixtures.rejection(Status.Code.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED"));
    Call refused = next(held);
    Duration pause = Duration.ofMillis(300);
    long refusedAt = System.nanoTime();
    refused.answer(
        GetMessageResponse.newBuilder()
            .setRetryAfter(Times.wire(pause))
            .setStatus(bbq.v1.MessageStatus.newBuilder().setState(JobState.JOB_STATE_READY))
            .build());
    next(held).forward();
    assertTrue(System.nanoTime() - refusedAt >= pause.toNanos());
    admin().cancelMessage(queue, "a");
    assertEquals(State.CANCELLED, waiting.get().state());
  }

  @Test
  void aTestDeliveryShowsTheResultAndTheProgress() {
    TestDelivery test = TestDelivery.of(job("a")).requestCancel();
    test.run(job -> {
      job.reportProgress(50);
      return job.isCancelRequested();
    });
    assertEquals("true", new String(test.result(), UTF_8));
    assertEquals("50", new String(test.progress(), UTF_8));
  }

  private static Message job(String id) {
    return Message.of("x").id(id);
  }

  private Delivery receive() {
    return client.receive(queue, 1, LONG).get(0);
  }

  private void work(Handler.Async handler, WorkOptions options) {
    Threads.run(() -> client.work(queue, handler, options));
  }

  private MessageStatus run(String id) throws TimeoutException {
    client.publish(queue, job(id));
    return client.waitForMessage(queue, id, LONG);
  }

  private FutureTask<MessageStatus> startWaiting() {
    FutureTask<MessageStatus> waiting =
        new FutureTask<>(() -> client.waitForMessage(queue, "a", Duration.ofHours(1)));
    Threads.run(waiting);
    return waiting;
  }

  private List<HeartbeatRequest> heartbeats() {
    return relay.calls("Heartbeat").stream()
        .map(call -> call.request(HeartbeatRequest.parser()))
        .toList();
  }

  private long renewalsOfALease() {
    return heartbeats().stream().filter(beat -> beat.getRenewal().getReceiptsCount() > 0).count();
  }
}
