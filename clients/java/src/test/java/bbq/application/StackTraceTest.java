package bbq.application;

import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Delivery;
import bbq.client.Handler;
import bbq.client.WorkOptions;
import bbq.client.testing.TestDelivery;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

/**
 * Tests the frames in a nack's reason. It is outside the client's package, whose frames are left
 * out.
 */
class StackTraceTest {
  @Test
  void theHandlersFrameSurvivesBetweenADeepLibraryAndDeepMiddleware() {
    WorkOptions options =
        new WorkOptions()
            .middleware((job, next) -> {
              intercept(50, job, next);
            });
    assertHasBothEnds(TestDelivery.of("x").run(job -> importOrders(), options).reason());
  }

  @Test
  void theFramesOfAThreadPoolDoNotDisplaceThoseOfTheHandler() {
    Handler.Async handler = job -> CompletableFuture.supplyAsync(StackTraceTest::importOrders);
    assertHasBothEnds(TestDelivery.of("x").run(handler).reason());
  }

  private static void assertHasBothEnds(String reason) {
    assertTrue(
        reason.length() <= 1024
            && reason.contains(".library(")
            && reason.contains(".importOrders("),
        reason);
  }

  private static void intercept(int depth, Delivery job, Handler next) throws Exception {
    if (depth == 0) {
      next.handle(job);
    } else {
      intercept(depth - 1, job, next);
    }
  }

  private static int importOrders() {
    return library(200);
  }

  private static int library(int depth) {
    if (depth == 0) {
      throw new IllegalStateException("x".repeat(2000));
    }
    return library(depth - 1);
  }
}
