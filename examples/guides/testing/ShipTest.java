import static org.junit.jupiter.api.Assertions.assertEquals;

import bbq.client.Delivery;
import bbq.client.Message;
import bbq.client.testing.Outcome;
import bbq.client.testing.TestDelivery;
import bbq.client.testing.TestServer;
import java.time.Duration;
import org.junit.jupiter.api.Test;

/** The first test needs no server, and the second test starts one. */
class ShipTest {
  record Order(int id, int quantity) {}

  static void ship(Delivery job) {
    job.ackAndPublish("shipped", Message.ofJson(job.json(Order.class)));
  }

  @Test
  void anOrderIsShipped() {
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

  @Test
  void anOrderIsStored() {
    try (TestServer server = TestServer.start()) {
      var client = server.client();
      client.ensureQueue("orders");
      client.publish("orders", Message.ofJson(new Order(7, 1)));
      Delivery job = client.receive("orders", 1, Duration.ofSeconds(30)).get(0);
      assertEquals(new Order(7, 1), job.json(Order.class));
    }
  }
}
