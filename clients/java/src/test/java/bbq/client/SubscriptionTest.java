package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.ServerStream;
import bbq.v1.NackRequest;
import bbq.v1.ReceiptFailureReason;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests which messages a subscription returns and keeps leased when its stream ends. */
@Timeout(300)
class SubscriptionTest {
  private static final Duration BOUND = Duration.ofSeconds(60);

  @Test
  void aBufferedMessageWithALostLeaseIsSkippedAndRefundedIfItsTimeRanOut() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      ServerStream stream = Server.takeNext(server.streams);
      stream.deliver("taken", "superseded", "expired", "timed out");
      Delivery taken = subscription.next(BOUND).orElseThrow();
      stream.lose("superseded");
      stream.lose(ReceiptFailureReason.RECEIPT_FAILURE_REASON_EXPIRED, "taken", "expired");
      assertEquals(List.of("expired"), Server.takeNext(server.nacks).getReceiptsList());
      assertTrue(taken.isLost());
      stream.lose(ReceiptFailureReason.RECEIPT_FAILURE_REASON_TIMED_OUT, "timed out");
      NackRequest refund = Server.takeNext(server.nacks);
      assertEquals(List.of("timed out"), refund.getReceiptsList());
      assertTrue(refund.getUnstarted());
      stream.deliver("new");
      assertEquals("new", subscription.next(BOUND).orElseThrow().text());
    }
  }

  @Test
  void closingTheSubscriptionOrTheClientLeavesTheSessionAndNacksNothing() throws Exception {
    for (boolean closesClient : new boolean[] {false, true}) {
      try (Server server = Server.scripted(); Client client = server.client()) {
        Subscription subscription = client.subscribe("q");
        ServerStream stream = Server.takeNext(server.streams);
        stream.deliver("r1", "r2");
        Delivery taken = subscription.next(BOUND).orElseThrow();
        (closesClient ? client : subscription).close();
        assertEquals(stream.request().getSession(), Server.takeNext(server.leaves).getSession());
        assertTrue(taken.isLost());
        assertTrue(subscription.next(BOUND).isEmpty());
        assertTrue(server.nacks.isEmpty() && server.leaves.isEmpty() && server.streams.isEmpty());
      }
    }
  }

  @Test
  void anExceptionThatLeavesForEachUsesAnAttempt() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      try (Subscription subscription = client.subscribe("q")) {
        Server.takeNext(server.streams).deliver("r1", "r2");
        assertThrows(IllegalStateException.class, () -> subscription.forEach(job -> {
          throw new IllegalStateException("poison");
        }));
      }
      NackRequest nack = Server.takeNext(server.nacks);
      assertEquals(List.of("r1"), nack.getReceiptsList());
      assertEquals("java.lang.IllegalStateException: poison", nack.getReason().split("\n")[0]);
    }
  }
}
