package bbq.client;

import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiptFailureReason;
import java.time.Duration;
import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BiFunction;
import java.util.function.Consumer;
import java.util.function.LongSupplier;

/**
 * Tracks the leases of one session. It extends them all three times per lease duration, whatever the state of
 * the stream, and marks a delivery as lost when the server says so or when its lease runs out.
 *
 * <p>All times are nanoseconds of the monotonic clock, because the server's wall clock may differ from ours.
 */
final class Leases {
  /** The shortest lease that the server grants. */
  private static final long LEASE_MIN = TimeUnit.SECONDS.toNanos(1);
  private static final long NEVER = Long.MAX_VALUE;

  private static final class Lease {
    final Delivery delivery;
    long expiresAt;
    /** Whether the application has got the delivery. */
    boolean isTaken;
    /** Whether it arrived late by our wall clock, as after a freeze, and no Extend has confirmed it yet. */
    boolean isStale;

    Lease(Delivery delivery, long expiresAt) {
      this.delivery = delivery;
      this.expiresAt = expiresAt;
    }
  }

  /** Makes the Extend call. */
  private final BiFunction<List<String>, Duration, List<ReceiptFailure>> extender;
  private final ScheduledExecutorService timer;
  private final Executor calls;
  private final LongSupplier clock;
  /** Runs, without the lock, when a stale lease may have been confirmed or given up. */
  private final Runnable onDecided;
  /** Keyed by receipt, in delivery order. */
  private final Map<String, Lease> held = new LinkedHashMap<>();
  /** The lease duration of the latest delivery. */
  private long length;
  private long extendAt = NEVER;
  private ScheduledFuture<?> tickTask;
  private long nextTickAt = NEVER;

  Leases(BiFunction<List<String>, Duration, List<ReceiptFailure>> extender, ScheduledExecutorService timer,
      Executor calls, LongSupplier clock, Runnable onDecided) {
    this.extender = extender;
    this.timer = timer;
    this.calls = calls;
    this.clock = clock;
    this.onDecided = onDecided;
  }

  /** Tracks the lease of a new delivery. */
  synchronized void hold(Delivery delivery, bbq.v1.Delivery wire) {
    long now = clock.getAsLong();
    long remaining = Times.duration(wire.getLeaseRemaining()).toNanos();
    length = Math.max(Times.duration(wire.getLeaseDuration()).toNanos(), LEASE_MIN);
    Lease lease = new Lease(delivery, now + remaining);
    lease.isStale =
        delivery.leaseExpiresAt().filter(Instant.now().plusNanos(remaining / 2)::isAfter).isPresent();
    held.put(delivery.receipt(), lease);
    extendAt = Math.min(extendAt, lease.isStale ? now : now + remaining / 3);
    scheduleTick(extendAt);
  }

  /** Whether the delivery must stay in the buffer, because another consumer may have its message. */
  synchronized boolean isStale(String receipt) {
    return held.containsKey(receipt) && held.get(receipt).isStale;
  }

  /** Records that the application gets a buffered delivery. Returns false if the lease is over. */
  synchronized boolean take(String receipt) {
    Lease lease = held.get(receipt);
    if (lease == null) {
      return false;
    }
    lease.isTaken = clock.getAsLong() < lease.expiresAt;
    if (!lease.isTaken) {
      expire(lease);
    }
    return lease.isTaken;
  }

  /** Stops extending a lease. */
  synchronized void release(String receipt) {
    held.remove(receipt);
  }

  /** Stops extending the leases of the deliveries that the application has not taken. */
  synchronized void releaseBuffered() {
    held.values().removeIf(lease -> !lease.isTaken);
  }

  /**
   * Gives up the leases without a settlement, because the subscription ends. The result completes when the
   * settlements of the others have an outcome.
   */
  synchronized CompletableFuture<Void> keepOnlySettling() {
    held.values().forEach(lease -> lease.delivery.markLost("the subscription has ended"));
    held.values().removeIf(lease -> !lease.delivery.isSettled());
    return CompletableFuture.allOf(Outstanding.futures(held.values(), lease -> lease.delivery.settlement()));
  }

  /** Stops extending the remaining leases, because the session ends. */
  synchronized void releaseAll() {
    held.clear();
  }

  /** Counts the taken deliveries that are neither settled nor lost. */
  synchronized int inProgress() {
    return (int) held.values().stream()
        .filter(lease -> lease.isTaken && !lease.delivery.isSettled() && !lease.delivery.isLost()).count();
  }

  synchronized List<String> receipts() {
    return List.copyOf(held.keySet());
  }

  /** Handles the server's report that a lease is lost. */
  synchronized void lose(ReceiptFailure failure) {
    Lease lease = held.remove(failure.getReceipt());
    ReceiptFailureReason reason = failure.getReason();
    if (lease != null) {
      lease.delivery.markLost("its lease is lost: " + ReceiptException.explain(reason));
      if (reason == ReceiptFailureReason.RECEIPT_FAILURE_REASON_EXPIRED
          || reason == ReceiptFailureReason.RECEIPT_FAILURE_REASON_TIMED_OUT) {
        refundIfBuffered(lease);
      }
    }
  }

  /**
   * Handles a lease that has run out by our clock. While a handler or a settlement is still at work, the
   * extensions go on, because a late one keeps the message from a second consumer.
   */
  private void expire(Lease lease) {
    lease.expiresAt = NEVER;
    lease.delivery.markLost("its lease is lost: no extension succeeded within its duration");
    if (!lease.delivery.isInUse()) {
      held.remove(lease.delivery.receipt());
      refundIfBuffered(lease);
    }
  }

  /** Tells the server not to count the attempt of a message that was never started. */
  private static void refundIfBuffered(Lease lease) {
    if (!lease.isTaken) {
      lease.delivery.nackAsync(Nack.notStarted());
    }
  }

  /**
   * Records that a stream which was requested at {@code sent} has taken over these leases. The server renews
   * them by the queue's current lease duration, which may have changed, so an Extend follows immediately.
   */
  synchronized void resumed(List<String> receipts, long sent) {
    if (!receipts.isEmpty()) {
      forEachHeld(receipts, lease -> lease.expiresAt = Math.max(lease.expiresAt, sent + length));
      extendAt = sent;
      scheduleTick(extendAt);
    }
  }

  private synchronized void forEachHeld(List<String> receipts, Consumer<Lease> action) {
    receipts.stream().map(held::get).filter(Objects::nonNull).forEach(action);
  }

  /** Expires and extends leases. The next tick is scheduled first, so a call that hangs delays nothing. */
  void tick() {
    long now = clock.getAsLong();
    List<String> due = List.of();
    Duration duration;
    synchronized (this) {
      held.values().stream().filter(lease -> lease.expiresAt <= now).toList().forEach(this::expire);
      if (extendAt <= now) {
        due = receipts();
        extendAt = due.isEmpty() ? NEVER : now + length / 3;
      }
      duration = Duration.ofNanos(length);
      nextTickAt = NEVER;
      scheduleTick(held.values().stream().mapToLong(lease -> lease.expiresAt).reduce(extendAt, Math::min));
    }
    onDecided.run();
    try {
      if (!due.isEmpty()) {
        extender.apply(due, duration).forEach(this::lose);
        // The server starts the new lease after `now`, so counting from there is conservative.
        forEachHeld(due, lease -> {
          lease.expiresAt = Math.max(lease.expiresAt, now + duration.toNanos());
          lease.isStale = false;
        });
        onDecided.run();
      }
    } catch (BbqException failed) {
      // A later tick tries again, or expires the leases.
    }
  }

  private void scheduleTick(long at) {
    if (at >= nextTickAt) {
      return;
    }
    if (tickTask != null) {
      tickTask.cancel(false);
    }
    nextTickAt = at;
    tickTask = timer.schedule(() -> calls.execute(this::tick), at - clock.getAsLong(), TimeUnit.NANOSECONDS);
  }
}
