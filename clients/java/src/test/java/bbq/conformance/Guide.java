package bbq.conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import bbq.client.Delivery;
import bbq.client.Message;
import bbq.client.Permanent;
import bbq.client.testing.Outcome;
import bbq.client.testing.TestDelivery;
import bbq.client.testing.TestServer;
import java.time.Duration;
import java.util.function.Consumer;

/**
 * The tests of examples/guides/testing/ShipTest.java. The scenario {@code testing} runs them, and a
 * unit test compares them.
 */
final class Guide {
  private Guide() {}

  record Order(int id, int quantity) {}

  static void ship(Delivery job) {
    Order order = job.json(Order.class);
    if (order.quantity() < 1) {
      throw new Permanent("nothing to ship");
    }
    job.ackAndPublish("shipped", Message.ofJson(order));
  }

  static void withoutAServer() {
    Outcome outcome =
        TestDelivery.of(Message.ofJson(new Order(7, 1)))
            .attempt(3)
            .run(job -> {
              ship(job);
            });
    assertEquals(Outcome.Kind.ACKED, outcome.kind());
    assertEquals("shipped", outcome.published().get(0).queue());

    TestDelivery broken = TestDelivery.of("not JSON");
    assertEquals(
        Outcome.Kind.DEAD_LETTERED,
        broken
            .run(job -> {
              ship(job);
            })
            .kind());
  }

  static void withAServer(Consumer<TestServer> inspect) {
    try (TestServer server = TestServer.start()) {
      var client = server.client();
      client.ensureQueue("orders");
      client.publish("orders", Message.ofJson(new Order(7, 1)));
      Delivery job = client.receive("orders", 1, Duration.ofSeconds(30)).get(0);
      assertEquals(new Order(7, 1), job.json(Order.class));
      inspect.accept(server);
    }
  }
}
