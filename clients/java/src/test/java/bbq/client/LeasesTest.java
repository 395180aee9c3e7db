package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.ExtendRequest;
import bbq.v1.ReceiptFailure;
import java.time.Duration;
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
  private final Leases leases = new Leases(this::extend, null, timer, work -> {}, clock::get);
  private boolean isDisconnected;

  @AfterEach
  void end() {
    timer.shutdownNow();
  }

  @Test
  void leasesAreExtendedByTheLongestDurationAndShorterOnesSooner() {
    hold("a", Duration.ofSeconds(10));
    hold("late", Duration.ofMillis(200));
    pass(Duration.ofMillis(100));
    assertEquals(List.of("late by 10"), calls);
  }

  @Test
  void leasesAreExtendedTogetherAtHalfTimeUntilReleased() {
    hold("a", Duration.ofSeconds(10));
    hold("b", Duration.ofSeconds(10));
    pass(Duration.ofSeconds(3));
    assertEquals(List.of(), calls);
    pass(Duration.ofSeconds(2));
    leases.release("a");
    pass(Duration.ofSeconds(5));
    leases.release("b");
    pass(Duration.ofSeconds(60));
    assertEquals(List.of("a b by 10", "b by 10"), calls);
  }

  @Test
  void aLeaseThatCannotBeExtendedIsLostWhenItExpires() {
    Delivery held = hold("a", Duration.ofSeconds(8));
    isDisconnected = true;
    for (int second = 1; second < 8; second++) {
      pass(Duration.ofSeconds(1));
    }
    assertEquals(5, calls.size(), calls.toString());
    assertTrue(leases.holds("a") && !held.isLost());
    pass(Duration.ofSeconds(1));
    assertTrue(!leases.holds("a") && held.isLost());
  }

  @Test
  void aNewStreamRenewsAllLeases() {
    hold("a", Duration.ofSeconds(8));
    isDisconnected = true;
    pass(Duration.ofSeconds(7));
    leases.resumed(clock.get());
    pass(Duration.ofSeconds(7));
    assertTrue(leases.holds("a"));
  }

  @Test
  void leasesAreExtendedInTimeDespiteClockSkew() throws Exception {
    for (int hours : new int[] {1, -1}) {
      try (Server server = Server.open(); Client client = server.client()) {
        server.ahead = Duration.ofHours(hours);
        long begun = System.nanoTime();
        try (Subscription subscription = client.subscribe("q")) {
          subscription.next();
          ExtendRequest extended = Server.takeNext(server.extensions);
          assertEquals(List.of("r1"), extended.getReceiptsList());
          assertEquals(Server.LEASE, Times.duration(extended.getLeaseDuration()));
          assertTrue(System.nanoTime() - begun > TimeUnit.SECONDS.toNanos(1), "at half its time");
        }
      }
    }
  }

  private Delivery hold(String receipt, Duration lease) {
    Delivery delivery = new Delivery(Server.delivery(receipt, lease), null, null, null);
    leases.hold(delivery, lease);
    return delivery;
  }

  private void pass(Duration time) {
    clock.addAndGet(time.toNanos());
    leases.tick();
  }

  private List<ReceiptFailure> extend(List<String> receipts, Duration length) {
    calls.add(String.join(" ", receipts) + " by " + length.toSeconds());
    if (isDisconnected) {
      throw CallException.connectDeadline("nowhere");
    }
    return List.of();
  }
}
