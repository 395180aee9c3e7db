package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static bbq.client.Fixtures.peek;
import static bbq.client.Fixtures.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.HeartbeatRequest;
import java.io.IOException;
import java.nio.file.Path;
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
                  .anyMatch(
                      call ->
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
    Threads.run(
        () ->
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
