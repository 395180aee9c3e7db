package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.Feed;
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

/** What a subscription hands out and keeps, whatever becomes of its stream. */
@Timeout(300)
class SubscriptionTest {
  private static final Duration BOUND = Duration.ofSeconds(60);

  @Test
  void aMessageThatWasLostBeforeItWasHandedOutIsNotHandedOut() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      Feed feed = Server.soon(server.feeds);
      feed.deliver("r1", "r2");
      Delivery first = subscription.next(BOUND).orElseThrow();
      CountDownLatch lost = new CountDownLatch(1);
      first.whenLost(lost::countDown);
      feed.lose("r1", "r2");
      assertTrue(lost.await(60, TimeUnit.SECONDS));
      feed.deliver("r3");
      assertEquals("r3", subscription.next(BOUND).orElseThrow().text());
    }
  }

  @Test
  void nothingIsHandedOutBeforeTheAckOfARedeliveredMessageIsAnswered() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      Server.soon(server.feeds).answer().onNext(SubscribeResponse.newBuilder()
          .addDeliveries(Server.delivery("r1", BOUND).toBuilder().setAttempt(2))
          .addDeliveries(Server.delivery("r2", BOUND))
          .build());
      CompletableFuture<Void> acked = subscription.next(BOUND).orElseThrow().ackAsync();
      subscription.next(BOUND).orElseThrow();
      assertTrue(acked.isDone());
    }
  }

  @Test
  void aClosedSubscriptionKeepsWhatWasHandedOutUntilItIsSettled() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      Subscription subscription = client.subscribe("q");
      Feed first = Server.soon(server.feeds);
      first.deliver("r1", "r2");
      Delivery taken = subscription.next(BOUND).orElseThrow();
      subscription.close();
      NackRequest unstarted = Server.soon(server.nacks);
      assertTrue(unstarted.getUnstarted());
      assertEquals(List.of("r2"), unstarted.getReceiptsList());
      Feed second = Server.soon(server.feeds);
      assertTrue(second.request().getClosing());
      // It is opened again as long as the message is held.
      second.end(Status.UNAVAILABLE);
      SubscribeRequest third = Server.soon(server.feeds).request();
      assertEquals(List.of("r1"), third.getReceiptsList());
      assertEquals(first.request().getSession(), third.getSession());
      taken.ack();
      assertEquals(List.of("r1"), Server.soon(server.acks).getReceiptsList());
      assertTrue(subscription.next(BOUND).isEmpty());
    }
  }

  @Test
  void closingTheClientGivesBackWhatWasNotHandedOut() throws Exception {
    try (Server server = Server.scripted()) {
      Client client = server.client();
      Subscription subscription = client.subscribe("q");
      Server.soon(server.feeds).deliver("r1", "r2");
      subscription.next(BOUND).orElseThrow();
      client.close();
      assertEquals(List.of("r2"), Server.soon(server.nacks).getReceiptsList());
    }
  }
}
