package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.ServerStream;
import bbq.v1.NackRequest;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests which messages a subscription returns and keeps leased when its stream ends. */
@Timeout(300)
class SubscriptionTest {
  private static final Duration BOUND = Duration.ofSeconds(60);

  @Test
  void aBufferedMessageWithALostLeaseIsSkipped() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      ServerStream stream = Server.takeNext(server.streams);
      stream.deliver("r1", "r2");
      Delivery first = subscription.next(BOUND).orElseThrow();
      CountDownLatch lost = new CountDownLatch(1);
      first.onLost(lost::countDown);
      stream.lose("r1", "r2");
      assertTrue(lost.await(60, TimeUnit.SECONDS));
      stream.deliver("r3");
      assertEquals("r3", subscription.next(BOUND).orElseThrow().text());
    }
  }

  @Test
  void deliveryPausesUntilTheAckOfARedeliveredMessageCompletes() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      Server.takeNext(server.streams).answer().onNext(SubscribeResponse.newBuilder()
          .addDeliveries(Server.delivery("r1", BOUND).toBuilder().setAttempt(2))
          .addDeliveries(Server.delivery("r2", BOUND))
          .build());
      CompletableFuture<Void> acked = subscription.next(BOUND).orElseThrow().ackAsync();
      subscription.next(BOUND).orElseThrow();
      assertTrue(acked.isDone());
    }
  }

  @Test
  void aClosedSubscriptionKeepsTakenMessagesLeasedUntilSettled() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      ServerStream first = Server.takeNext(server.streams);
      first.deliver("r1", "r2");
      Delivery taken = subscription.next(BOUND).orElseThrow();
      subscription.close();
      NackRequest unstarted = Server.takeNext(server.nacks);
      assertTrue(unstarted.getUnstarted());
      assertEquals(List.of("r2"), unstarted.getReceiptsList());
      ServerStream second = Server.takeNext(server.streams);
      assertTrue(second.request().getClosing());
      // The stream is reopened for as long as the message is leased.
      second.end(Status.UNAVAILABLE);
      SubscribeRequest third = Server.takeNext(server.streams).request();
      assertEquals(List.of("r1"), third.getReceiptsList());
      assertEquals(first.request().getSession(), third.getSession());
      taken.ack();
      assertEquals(List.of("r1"), Server.takeNext(server.acks).getReceiptsList());
      assertTrue(subscription.next(BOUND).isEmpty());
    }
  }

  @Test
  void closingTheClientReturnsBufferedMessages() throws Exception {
    try (Server server = Server.scripted()) {
      Client client = server.client();
      Subscription subscription = client.subscribe("q");
      Server.takeNext(server.streams).deliver("r1", "r2");
      subscription.next(BOUND).orElseThrow();
      client.close();
      assertEquals(List.of("r2"), Server.takeNext(server.nacks).getReceiptsList());
    }
  }
}
