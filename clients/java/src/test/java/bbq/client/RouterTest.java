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
  private final Router router =
      new Router()
          .on("greet", job -> CompletableFuture.completedFuture("hello"))
          .on("refuse", job -> CompletableFuture.failedFuture(new Permanent("no")));

  @Test
  void resultsAndFailuresPassThrough() {
    TestDelivery greeting = TestDelivery.of(Message.of("").id("a").kind("greet"));
    assertEquals(Kind.ACKED, greeting.run(router).kind());
    assertEquals("hello", new String(greeting.result(), UTF_8));
    assertEquals(Kind.DEAD_LETTERED, afterMinutes(0, Message.of("").kind("refuse")).kind());
  }

  @Test
  void aKindCannotHaveTwoHandlers() {
    assertThrows(IllegalArgumentException.class, () -> router.on("greet", job -> {}));
  }

  @Test
  void anUnknownKindIsSnoozedUntilAnHourAfterItWasDue() {
    Message unknown = Message.of("").kind("new");
    assertEquals(Duration.ofMinutes(5), afterMinutes(55, unknown).delay());
    assertEquals(Kind.SNOOZED, afterMinutes(61, unknown.delay(Duration.ofMinutes(30))).kind());
    assertEquals(
        Duration.ofSeconds(5),
        afterMinutes(61, unknown.deliverAt(Instant.now().plusSeconds(3600))).delay());
    Outcome late = afterMinutes(61, unknown);
    assertEquals(Kind.NACKED, late.kind());
    assertTrue(late.reason().contains("\"new\"; add one with Router.on"), late.reason());
  }

  private Outcome afterMinutes(int minutes, Message message) {
    return TestDelivery.of(message)
        .publishedAt(Instant.now().minus(Duration.ofMinutes(minutes)))
        .run(router);
  }
}
