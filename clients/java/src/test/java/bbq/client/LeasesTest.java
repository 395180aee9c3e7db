package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTimeoutPreemptively;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.ExtendRequest;
import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiptFailureReason;
import bbq.v1.SubscribeResponse;
import com.google.protobuf.Timestamp;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Tests when leases are extended. The test controls the clock and calls {@code tick} itself. */
class LeasesTest {
  private final AtomicLong clock = new AtomicLong();
  private final List<String> calls = new ArrayList<>();
  private final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor();
  private final Leases leases = new Leases(this::extend, timer, work -> {}, clock::get, () -> {});
  private boolean isDisconnected;
  private Duration latency = Duration.ZERO;

  @AfterEach
  void end() {
    timer.shutdownNow();
  }

  @Test
  void aLeaseThatArrivesNearlyOverIsExtendedSoonAndByItsFullDuration() {
    bbq.v1.Delivery late = Server.delivery("late", Duration.ofSeconds(10)).toBuilder()
        .setLeaseRemaining(Times.wire(Duration.ofMillis(300))).build();
    leases.hold(new Delivery(late, null, null), late);
    pass(Duration.ofMillis(100));
    assertEquals(List.of("late by 10"), calls);
  }

  @Test
  void leasesAreExtendedTogetherThreeTimesPerLeaseUntilReleased() {
    hold("a", Duration.ofSeconds(9));
    hold("b", Duration.ofSeconds(9));
    pass(Duration.ofSeconds(2));
    assertEquals(List.of(), calls);
    pass(Duration.ofSeconds(1));
    leases.release("a");
    pass(Duration.ofSeconds(3));
    leases.release("b");
    pass(Duration.ofSeconds(60));
    assertEquals(List.of("a b by 9", "b by 9"), calls);
  }

  @Test
  void aLeaseIsLostOneDurationAfterTheLastSuccessfulExtensionWasSent() {
    Delivery held = hold("a", Duration.ofSeconds(9));
    latency = Duration.ofSeconds(2);
    pass(Duration.ofSeconds(3));
    latency = Duration.ZERO;
    isDisconnected = true;
    pass(Duration.ofSeconds(6));
    assertFalse(held.isLost());
    pass(Duration.ofSeconds(1));
    assertTrue(held.isLost());
    assertEquals(List.of(), leases.receipts());
  }

  @Test
  void theLeaseOfACancelledHandlerThatGoesOnIsStillExtended() {
    Delivery held = hold("a", Duration.ofSeconds(9));
    held.onLost(why -> calls.add("cancelled"));
    pass(Duration.ofSeconds(60));
    pass(Duration.ofSeconds(3));
    assertEquals(List.of("cancelled", "a by 9", "a by 9"), calls);
  }

  @Test
  void aNewStreamRenewsItsLeases() {
    Delivery held = hold("a", Duration.ofSeconds(8));
    isDisconnected = true;
    pass(Duration.ofSeconds(7));
    leases.resumed(List.of("a"), clock.get());
    pass(Duration.ofSeconds(7));
    assertFalse(held.isLost());
  }

  @Test
  void leasesAreExtendedInTimeDespiteClockSkew() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      server.ahead = Duration.ofHours(1);
      long begun = System.nanoTime();
      try (Subscription subscription = client.subscribe("q")) {
        subscription.next();
        ExtendRequest extended = Server.takeNext(server.extensions);
        assertEquals(List.of("r1"), extended.getReceiptsList());
        assertEquals(Server.LEASE, Times.duration(extended.getLeaseDuration()));
        assertTrue(System.nanoTime() - begun > TimeUnit.SECONDS.toNanos(1), "at a third of its time");
      }
    }
  }

  @Test
  void staleDeliveriesArePassedOnInOrderAndOnlyIfAnExtensionConfirmsThem() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client();
        Subscription subscription = client.subscribe("q")) {
      server.extendFailures = List.of(ReceiptFailure.newBuilder().setReceipt("gone")
          .setReason(ReceiptFailureReason.RECEIPT_FAILURE_REASON_GONE).build());
      Server.takeNext(server.streams).answer().onNext(SubscribeResponse.newBuilder()
          .addDeliveries(withMinutesLeft("gone", 20))
          .addDeliveries(withMinutesLeft("held", -60))
          .addDeliveries(withMinutesLeft("fresh", 60))
          .build());
      assertTimeoutPreemptively(Duration.ofSeconds(60), () -> {
        assertEquals("held", subscription.next().orElseThrow().receipt());
        assertEquals("fresh", subscription.next().orElseThrow().receipt());
      });
    }
  }

  /** A delivery that was sent with an hour of its lease left. */
  private static bbq.v1.Delivery withMinutesLeft(String receipt, int minutes) {
    long ends = Instant.now().plus(Duration.ofMinutes(minutes)).getEpochSecond();
    return Server.delivery(receipt, Duration.ofHours(1)).toBuilder()
        .setLeaseExpiresAt(Timestamp.newBuilder().setSeconds(ends)).build();
  }

  private Delivery hold(String receipt, Duration lease) {
    Delivery delivery = new Delivery(Server.delivery(receipt, lease), null, null);
    leases.hold(delivery, Server.delivery(receipt, lease));
    leases.take(receipt);
    return delivery;
  }

  private void pass(Duration time) {
    clock.addAndGet(time.toNanos());
    leases.tick();
  }

  private List<ReceiptFailure> extend(List<String> receipts, Duration length) {
    calls.add(String.join(" ", receipts) + " by " + length.toSeconds());
    clock.addAndGet(latency.toNanos());
    if (isDisconnected) {
      throw CallException.connectDeadline("nowhere");
    }
    return List.of();
  }
}
