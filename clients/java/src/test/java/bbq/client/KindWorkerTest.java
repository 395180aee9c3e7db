package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.failureOf;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.peek;
import static bbq.client.Fixtures.profileWith;
import static bbq.client.Fixtures.until;
import static bbq.v1.Permission.PERMISSION_CONSUME;
import static bbq.v1.Permission.PERMISSION_PUBLISH;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.MessageStatus.State;
import io.grpc.Status;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.metrics.data.MetricData;
import io.opentelemetry.sdk.metrics.data.PointData;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests kinds with a real worker and server. */
@Timeout(120)
class KindWorkerTest {
  record Welcome(long userId) {}

  private static final Welcome SEVEN = new Welcome(7);
  private static final Duration BRIEF = Duration.ofMillis(50);
  private static final Duration HOUR = Duration.ofHours(1);

  /** The queue does not exist yet. */
  private final String queue = "q-" + UUID.randomUUID();

  private final Kind<Welcome> welcome = Kind.of("welcome", Welcome.class).queue(queue);
  private final RecordingLogger logger = new RecordingLogger();
  private final ClientOptions logged = new ClientOptions().logger(logger);
  private final Client client = Client.connect(Fixtures.server().profile(), logged);
  private final BlockingQueue<Throwable> finalErrors = new LinkedBlockingQueue<>();
  private final KindHandler.FailureHook<Welcome> hook =
      (job, argument, error) -> finalErrors.add(error);

  /** Joining it ignores interrupts. */
  private final CompletableFuture<Void> mayReturn = new CompletableFuture<>();

  @AfterEach
  void close() {
    mayReturn.complete(null);
    client.close();
  }

  @Test
  void anEnqueueCreatesItsQueueAndTakesOptions() {
    assertFalse(welcome.enqueue(client, SEVEN, job -> job.id("a").delay(HOUR)).duplicate());
    assertTrue(welcome.enqueue(client, SEVEN, job -> job.id("a")).duplicate());
    assertEquals(State.SCHEDULED, client.getMessage(queue, "a").state());
  }

  @Test
  void aJobGetsItsDeduplicationIdOrARandomOneAndItsScheduleAFixedOne() {
    for (long sequence = 1; sequence <= 2; sequence++) {
      String id = welcome.enqueue(client, SEVEN, job -> job.priority(1)).id();
      assertEquals(sequence, client.getMessage(queue, id).sequence());
    }
    Message job = welcome.message(SEVEN);
    assertEquals("d", job.deduplicationId("d").id());
    assertEquals("i", job.id("i").deduplicationId("d").id());
    assertEquals("", job.replace().id());
    assertEquals("", job.id("").deduplicationId("d").id());

    ScheduleSpec spec = ScheduleSpec.of("@yearly", queue);
    assertEquals("schedule:" + queue, runIdOf(spec.message(job.priority(1)).skipMissed()));
    assertEquals("own", runIdOf(spec.message(job.id("own"))));
  }

  private String runIdOf(ScheduleSpec spec) {
    return client.ensureSchedule(queue, spec).getSpec().getMessage().getId();
  }

  @Test
  void eachAttemptIsLoggedAndMeasuredButAJobThatIsPutBackIsNot() throws Exception {
    InMemoryMetricReader reader = InMemoryMetricReader.create();
    SdkMeterProvider meters = SdkMeterProvider.builder().registerMetricReader(reader).build();
    admin().ensureQueue(queue);
    client.publish(queue, Message.of("{\"args\":[\"newer\"]}").kind("welcome"));
    String id = welcome.enqueue(client, SEVEN).id();
    ClientOptions options =
        logged.openTelemetry(OpenTelemetrySdk.builder().setMeterProvider(meters).build());
    try (Client measured = Client.connect(Fixtures.server().profile(), options)) {
      work(measured, succeeding(welcome), new WorkOptions().concurrency(1));
      assertTrue(next(logger.lines).contains("wait up to an hour"));
      String record = next(logger.lines);
      assertTrue(record.matches("INFO .* task=welcome id=" + id + " .* outcome=succeeded"), record);
    }
    MetricData metric = List.copyOf(reader.collectAllMetrics()).getFirst();
    assertEquals("messaging.process.duration", metric.getName());
    Attributes expected =
        Attributes.builder()
            .put("messaging.system", "bbq")
            .put("messaging.operation.name", "process")
            .put("messaging.destination.name", queue)
            .put("messaging.bbq.message.kind", "welcome")
            .put("messaging.bbq.outcome", "succeeded")
            .build();
    assertEquals(
        List.of(expected),
        metric.getHistogramData().getPoints().stream().map(PointData::getAttributes).toList());
  }

  @Test
  void anEnqueueHasTenSecondsUnlessItsClientHasADeadline() throws Exception {
    try (Relay relay = new Relay();
        Client relayed = relay.client()) {
      assertTrue(timeoutOfEnqueue(relay, relayed).compareTo(Duration.ofSeconds(10)) <= 0);
      assertTrue(timeoutOfEnqueue(relay, relayed.withDeadline(HOUR)).toSeconds() > 10);
    }
  }

  /** Returns the time that the server gets to create the queue of a job. */
  private static Duration timeoutOfEnqueue(Relay relay, Client relayed) {
    Kind.of("tick", Void.class).queue("q-" + UUID.randomUUID()).enqueue(relayed, null);
    String header = relay.calls("UpdateQueue").getLast().header("grpc-timeout");
    ChronoUnit unit = header.endsWith("m") ? ChronoUnit.MILLIS : ChronoUnit.MICROS;
    return Duration.of(Long.parseLong(header.substring(0, header.length() - 1)), unit);
  }

  @Test
  void aKindHasNoDefaultQueueThatApplicationsCouldShare() {
    Kind<Welcome> homeless = Kind.of("welcome", Welcome.class);
    for (IllegalArgumentException error :
        List.of(
            assertThrows(IllegalArgumentException.class, () -> homeless.enqueue(client, SEVEN)),
            assertThrows(
                IllegalArgumentException.class, () -> client.work(succeeding(homeless))))) {
      assertTrue(error.getMessage().contains("has no queue"), error.getMessage());
    }
  }

  @Test
  void aJobCannotWaitForAnUnfinishedJobOfItsOwnQueue() throws Exception {
    welcome.enqueue(client, SEVEN, job -> job.id("child").delay(HOUR));
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    work(client, waitingForChildOf(queue, welcome), new WorkOptions());
    assertTrue(outcome().lastError().contains("of the same queue"), outcome().lastError());
    assertEquals(1, outcome().attempts());
    client.cancelMessage(queue, "child");
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    assertEquals(State.SUCCEEDED, outcome().state());
  }

  @Test
  void aWaitForAnotherQueueEndsAtTheTimeout() throws Exception {
    welcome.queue(queue + "-other").enqueue(client, SEVEN, job -> job.id("child"));
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    work(
        client,
        waitingForChildOf(queue + "-other", welcome.attempts(1).timeout(BRIEF)),
        new WorkOptions());
    assertEquals(1, next(finalErrors).getSuppressed().length, "the handler has thrown by itself");
  }

  private Router waitingForChildOf(String other, Kind<Welcome> kind) {
    return new Router()
        .on(
            kind,
            (job, argument) -> {
              client.waitForMessage(other, "child", HOUR);
            },
            hook);
  }

  @Test
  void anExceptionCannotForgeALineOfTheLog() throws Exception {
    String body = "é\033[2J\233\r\nforged";
    KindHandler<Welcome> quoting =
        (job, argument) -> {
          Exception error = new IllegalStateException(body, new IllegalArgumentException(body));
          error.addSuppressed(new ArithmeticException(body));
          throw error;
        };
    welcome.enqueue(client, SEVEN);
    work(client, new Router().on(welcome.attempts(1), quoting), new WorkOptions());
    StringWriter trace = new StringWriter();
    next(logger.errors).printStackTrace(new PrintWriter(trace));
    String escaped = "Exception: é\\u001b[2J\\u009b\\u000d\\nforged";
    assertEquals(3, trace.toString().lines().filter(line -> line.endsWith(escaped)).count());
    assertTrue(next(logger.lines).chars().noneMatch(Character::isISOControl));
  }

  @Test
  void aTokenThatMayNotCreateTheQueueIsToldSo() {
    try (Client producer = Client.connect(profileWith(PERMISSION_PUBLISH, queue));
        Client consumer = Client.connect(profileWith(PERMISSION_CONSUME, queue))) {
      for (CallException error :
          List.of(
              assertThrows(CallException.class, () -> welcome.enqueue(producer, SEVEN)),
              assertThrows(CallException.class, () -> consumer.work(succeeding(welcome))))) {
        assertEquals(Status.Code.PERMISSION_DENIED, error.code());
        assertTrue(error.getMessage().contains("does not exist"), error.getMessage());
      }
    }
  }

  @Test
  void oneWorkerCreatesAndServesTheQueuesOfAllKinds() throws Exception {
    Kind<Void> tick = Kind.of("tick", Void.class).queue(queue + "-ticks");
    BlockingQueue<String> served = new LinkedBlockingQueue<>();
    work(
        client,
        new Router()
            .on(welcome, (job, argument) -> served.add(argument.toString()))
            .on(tick, (job, none) -> served.add(job.queue())),
        new WorkOptions());
    until("both queues exist", () -> exists(queue) && exists(tick.queue()));
    welcome.enqueue(client, SEVEN);
    tick.enqueue(client, null);
    assertEquals(Set.of(SEVEN.toString(), tick.queue()), Set.of(next(served), next(served)));
  }

  @Test
  void aWorkerNeedsOnlyConsumeOnAnExistingQueue() throws Exception {
    admin().ensureQueue(queue, new QueueSettings().maxAttempts(3).processingTimeout(HOUR));
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    try (Client consumer = Client.connect(profileWith(PERMISSION_CONSUME, queue))) {
      work(consumer, succeeding(welcome.attempts(3).timeout(HOUR)), new WorkOptions());
      assertEquals("\"hello 7\"", outcome().resultText());
    }
  }

  @Test
  void aWorkerRefusesAnAtMostOnceQueue() {
    admin()
        .ensureQueue(queue, new QueueSettings().delivery(QueueSettings.DeliveryMode.AT_MOST_ONCE));
    Router router = succeeding(welcome);
    for (CallException error :
        List.of(
            assertThrows(CallException.class, () -> client.work(router)),
            assertThrows(CallException.class, () -> client.work(queue, router)))) {
      assertEquals(Status.Code.FAILED_PRECONDITION, error.code());
      assertTrue(error.getMessage().contains("at-most-once"), error.getMessage());
    }
  }

  @Test
  void aQueuesStricterLimitsApplyAndTheHookRunsAtItsLastAttempt() throws Exception {
    admin()
        .ensureQueue(
            queue, new QueueSettings().maxAttempts(1).processingTimeout(Duration.ofMinutes(1)));
    IOException refusal = new IOException("refused");
    welcome.enqueue(client, SEVEN);
    work(
        client,
        new Router().on(welcome.attempts(3).timeout(HOUR), (job, seven) -> refusal, hook),
        new WorkOptions());
    assertEquals(refusal, next(finalErrors));
    assertTrue(next(logger.lines).matches("WARNING .* 3 attempts, .* maxAttempts is 1, .*"));
    assertTrue(next(logger.lines).matches("WARNING .* times out after 55000 ms, .*"));
  }

  @Test
  void withACircuitBreakerTheAttemptsEndABadJobButNoJobOfAnOutage() throws Exception {
    admin().ensureQueue(queue, new QueueSettings().maxAttempts(0).circuitBreaker(3));
    AtomicInteger runs = new AtomicInteger();
    KindHandler<Welcome> calling =
        (job, argument) -> {
          // The outage lasts for the first seven runs.
          if (runs.incrementAndGet() <= 7 || job.id().equals("bad")) {
            throw new IOException("refused");
          }
        };
    List<String> ids = List.of("a", "b", "c", "d");
    ids.forEach(id -> welcome.enqueue(client, SEVEN, job -> job.id(id)));
    work(
        client,
        new Router().on(welcome.attempts(1).backoff(BRIEF, 1, BRIEF), calling, hook),
        new WorkOptions());
    for (String id : ids) {
      assertEquals(State.SUCCEEDED, client.waitForMessage(queue, id, HOUR).state());
    }
    welcome.enqueue(client, SEVEN, job -> job.id("bad"));
    until(
        "the bad job is dead",
        () -> {
          welcome.enqueue(client, SEVEN);
          return client.getMessage(queue, "bad").state() == State.DEAD;
        });
    assertEquals(1, finalErrors.size());
  }

  @Test
  void aWorkerWaitsForTheServerAndCanBeStoppedMeanwhile() throws Exception {
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    try (Relay relay = new Relay();
        Client patient = relay.client(logged)) {
      var held = relay.hold("UpdateQueue");
      Client stopped = relay.client();
      var worked = work(stopped, succeeding(welcome), new WorkOptions());
      next(held);
      stopped.close();
      worked.get();

      work(patient, succeeding(welcome), new WorkOptions());
      assertTrue(next(logger.lines).contains("waiting for the server"));
      assertEquals(List.of(), relay.calls("Subscribe"));
      relay.pass("UpdateQueue");
      assertEquals(State.SUCCEEDED, outcome().state());
    }
  }

  @Test
  void aJobFailsForGoodAtItsKindsLastAttempt() throws Exception {
    IOException refusal = new IOException("refused");
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    work(
        client,
        new Router().on(welcome.attempts(2).backoff(Duration.ZERO), (job, seven) -> refusal, hook),
        new WorkOptions());
    assertEquals(List.of(State.DEAD, 2), List.of(outcome().state(), outcome().attempts()));
    assertEquals(List.of(refusal), List.copyOf(finalErrors));
    assertTrue(next(logger.lines).matches("WARNING .* outcome=retrying .*"));
    assertTrue(
        next(logger.lines).matches("ERROR .* outcome=dead error=\"java.io.IOException: refused\""));
  }

  @Test
  void jobsOfAnotherVersionAreLoggedOnceAMinute() throws Exception {
    admin().ensureQueue(queue);
    Message newer = Message.of("{\"args\":[{\"new\":1}]}").kind("welcome");
    client.publishAll(queue, List.of(newer, newer));
    work(client, succeeding(welcome), new WorkOptions());
    until("both are snoozed", () -> Fixtures.stats(queue).getScheduled() == 2);
    assertTrue(next(logger.lines).matches("ERROR .*\"new\".*wait up to an hour.*"));
    assertEquals(List.of(), List.copyOf(logger.lines));
  }

  @Test
  void onlyASnoozeForAnotherWorkerHasAReason() throws Exception {
    admin().ensureQueue(queue);
    work(client, new Router().on(welcome, (job, seven) -> new Snooze(HOUR)), new WorkOptions());
    String misfit = welcome + " of this worker cannot take the call: ";
    assertEquals("this worker has no handler for the kind \"newer\"", reasonOfSnooze("newer", ""));
    assertEquals(
        misfit + "unknown field \"coupon\"",
        reasonOfSnooze("welcome", "{\"args\":[{\"coupon\":\"secret\"}]}"));
    assertEquals(
        misfit + "the arguments do not fit; see the worker's log",
        reasonOfSnooze("welcome", "{\"args\":[\"secret\"]}"));
    assertEquals(
        misfit + "the call has 2 arguments, and a kind takes one",
        reasonOfSnooze("welcome", "{\"args\":[1,2]}"));
    assertEquals("", reasonOfSnooze("welcome", new String(welcome.message(SEVEN).body(), UTF_8)));
  }

  private String reasonOfSnooze(String kind, String body) throws Exception {
    String id = UUID.randomUUID().toString();
    client.publish(queue, Message.of(body).kind(kind).id(id));
    return statusOnceSnoozed(id).lastError();
  }

  private MessageStatus statusOnceSnoozed(String id) {
    return client
        .watchMessage(queue, id)
        .filter(status -> status.state() == State.SCHEDULED)
        .findFirst()
        .orElseThrow();
  }

  @Test
  void theEndOfTheGracePeriodIsNotAFailure() throws Exception {
    CountDownLatch started = new CountDownLatch(1);
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    KindHandler<Welcome> waiting =
        (job, seven) -> {
          started.countDown();
          new CountDownLatch(1).await();
        };
    work(
        client,
        new Router().on(welcome.attempts(1), waiting, hook),
        new WorkOptions().grace(Duration.ZERO));
    started.await();
    client.close();
    Fixtures.untilCounts(queue, 1, 0);
    assertEquals(List.of(), List.copyOf(finalErrors));
  }

  @Test
  void aTimedOutJobKeepsItsLeaseUntilItsHandlerReturns() throws Exception {
    BlockingQueue<Delivery> started = new LinkedBlockingQueue<>();
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    KindHandler<Welcome> slow =
        (job, seven) -> {
          started.add(job);
          mayReturn.join();
        };
    work(
        client,
        new Router(new KindAttempt.Limits(HOUR, HOUR))
            .on(welcome.attempts(1).timeout(BRIEF), slow, hook),
        new WorkOptions());
    until("the timeout", next(started)::isCancelRequested);
    assertEquals(State.RUNNING, client.getMessage(queue, "a").state());
    mayReturn.complete(null);
    assertEquals(State.DEAD, outcome().state());
    assertInstanceOf(JobTimeoutException.class, next(finalErrors));
  }

  @Test
  void theRetryOfAStuckHandlerWaitsForIt() throws Exception {
    AtomicInteger runs = new AtomicInteger();
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    KindHandler<Welcome> stuck =
        (job, seven) -> {
          runs.incrementAndGet();
          mayReturn.join();
        };
    work(
        client,
        impatient().on(welcome.backoff(Duration.ZERO).timeout(BRIEF), stuck),
        new WorkOptions());
    until(
        "the retry is put back",
        () -> logger.lines.stream().anyMatch(line -> line.contains("an earlier attempt")));
    assertTrue(statusOnceSnoozed("a").lastError().contains("JobTimeoutException"));
    assertEquals(1, runs.get());
    mayReturn.complete(null);
    assertEquals(State.SUCCEEDED, outcome().state());
    assertEquals(1, logger.lines.stream().filter(line -> line.contains(" attempt=1 ")).count());
  }

  @Test
  void aWorkerWhoseSlotsAreAllStuckFailsTheirJobsAndExits() throws Exception {
    welcome.enqueue(client, SEVEN, job -> job.id("a"));
    Router router =
        impatient().on(welcome.attempts(1).timeout(BRIEF), (job, seven) -> mayReturn.join(), hook);
    var worked = work(client, router, new WorkOptions().concurrency(1).grace(Duration.ZERO));
    assertEquals(Status.Code.ABORTED, failureOf(worked).code());
    assertEquals(State.DEAD, outcome().state());
    assertInstanceOf(JobTimeoutException.class, next(finalErrors));
    assertTrue(next(logger.lines).matches("ERROR .* outcome=dead .*JobTimeoutException.*"));
  }

  /** Gives up on a handler soon after its timeout. */
  private static Router impatient() {
    return new Router(new KindAttempt.Limits(BRIEF, HOUR));
  }

  private static Router succeeding(Kind<Welcome> kind) {
    return new Router().on(kind, (job, argument) -> "hello " + argument.userId());
  }

  private static CompletableFuture<Void> work(Client worker, Router router, WorkOptions options) {
    return CompletableFuture.runAsync(() -> worker.work(router, options), Threads::run);
  }

  private MessageStatus outcome() throws TimeoutException {
    return admin().waitForMessage(queue, "a", Duration.ofSeconds(90));
  }

  private static boolean exists(String name) {
    try {
      peek(name);
      return true;
    } catch (CallException missing) {
      return false;
    }
  }
}
