package bbq.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.testing.Outcome;
import bbq.client.testing.Outcome.Kind;
import bbq.client.testing.TestDelivery;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/** Tests the choice of a handler by kind. */
class RouterTest {
  private final Router router = new Router()
      .on("greet", job -> CompletableFuture.completedFuture("hello"))
      .on("refuse", job -> CompletableFuture.failedFuture(new Permanent("no")));

  @Test
  void resultsAndFailuresPassThrough() {
    TestDelivery greeting = TestDelivery.of(Message.of("").id("a").kind("greet"));
    assertEquals(Kind.ACKED, greeting.run(router).kind());
    assertEquals("hello", new String(greeting.result(), UTF_8));
    assertEquals(Kind.DEAD_LETTERED, afterHours(0, Message.of("").kind("refuse")).kind());
  }

  @Test
  void aKindCannotHaveTwoHandlers() {
    assertThrows(IllegalArgumentException.class, () -> router.on("greet", job -> {}));
  }

  @Test
  void anUnknownKindIsSnoozedUntilADayAfterItWasDue() {
    Message unknown = Message.of("").kind("new");
    assertEquals(Duration.ofMinutes(5), afterHours(23, unknown).delay());
    assertEquals(Kind.SNOOZED, afterHours(25, unknown.delay(Duration.ofHours(2))).kind());
    assertEquals(Duration.ofSeconds(5), afterHours(25, unknown.deliverAt(Instant.now().plusSeconds(3600))).delay());
    Outcome late = afterHours(25, unknown);
    assertEquals(Kind.NACKED, late.kind());
    assertTrue(late.reason().contains("\"new\"; add one with Router.on"), late.reason());
  }

  private Outcome afterHours(int hours, Message message) {
    return TestDelivery.of(message).publishedAt(Instant.now().minus(Duration.ofHours(hours))).run(router);
  }
}
