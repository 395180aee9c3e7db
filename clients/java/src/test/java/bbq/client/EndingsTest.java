package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.testing.Outcome;
import bbq.client.testing.Outcome.Kind;
import bbq.client.testing.TestDelivery;
import bbq.client.testing.TestServer;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Future;
import java.util.logging.Logger;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** Tests how the end of a handler is read and reported, through the testing package. */
class EndingsTest {
  private static final Duration DELAY = Duration.ofMinutes(5);

  @Test
  void theOutermostInstructionAmongTheCausesApplies() {
    assertEquals(Kind.SNOOZED, thrown(new IOException(new Snooze(DELAY))).kind());
    assertEquals(
        DELAY, thrown(new IOException(new IOException(new RetryAfter(DELAY, "busy")))).delay());
    assertEquals(Kind.DEAD_LETTERED, thrown(new Permanent("no", new Snooze(DELAY))).kind());
  }

  @Test
  void aLongMessageAndADeepStackLeaveRoomForEachOtherAndForTheCause() {
    Exception failure = new IOException("ä".repeat(3_000), new Error("the root"));
    failure.setStackTrace(
        IntStream.range(0, 100)
            .mapToObj(i -> new StackTraceElement("shop.Orders", "step" + i, "Orders.java", i))
            .toArray(StackTraceElement[]::new));
    List<String> lines = thrown(failure).reason().lines().toList();
    assertEquals("java.io.IOException: " + "ä".repeat(256), lines.get(0));
    assertEquals("\tat shop.Orders.step0(Orders.java:0)", lines.get(1));
    assertTrue(lines.contains("Caused by: java.lang.Error: the root"), lines.toString());
  }

  @Test
  void middlewareSeesTheFailureOfAFutureAndCanChangeIt() {
    WorkOptions forgiving =
        new WorkOptions()
            .middleware((job, next) -> {
              try {
                next.handle(job);
              } catch (IOException late) {
                throw new Snooze(DELAY);
              }
            });
    Handler.Async failing = job -> CompletableFuture.failedFuture(new IOException());
    assertEquals(Kind.SNOOZED, TestDelivery.of("x").run(failing, forgiving).kind());
  }

  @Test
  void aMiddlewareThatSkipsTheHandlerAcks() {
    WorkOptions skipping = new WorkOptions().middleware((job, next) -> {});
    Handler.Async failing = job -> CompletableFuture.failedFuture(new IOException());
    assertEquals(Kind.ACKED, TestDelivery.of("x").run(failing, skipping).kind());
  }

  @Test
  void theFutureOfAMiddlewareIsAwaited() {
    WorkOptions options =
        new WorkOptions()
            .middleware((job, next) ->
                CompletableFuture.runAsync(() -> {
                  throw new Permanent("late");
                }));
    assertEquals(Kind.DEAD_LETTERED, TestDelivery.of("x").run(job -> {}, options).kind());
  }

  @Test
  void futuresInsideAResultAreAwaited() {
    Future<?> failed = CompletableFuture.failedFuture(new Permanent("inner"));
    for (Object result :
        List.of(
            List.of(1, failed),
            Optional.of(failed),
            Map.of("k", List.of(failed)),
            new Future<?>[] {null, failed},
            CompletableFuture.completedFuture(List.of(failed)))) {
      assertEquals(
          Kind.DEAD_LETTERED, TestDelivery.of("x").run((Handler.Async) job -> result).kind());
    }
    List<Object> cyclic = new ArrayList<>(List.of(CompletableFuture.completedFuture("done")));
    cyclic.add(cyclic);
    assertEquals(Kind.ACKED, TestDelivery.of("x").run((Handler.Async) job -> cyclic).kind());
  }

  @Test
  void aHandlerThatGivesUpOnAnInterruptHasFailedAndTheFlagIsCleared() {
    Handler givingUp = job -> Thread.currentThread().interrupt();
    assertEquals(Kind.NACKED, TestDelivery.of("x").run(givingUp).kind());
    assertFalse(Thread.interrupted());
  }

  @Test
  void eachFailedAttemptHasOneRecord() {
    String fields =
        " queue=recorded task=greet id=\"a\\n\\\"b\" sequence=7 attempt=2 duration_ms=N outcome=";
    String error = " error=\"java.io.IOException: no\"";
    Handler fails =
        job -> {
          throw new IOException("no");
        };
    assertEquals("WARNING" + fields + "retrying" + error, logOf(greeting(), fails));
    assertEquals("SEVERE" + fields + "dead" + error, logOf(greeting().lastAttempt(), fails));
    assertEquals("SEVERE" + fields + "dead", logOf(greeting(), job -> job.deadLetter("no")));
    assertEquals("WARNING" + fields + "lost", logOf(greeting(), job -> job.markLost("it expired")));
    assertEquals("", logOf(greeting(), job -> {}));
    assertEquals("", logOf(greeting().lastAttempt(), job -> job.snooze(DELAY)));
    assertEquals("", logOf(greeting().requestCancel(), fails));
  }

  @Test
  void aFailureAfterAnAckIsNotLoggedAsADeadLetter() {
    TestDelivery delivery = greeting();
    String log =
        logOf(
            delivery,
            job -> {
              job.ack();
              throw new Permanent("late");
            });
    assertEquals(Kind.ACKED, delivery.outcome().kind());
    assertTrue(log.matches("WARNING .* outcome=succeeded error=.*late\""), log);
  }

  @Test
  void aJobThatWaitsForAHandlerIsLoggedAsAnErrorWithoutARecord() {
    String log = logOf(greeting().publishedAt(Instant.now()), new Router());
    assertTrue(log.matches("SEVERE .* no handler .*"), log);
  }

  private static TestDelivery greeting() {
    return TestDelivery.of(Message.of("").kind("greet").id("a\n\"b"))
        .queue("recorded")
        .sequence(7)
        .attempt(2);
  }

  private static String logOf(TestDelivery delivery, Handler handler) {
    List<String> logged = new CopyOnWriteArrayList<>();
    Logger logger = Logger.getLogger("bbq.client");
    logger.setFilter(record -> logged.add(record.getLevel() + " " + record.getMessage()));
    try {
      delivery.run(handler);
    } finally {
      logger.setFilter(null);
    }
    logged.removeIf(line -> !line.contains("recorded"));
    return String.join("\n", logged).replaceAll("duration_ms=\\d+", "duration_ms=N");
  }

  @Test
  void theDefaultNameHasTheProgramWithoutItsArgumentsAndFitsTheLimit() {
    assertEquals("Mailer", ConsumerName.program("shop.Mailer --password x", "a.jar"));
    assertEquals("Mailer", ConsumerName.program("shop/shop.Mailer", ""));
    assertEquals("a b.jar", ConsumerName.program("/my apps/a b.jar x", "/my apps/a b.jar"));
    assertEquals(
        "M.java",
        ConsumerName.program("jdk.compiler/com.sun.tools.javac.launcher.Main a/M.java", ""));
    assertEquals("java", ConsumerName.program("", ""));
    String longest = ConsumerName.of("ä".repeat(200), "h".repeat(200), Integer.MAX_VALUE);
    assertTrue(Nack.bytes(longest) <= 128 && longest.endsWith("h:" + Integer.MAX_VALUE), longest);
  }

  @Test
  void aTestServerThatCannotStartNamesTheRemedy() {
    for (String[] row :
        new String[][] {{"/no/such/bbq", "BBQ_BINARY"}, {"false", "its standard error"}}) {
      String said =
          assertThrows(IllegalStateException.class, () -> TestServer.start(Path.of(row[0])))
              .getMessage();
      assertTrue(said.contains(row[1]), said);
    }
  }

  @Test
  void theExamplesOfTheTestingGuideAreThoseThatTheRunnerExecutes() throws IOException {
    String executed =
        squeezed(Files.readString(Path.of("src/test/java/bbq/conformance/Guide.java")));
    String guide = Files.readString(Path.of("../../examples/guides/testing/ShipTest.java"));
    List<String> blocks =
        Pattern.compile("@Test\n[^\n]*\n(.*?)\n  }\n", Pattern.DOTALL)
            .matcher(guide)
            .results()
            .map(block -> block.group(1))
            .toList();
    assertEquals(2, blocks.size());
    // The runner also inspects the server before the last block ends.
    blocks.forEach(
        block -> assertTrue(executed.contains(squeezed(block).replaceFirst("}$", "")), block));
  }

  private static String squeezed(String code) {
    return code.replaceAll("\\s", "");
  }

  private static Outcome thrown(Exception failure) {
    return TestDelivery.of("x")
        .run(job -> {
          throw failure;
        });
  }
}
