package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.peek;
import static bbq.client.Fixtures.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.HeartbeatRequest;
import io.grpc.Status;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.ContextPropagators;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import io.opentelemetry.context.propagation.TextMapSetter;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.FileTime;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/**
 * Tests what is particular to Java's worker. The life cycle is tested for all clients in
 * tests/interop.
 */
@Timeout(300)
class WorkerTest {
  private final String queue = newQueue();
  private final Client client = Client.connect(Fixtures.server().profile());

  @AfterEach
  void close() {
    client.close();
  }

  @Test
  void closingTheClientGivesHandlersTheirGraceAndTheyMayStillPublish() throws Exception {
    String results = newQueue();
    admin().publish(queue, "x");
    CountDownLatch started = new CountDownLatch(1);
    CountDownLatch mayFinish = new CountDownLatch(1);
    try (Relay relay = new Relay()) {
      Client own = relay.client();
      var worked =
          CompletableFuture.runAsync(
              () ->
                  own.work(
                      queue,
                      job -> {
                        started.countDown();
                        mayFinish.await();
                        own.publisher(results).publish("done").get();
                      },
                      new WorkOptions().grace(Duration.ofHours(1))),
              Threads::run);
      started.await();
      var closed = CompletableFuture.runAsync(own::close, Threads::run);
      until(
          "it drains",
          () ->
              relay.calls("Heartbeat").stream()
                  .anyMatch(call ->
                      call.request(HeartbeatRequest.parser())
                          .getStatus()
                          .getState()
                          .name()
                          .endsWith("DRAINING")));
      mayFinish.countDown();
      CompletableFuture.allOf(worked, closed).get();
    }
    assertEquals(List.of(0, 1), List.of(peek(queue).size(), peek(results).size()));
  }

  @Test
  void aHandlerMayCloseTheClient() {
    admin().publish(queue, "x");
    client.work(
        queue,
        job -> {
          job.ack();
          client.close();
        },
        new WorkOptions().grace(Duration.ofHours(1)));
    assertEquals(List.of(), peek(queue));
  }

  @Test
  void theEndOfTheGraceCancelsTheFutureOfAHandlerAndCostsNoAttempt() {
    admin().publish(queue, "x");
    Thread working = Thread.currentThread();
    CompletableFuture<Void> endless = new CompletableFuture<>();
    client.work(
        new QueueHandlers()
            .on(
                queue,
                job -> {
                  working.interrupt();
                  return endless;
                }),
        new WorkOptions().grace(Duration.ZERO));
    assertTrue(Thread.interrupted());
    until("the future is cancelled", endless::isCancelled);
    assertEquals(1, admin().receive(queue, 1, Duration.ofSeconds(60)).get(0).attempt());
  }

  @Test
  void handlersThatNeverBlockDoNotStarveAnother() {
    int jobs = Runtime.getRuntime().availableProcessors() + 1;
    for (int i = 0; i < jobs; i++) {
      admin().publish(queue, "x");
    }
    CountDownLatch unstarted = new CountDownLatch(jobs);
    Handler computeUntilAllHaveStarted =
        job -> {
          unstarted.countDown();
          while (unstarted.getCount() > 0 && !Thread.currentThread().isInterrupted()) {
            Thread.onSpinWait();
          }
        };
    WorkOptions options = new WorkOptions().concurrency(jobs).grace(Duration.ZERO);
    Threads.run(() -> client.work(queue, computeUntilAllHaveStarted, options));
    until("more handlers run than there are cores", () -> unstarted.getCount() == 0);
  }

  @Test
  void eachQueueHasItsOwnHandler() throws Exception {
    String other = newQueue();
    BlockingQueue<String> seen = new LinkedBlockingQueue<>();
    QueueHandlers handlers =
        new QueueHandlers()
            .on(queue, job -> seen.add("first " + job.text()))
            .on(other, job -> seen.add("second " + job.text()));
    assertThrows(IllegalArgumentException.class, () -> handlers.on(queue, job -> {}));
    Threads.run(() -> client.work(handlers, new WorkOptions().concurrency(1)));
    admin().publish(queue, "a");
    admin().publish(other, "b");
    assertEquals(Set.of("first a", "second b"), Set.of(next(seen), next(seen)));
  }

  @Test
  void theQueuesOfAWorkerHaveTheirOwnSlotsAndOneSession() throws Exception {
    String other = newQueue();
    List.of(queue, queue, other, other, other).forEach(name -> admin().publish(name, "x"));
    BlockingQueue<String> started = new LinkedBlockingQueue<>();
    Handler hold =
        job -> {
          started.add(job.queue());
          new CountDownLatch(1).await();
        };
    QueueHandlers handlers =
        new QueueHandlers().on(queue, hold).on(other, hold).concurrency(other, 2);
    assertThrows(IllegalArgumentException.class, () -> handlers.concurrency("typo", 2));
    try (Relay relay = new Relay();
        Client own = relay.client()) {
      Threads.run(() -> own.work(handlers, new WorkOptions().concurrency(1).grace(Duration.ZERO)));
      List<String> queues = List.of(next(started), next(started), next(started));
      assertEquals(2, queues.stream().filter(other::equals).count());
      assertEquals(
          1,
          relay.calls("Heartbeat").stream()
              .map(call -> call.request(HeartbeatRequest.parser()).getSession())
              .distinct()
              .count());
    }
  }

  @Test
  void aRejectedTransactionRetriesTheMessage() throws Exception {
    admin().publish(queue, "x");
    BlockingQueue<Integer> attempts = new LinkedBlockingQueue<>();
    Threads.run(() ->
        client.work(
            queue,
            job -> {
              attempts.add(job.attempt());
              job.ackAndPublish(queue + "-none", "y");
            }));
    assertEquals(List.of(1, 2), List.of(next(attempts), next(attempts)));
  }

  @Test
  void unusableArgumentsAndAMissingQueueFailTheWorker() {
    assertThrows(NullPointerException.class, () -> client.work(queue, (Handler) null));
    assertThrows(IllegalArgumentException.class, () -> client.work(new QueueHandlers()));
    assertEquals(
        Optional.of("QUEUE_NOT_FOUND"),
        assertThrows(CallException.class, () -> client.work(queue + "-none", job -> {})).reason());
  }

  @Test
  void aFatalErrorInAThreadOfTheClientEndsTheWorker() {
    Error fatal = new OutOfMemoryError("pretended");
    Runnable dying =
        () -> {
          throw fatal;
        };
    for (Handler handler :
        List.<Handler>of(job -> Threads.run(dying), job -> Threads.after(Duration.ZERO, dying))) {
      admin().publish(queue, "x");
      assertSame(fatal, assertThrows(Error.class, () -> client.work(queue, handler)));
    }
  }

  @Test
  void aHeartbeatThatOutlastsItsDeadlineEndsTheWorker() {
    CompletableFuture<Void> released = new CompletableFuture<>();
    // The propagator runs at the start of each unary call, so it can block the call as a dead event
    // loop does.
    TextMapPropagator blocking =
        new TextMapPropagator() {
          @Override
          public List<String> fields() {
            return List.of();
          }

          @Override
          public <C> void inject(Context context, C carrier, TextMapSetter<C> setter) {
            released.join();
          }

          @Override
          public <C> Context extract(Context context, C carrier, TextMapGetter<C> getter) {
            return context;
          }
        };
    var options =
        new ClientOptions()
            .openTelemetry(OpenTelemetry.propagating(ContextPropagators.create(blocking)));
    try (Client own = Client.connect(Fixtures.server().profile(), options)) {
      CallException error = assertThrows(CallException.class, () -> own.work(queue, job -> {}));
      assertEquals(Status.Code.ABORTED, error.code());
    } finally {
      released.complete(null);
    }
  }

  @Test
  void aWorkerThatHasLoggedTheLossOfItsServerLogsItsReturnOnce() throws Exception {
    RecordingLogger logger = new RecordingLogger();
    try (Relay relay = new Relay();
        Client own = relay.client(new ClientOptions().logger(logger))) {
      BlockingQueue<Relay.Call> held = relay.hold("Subscribe");
      Threads.run(() -> own.work(queue, job -> {}));
      Relay.Call call = next(held);
      while (logger.lines.isEmpty()) {
        call.fail(Status.UNAVAILABLE.asRuntimeException());
        call = next(held);
      }
      relay.pass("Subscribe");
      call.forward();
      String prefix = "WARNING the consumer of " + queue + ": ";
      assertTrue(next(logger.lines).startsWith(prefix + "waiting for the server"));
      assertEquals(prefix + "the server is back", next(logger.lines));
    }
    assertEquals(List.of(), List.copyOf(logger.lines));
  }

  @Test
  void theLivenessFileIsTouchedWithoutAServer(@TempDir Path directory) throws Exception {
    Path file = directory.resolve("alive");
    try (Client own = Client.connectLazily(Profile.of("http://127.0.0.1:1", null, null))) {
      Threads.run(() -> own.work(queue, job -> {}, new WorkOptions().livenessFile(file)));
      until("the file exists", () -> Files.exists(file));
      untilTouched(file);
      untilTouched(file);
    }
  }

  @Test
  void theLivenessFileIsTouchedWhileTheWorkerDrains(@TempDir Path directory) {
    Path file = directory.resolve("alive");
    admin().publish(queue, "x");
    Thread working = Thread.currentThread();
    client.work(
        queue,
        job -> {
          working.interrupt();
          untilTouched(file);
        },
        new WorkOptions().livenessFile(file).grace(Duration.ofHours(1)));
    assertTrue(Thread.interrupted());
    assertEquals(List.of(), peek(queue));
  }

  private static void untilTouched(Path file) throws IOException {
    Files.setLastModifiedTime(file, FileTime.fromMillis(0));
    until("the file is touched", () -> file.toFile().lastModified() > 0);
  }

  @Test
  void aLivenessFileThatCannotBeCreatedFailsTheStart(@TempDir Path directory) {
    Path file = directory.resolve("missing/alive");
    WorkOptions options = new WorkOptions().livenessFile(file);
    String text =
        assertThrows(UncheckedIOException.class, () -> client.work(queue, job -> {}, options))
            .getMessage();
    assertTrue(text.contains(file + " (`livenessFile` or BBQ_LIVENESS_FILE)"), text);
  }

  @Test
  void sigtermLetsTheHandlerFinishAndLeavesTheExitCodeToTheJvm() throws Exception {
    admin().publish(queue, "wait");
    Process program = startProgram();
    try {
      assertEquals("started", program.inputReader().readLine());
      program.toHandle().destroy();
      assertEquals(143, program.waitFor());
      assertEquals(List.of(), peek(queue));
    } finally {
      program.destroyForcibly();
    }
  }

  @Test
  void aHandlerThatCallsSystemExitIsNackedWithAReason() throws Exception {
    admin().publish(queue, "exit");
    Process program = startProgram();
    try {
      assertEquals(7, program.waitFor());
    } finally {
      program.destroyForcibly();
    }
    assertTrue(peek(queue).get(0).getLastFailure().getError().contains("System.exit"));
  }

  private Process startProgram() throws IOException {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    return new ProcessBuilder(
            java,
            "-XX:TieredStopAtLevel=1",
            "-cp",
            System.getProperty("java.class.path"),
            Program.class.getName(),
            Fixtures.server().profilePath().toString(),
            queue)
        .redirectError(ProcessBuilder.Redirect.DISCARD)
        .start();
  }

  /** A worker whose handler exits, or ends once the JVM has begun to. */
  static final class Program {
    public static void main(String[] args) {
      CountDownLatch exiting = new CountDownLatch(1);
      Runtime.getRuntime().addShutdownHook(new Thread(exiting::countDown));
      Client.connect(Profile.load(Path.of(args[0])))
          .work(
              args[1],
              job -> {
                if (job.text().equals("exit")) {
                  System.exit(7);
                }
                System.out.println("started");
                exiting.await();
              },
              new WorkOptions().grace(Duration.ofHours(1)));
    }
  }
}
