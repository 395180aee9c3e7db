package bbq.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.testing.Outcome;
import bbq.client.testing.TestDelivery;
import bbq.v1.AttemptEnd;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonProperty;
import java.io.IOException;
import java.math.BigDecimal;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;

/** Tests the rules of kinds that need no server, in the way that an application would. */
@Timeout(60)
class KindTest {
  record Address(String city) {}

  record Welcome(@JsonProperty("user_id") long userId, String language, Address address) {}

  record Empty() {}

  private record Failure(Optional<Welcome> argument, Throwable error) {}

  private static final Kind<Welcome> WELCOME = Kind.of("welcome", Welcome.class);
  private static final Welcome SEVEN = new Welcome(7, null, null);
  private static final Duration SECOND = Duration.ofSeconds(1);

  private final List<Failure> failures = new CopyOnWriteArrayList<>();
  private final IOException refusal = new IOException("refused");

  @Test
  void anInvalidOptionFailsTheDeclaration() {
    Kind.of("é".repeat(64), Welcome.class);
    List<Executable> declarations =
        List.of(
            () -> Kind.of("", Welcome.class),
            () -> Kind.of("é".repeat(65), Welcome.class),
            () -> Kind.of("a\nb", Welcome.class),
            () -> WELCOME.queue(""),
            () -> WELCOME.attempts(0),
            () -> WELCOME.timeout(Duration.ZERO),
            () -> WELCOME.timeout(Duration.ofSeconds(Long.MAX_VALUE)),
            () -> WELCOME.backoff(SECOND.negated()),
            () -> WELCOME.backoff(SECOND, Double.NaN, SECOND),
            () -> WELCOME.backoff(SECOND, 2, Duration.ZERO),
            () -> failing(WELCOME, refusal).on("welcome", job -> {}),
            () -> new Router().on("welcome", job -> {}).on(WELCOME, (job, welcome) -> {}),
            () -> new QueueHandlers().on(new Router().on("welcome", job -> {})));
    for (Executable declaration : declarations) {
      assertThrows(IllegalArgumentException.class, declaration);
    }
  }

  @Test
  void aMessageIsACall() {
    Message message = Kind.of("move", Address.class).message(new Address("Oslo")).id("");
    assertEquals(
        Message.of("{\"args\":[{\"city\":\"Oslo\"}]}")
            .kind("move")
            .attribute("content-type", "application/json"),
        message);
    assertEquals("{\"args\":[]}", Kind.of("a", Empty.class).message(new Empty()).text());
    assertEquals("{\"args\":[]}", Kind.of("a", Void.class).message(null).text());
  }

  @Test
  void anArgumentThatNoWorkerCouldReadIsRefused() {
    record Order(int items) {
      public boolean isLarge() {
        return items > 9;
      }
    }
    Kind<Order> order = Kind.of("order", Order.class);
    assertThrows(IllegalArgumentException.class, () -> order.message(new Order(1)));
    assertThrows(IllegalArgumentException.class, () -> WELCOME.message(null));
    assertThrows(
        IllegalArgumentException.class, () -> Kind.of("a", Double.class).message(Double.NaN));
  }

  @Test
  void everyUnambiguousCallReachesTheHandler() {
    for (String body :
        List.of(
            "{'args':[{'user_id':7}]}",
            "{'args':[{'user_id':7}],'kwargs':{},'names':['welcome'],'unset':{'a':['b']}}",
            "{'args':[],'kwargs':{'user_id':7}}",
            "{'kwargs':{'user_id':7},'args':null}",
            "{'args':[7],'names':['user_id','language']}",
            "{'args':[null,7],'names':['language','user_id']}",
            "{'args':[7],'kwargs':{'language':null},'names':['user_id','language']}")) {
      assertEquals(SEVEN, received(Welcome.class, body), body);
    }
    assertEquals(7L, received(Long.class, "{'args':[7],'names':['user_id']}"));
    for (String body : List.of("", "{}", "{'args':[]}", "{'kwargs':null}", "{'args':[{}]}")) {
      assertEquals(new Welcome(0, null, null), received(Welcome.class, body), body);
      assertEquals(new Empty(), received(Empty.class, body), body);
      assertNull(received(Void.class, body), body);
    }
  }

  @Test
  void numbersKeepEveryDigit() {
    record Amounts(long id, BigDecimal price, double ratio) {}
    String fields = "{'id':9007199254740993,'price':0.12345678901234567890120,'ratio':0.1}";
    Amounts sent = new Amounts(9007199254740993L, new BigDecimal("0.12345678901234567890120"), 0.1);
    assertEquals(sent, received(Amounts.class, "{'args':[" + fields + "]}"));
    assertEquals(sent, received(Amounts.class, "{'kwargs':" + fields + "}"));
  }

  @Test
  void aRemovedFieldCanBeIgnoredByName() {
    @JsonIgnoreProperties("street")
    record Place(String city) {}
    assertEquals(new Place("a"), received(Place.class, "{'args':[{'city':'a','street':'b'}]}"));
  }

  public static final class Bean {
    public long id;
  }

  @Test
  void anUnknownFieldOrArgumentIsIgnoredOnlyIfItIsZero() {
    List<String> calls =
        List.of(
            "{'args':[{'new':%s,'user_id':7}]}",
            "{'args':[{'user_id':7,'language':null,'address':null,'new':%s}]}",
            "{'args':[{'address':{'new':%s},'user_id':7}]}",
            "{'kwargs':{'user_id':7,'new':%s}}",
            "{'args':[7,%s],'names':['user_id','new']}",
            "{'args':[{'user_id':7}],'kwargs':{'new':%s},'names':['welcome']}",
            "{'args':[{'user_id':7},%s]}");
    String zeros = "null false 0 -0.0 0e3 '' [] {} {'a':{'b':0},'c':[]} '0001-01-01T00:00:00Z'";
    for (String zero : zeros.split(" ")) {
      for (String call : calls) {
        assertEquals(7, received(Welcome.class, call.formatted(zero)).userId(), call + zero);
      }
      assertEquals(7, received(Bean.class, "{'args':[{'new':%s,'id':7}]}".formatted(zero)).id);
      assertNull(received(Void.class, "{'args':[%s]}".formatted(zero)));
    }
    for (String value : "true 1 1e-999 '0' [0] [[]] {'a':{'b':1}}".split(" ")) {
      for (String call : calls) {
        Outcome outcome = call(call.formatted(value)).run(failing(WELCOME, refusal));
        assertEquals(Outcome.Kind.SNOOZED, outcome.kind(), call + value);
      }
    }
  }

  @Test
  void aCallOfAnotherVersionIsSnoozedEvenAtTheLastAttempt() {
    Router router = failing(WELCOME.attempts(1), refusal);
    for (String body :
        List.of(
            "{'args':[{'user_id':7},1]}",
            "{'args':[{'user_id':7}],'kwargs':{'language':'de'}}",
            "{'args':[7]}",
            "{'args':[null]}",
            "{'args':[7],'names':['other']}",
            "{'args':[7],'kwargs':{'user_id':8},'names':['user_id']}",
            "{'args':[{'city':'Oslo'}],'names':['address']}",
            "{'args':[{'user_id':'7'}]}",
            "{'args':[{'user_id':7.5}]}",
            "{'args':[{'user_id':9223372036854775808}]}",
            "{'args':[{'user_id':7,'new':1}]}",
            "{'args':[{'address':{'city':'Oslo','new':1}}]}")) {
      assertEquals(Outcome.Kind.SNOOZED, call(body).run(router).kind(), body);
    }
    Router unit = new Router().on(Kind.of("welcome", Void.class), (job, none) -> {});
    assertEquals(Outcome.Kind.SNOOZED, call("{'kwargs':{'new':1}}").run(unit).kind());
    assertEquals(List.of(), failures);
  }

  @Test
  void afterAnHourACallOfAnotherVersionFailsWithTheKindsOptions() {
    Router router = failing(WELCOME.attempts(2).backoff(SECOND, 1, SECOND), refusal);
    Instant longAgo = Instant.now().minus(Duration.ofMinutes(61));
    String body = "{'args':[{'new':1}]}";
    assertEquals(SECOND, call(body).publishedAt(longAgo).run(router).delay());
    Outcome last = call(body).publishedAt(longAgo).attempt(2).run(router);
    assertEquals(Outcome.Kind.DEAD_LETTERED, last.kind());
    assertTrue(last.reason().contains("\"new\""), last.reason());
    assertEquals(List.of(new Failure(Optional.empty(), last.failure())), failures);
  }

  @Test
  void aBodyThatIsNotACallIsADeadLetterAtOnce() {
    List<String> bodies =
        List.of(
            "hello",
            "[7]",
            "null",
            "{'user_id':7}",
            "{'args':7}",
            "{'kwargs':[]}",
            "{'args':[7",
            "{'names':[",
            "{} {}");
    for (String body : bodies) {
      assertEquals(
          Outcome.Kind.DEAD_LETTERED, call(body).run(failing(WELCOME, refusal)).kind(), body);
    }
    assertEquals(bodies.size(), failures.size());
  }

  @Test
  void theBackoffGrowsWithJitterUpToItsLimit() {
    Router router = failing(WELCOME.backoff(SECOND), refusal);
    long millis = job().attempt(3).run(router).delay().toMillis();
    assertTrue(millis >= 4_000 && millis <= 6_000, millis + " ms");
    assertEquals(Duration.ofHours(1), job().attempt(5_000).run(router).delay());
    Router immediate = failing(WELCOME.backoff(Duration.ZERO), refusal);
    assertEquals(Duration.ZERO, job().attempt(5_000).run(immediate).delay());
    assertNull(job().run(failing(WELCOME, refusal)).delay());
  }

  @Test
  void theLastAttemptOrAPermanentErrorRunsTheHookAndMakesADeadLetter() {
    Router router = failing(WELCOME.attempts(3), refusal);
    assertEquals(Outcome.Kind.NACKED, job().attempt(2).run(router).kind());
    assertEquals(Outcome.Kind.DEAD_LETTERED, job().attempt(3).run(router).kind());
    assertEquals(Outcome.Kind.DEAD_LETTERED, job().lastAttempt().run(router).kind());
    Permanent permanent = new Permanent("no");
    assertEquals(Outcome.Kind.DEAD_LETTERED, job().run(failing(WELCOME, permanent)).kind());
    Failure refused = new Failure(Optional.of(SEVEN), refusal);
    assertEquals(List.of(refused, refused, new Failure(Optional.of(SEVEN), permanent)), failures);
  }

  @Test
  void aKindWithoutAHookAlsoEndsAtItsLastAttempt() {
    Router router =
        new Router()
            .on(WELCOME.attempts(2), (job, welcome) -> new AssertionError(job.isLastAttempt()));
    assertEquals("false", job().run(router).failure().getMessage());
    Outcome last = job().attempt(2).run(router);
    assertEquals("true", last.failure().getMessage());
    assertEquals(Outcome.Kind.DEAD_LETTERED, last.kind());
  }

  @Test
  void aSnoozeUsesNoAttemptAndRetryAfterKeepsItsDelayButCounts() {
    Kind<Welcome> kind = WELCOME.attempts(2).backoff(Duration.ofHours(1));
    Router snoozing = failing(kind, new Snooze(SECOND));
    assertEquals(Outcome.Kind.SNOOZED, job().attempt(2).run(snoozing).kind());
    Router retrying = failing(kind, new RetryAfter(SECOND, "busy"));
    assertEquals(SECOND, job().run(retrying).delay());
    assertEquals(Outcome.Kind.DEAD_LETTERED, job().attempt(2).run(retrying).kind());
  }

  @Test
  void aJobWhoseAttemptsWereUsedByCrashesRunsOnlyTheHook() {
    Outcome outcome = job().attempt(3).run(failing(WELCOME.attempts(2), refusal));
    assertEquals(Outcome.Kind.DEAD_LETTERED, outcome.kind());
    assertInstanceOf(JobCrashedException.class, failures.get(0).error());
    assertEquals(Optional.of(SEVEN), failures.get(0).argument());
  }

  @Test
  void onlyACrashTakesTheSecondAttemptFromAJob() {
    assertTrue(runsAgain(WELCOME.attempts(1), 0, AttemptEnd.ATTEMPT_END_NACKED));
    assertFalse(runsAgain(WELCOME.attempts(1), 0, AttemptEnd.ATTEMPT_END_LOST));
    assertFalse(runsAgain(WELCOME, 2, AttemptEnd.ATTEMPT_END_LOST));
    assertTrue(runsAgain(WELCOME, 2, AttemptEnd.ATTEMPT_END_NACKED));
    assertTrue(runsAgain(WELCOME, 2, AttemptEnd.ATTEMPT_END_UNSPECIFIED));
    assertTrue(runsAgain(WELCOME.attempts(2), 3, AttemptEnd.ATTEMPT_END_LOST));
  }

  /** Whether the hook of a second attempt gets the handler's own error. */
  private boolean runsAgain(Kind<Welcome> kind, int queueAttempts, AttemptEnd previous) {
    bbq.v1.Delivery.Builder wire =
        bbq.v1.Delivery.newBuilder()
            .setReceipt("r")
            .setAttempt(2)
            .setLastAttempt(queueAttempts == 2)
            .setPreviousAttempt(previous);
    Delivery job =
        new Delivery(
            wire.setMessage(kind.message(SEVEN).wire()).build(), job().delivery().origin());
    Internal.run(job, failing(kind, refusal), new WorkOptions());
    return failures.removeLast().error() == refusal;
  }

  @Test
  void aLongProgressIsCutBetweenCharacters() {
    TestDelivery job = TestDelivery.of(Message.of("").id("a"));
    job.delivery().reportProgress("a" + "😀".repeat(300));
    assertEquals("a" + "😀".repeat(255), new String(job.progress(), UTF_8));
    job.delivery().reportProgress(new byte[1025]);
    assertEquals(1024, job.progress().length);
  }

  @Test
  void aCancelledOrLostJobHasNoHookAndNoDeadLetter() {
    Router router = failing(WELCOME.attempts(1), refusal);
    assertEquals(Outcome.Kind.NACKED, job().requestCancel().run(router).kind());
    TestDelivery lost = job();
    lost.delivery().markLost("its lease is lost");
    assertEquals(Outcome.Kind.UNSETTLED, lost.run(router).kind());
    assertEquals(List.of(), failures);
  }

  @Test
  void middlewareSeesTheErrorBeforeItIsFinal() {
    WorkOptions forgiving =
        new WorkOptions()
            .middleware((job, next) -> {
              assertSame(refusal, assertThrows(IOException.class, () -> next.handle(job)));
            });
    Router router = failing(WELCOME.attempts(1), refusal);
    assertEquals(Outcome.Kind.ACKED, job().run(router, forgiving).kind());
    assertEquals(List.of(), failures);
  }

  @Test
  void aHookThatThrowsOrHangsDoesNotPreventTheDeadLetter() {
    List<KindHandler.FailureHook<Welcome>> hooks =
        List.of(
            (job, welcome, error) -> {
              throw new AssertionError("broken");
            },
            (job, welcome, error) -> new CountDownLatch(1).await());
    for (KindHandler.FailureHook<Welcome> hook : hooks) {
      Router router =
          new Router(new KindAttempt.Limits(SECOND, Duration.ofMillis(50)))
              .on(WELCOME.attempts(1), (job, welcome) -> refusal, hook);
      Outcome outcome = job().run(router);
      assertEquals(Outcome.Kind.DEAD_LETTERED, outcome.kind());
      assertSame(refusal, outcome.failure());
    }
  }

  @Test
  void aTimeoutStopsTheHandlerAndFailsTheAttemptHoweverTheHandlerEnds() {
    List<KindHandler.Async<Welcome>> endings =
        List.of(
            (job, welcome) -> "late success",
            (job, welcome) -> new Snooze(SECOND),
            (job, welcome) -> new Permanent("interrupted"));
    for (KindHandler.Async<Welcome> ending : endings) {
      CompletableFuture<Boolean> wasAsked = new CompletableFuture<>();
      Router router =
          new Router()
              .on(
                  WELCOME.timeout(Duration.ofMillis(20)),
                  (job, welcome) -> {
                    assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
                    wasAsked.complete(job.isCancelRequested());
                    return ending.start(job, welcome);
                  });
      Outcome outcome = job().run(router);
      assertTrue(wasAsked.getNow(false));
      assertEquals(Outcome.Kind.NACKED, outcome.kind());
      assertEquals(
          "the kind \"welcome\" exceeded its timeout of 20 ms", outcome.failure().getMessage());
    }
  }

  @Test
  void theHookOfATimedOutJobIsNotAskedToStop() {
    CompletableFuture<Boolean> wasAsked = new CompletableFuture<>();
    Router router =
        new Router()
            .on(
                WELCOME.attempts(1).timeout(Duration.ofMillis(20)),
                (job, welcome) -> {
                  while (!job.isCancelRequested()) {
                    Thread.onSpinWait();
                  }
                },
                (job, welcome, error) ->
                    wasAsked.complete(job.isCancelRequested() || Thread.interrupted()));
    assertEquals(Outcome.Kind.DEAD_LETTERED, job().run(router).kind());
    assertFalse(wasAsked.getNow(true));
  }

  @Test
  void aResultIsJsonEvenIfItIsAString() {
    Map<Object, String> encodings = Map.of("hi", "\"hi\"", new Address("a"), "{\"city\":\"a\"}");
    encodings.forEach((value, json) -> {
      TestDelivery job = TestDelivery.of(WELCOME.message(SEVEN).id("a"));
      job.run(
          new Router()
              .on(
                  WELCOME.timeout(Duration.ofHours(1)),
                  (running, welcome) -> CompletableFuture.completedFuture(value)));
      assertEquals(json, new String(job.result(), UTF_8));
    });
  }

  /** Returns a router whose handler throws, and whose hook adds to {@link #failures}. */
  private Router failing(Kind<Welcome> kind, Exception thrown) {
    return new Router()
        .on(
            kind,
            (job, welcome) -> thrown,
            (job, welcome, error) -> {
              assertFalse(job.isSettled());
              failures.add(new Failure(welcome, error));
            });
  }

  private static TestDelivery job() {
    return TestDelivery.of(WELCOME.message(SEVEN));
  }

  private static TestDelivery call(String body) {
    return TestDelivery.of(Message.of(body.replace('\'', '"')).kind("welcome"));
  }

  private static <T> T received(Class<T> type, String body) {
    List<T> arguments = new ArrayList<>();
    Router router =
        new Router().on(Kind.of("welcome", type), (job, argument) -> arguments.add(argument));
    assertEquals(Outcome.Kind.ACKED, call(body).run(router).kind(), body);
    return arguments.get(0);
  }
}
