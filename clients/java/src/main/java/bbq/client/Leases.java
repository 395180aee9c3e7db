package bbq.client;

import bbq.v1.ReceiptFailure;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.LongSupplier;

/**
 * Tracks the leases of one subscription, and extends each at half its duration until its message is settled.
 *
 * <p>Invariant: an expired lease is removed and its delivery marked as lost. All times are nanoseconds of the
 * monotonic clock, because the server's wall clock may differ from ours.
 */
final class Leases {
  /** The shortest lease that the server grants. */
  static final Duration LEASE_MIN = Duration.ofSeconds(1);

  /** Makes the Extend call. */
  interface Extender {
    List<ReceiptFailure> extend(List<String> receipts, Duration length);
  }

  private static final class Lease {
    final Delivery delivery;
    long expiresAt;
    long extendAt;

    Lease(Delivery delivery, long now, long duration) {
      this.delivery = delivery;
      renew(now, duration);
    }

    void renew(long now, long duration) {
      expiresAt = now + duration;
      extendAt = now + duration / 2;
    }

    /** A lease with a settlement in flight never expires here: the server's response decides. */
    boolean isExpired(long now) {
      return expiresAt <= now && !delivery.isSettled();
    }
  }

  private final Extender extender;
  private final ScheduledExecutorService timer;
  private final Executor calls;
  private final LongSupplier clock;
  /** Keyed by receipt, in delivery order. */
  private final Map<String, Lease> held = new LinkedHashMap<>();
  /** The lease duration: the requested one or the longest seen, whichever is greater. */
  private long length;
  private ScheduledFuture<?> tickTask;
  private long nextTickAt = Long.MAX_VALUE;

  /** {@code length} is the requested lease duration, or null for the queue's. */
  Leases(Extender extender, Duration length, ScheduledExecutorService timer, Executor calls,
      LongSupplier clock) {
    this.extender = extender;
    this.length = (length == null ? LEASE_MIN : length).toNanos();
    this.timer = timer;
    this.calls = calls;
    this.clock = clock;
  }

  /** Tracks a lease that expires {@code remaining} from now; null means the current lease duration. */
  synchronized void hold(Delivery delivery, Duration remaining) {
    long duration = remaining == null ? length : remaining.toNanos();
    length = Math.max(length, duration);
    Lease lease = new Lease(delivery, clock.getAsLong(), duration);
    held.put(delivery.receipt(), lease);
    scheduleTick(lease.extendAt);
  }

  synchronized void release(String receipt) {
    held.remove(receipt);
  }

  /** Whether the lease is tracked and has not expired. */
  synchronized boolean holds(String receipt) {
    Lease lease = held.get(receipt);
    return lease != null && !lease.isExpired(clock.getAsLong());
  }

  synchronized boolean isEmpty() {
    return held.isEmpty();
  }

  synchronized List<String> receipts() {
    return List.copyOf(held.keySet());
  }

  /** Records a successful Extend call that started at {@code since}. */
  synchronized void extended(String receipt, long since, Duration duration) {
    Lease lease = held.get(receipt);
    if (lease != null) {
      lease.renew(since, duration.toNanos());
      scheduleTick(lease.extendAt);
    }
  }

  /** Records that a stream opened at {@code since} has resumed the session, which renews every lease. */
  synchronized void resumed(long since) {
    for (Lease lease : held.values()) {
      if (lease.expiresAt < since + length) {
        lease.renew(since, length);
      }
    }
  }

  /** Stops tracking these leases and marks their deliveries as lost. */
  void markLost(Collection<String> receipts) {
    List<Delivery> lost = new ArrayList<>();
    synchronized (this) {
      for (String receipt : receipts) {
        Lease lease = held.remove(receipt);
        if (lease != null) {
          lost.add(lease.delivery);
        }
      }
    }
    lost.forEach(Delivery::markLost);
  }

  /** Drops expired leases, and extends in one call all that are due or nearly due. */
  void tick() {
    long now = clock.getAsLong();
    List<String> expired = new ArrayList<>();
    List<String> due = new ArrayList<>();
    long duration;
    synchronized (this) {
      nextTickAt = Long.MAX_VALUE;
      duration = length;
      held.forEach((receipt, lease) -> {
        if (lease.isExpired(now)) {
          expired.add(receipt);
        } else if (lease.extendAt <= now + duration / 8) {
          due.add(receipt);
          lease.extendAt = now + duration / 2;
        }
      });
    }
    markLost(expired);
    scheduleNextTick();
    if (!due.isEmpty()) {
      extend(due, now, duration);
    }
  }

  /** The server starts the new lease after {@code now}, so counting from {@code now} is conservative. */
  private void extend(List<String> due, long now, long duration) {
    try {
      markLost(
          extender.extend(due, Duration.ofNanos(duration)).stream().map(ReceiptFailure::getReceipt).toList());
      due.forEach(receipt -> extended(receipt, now, Duration.ofNanos(duration)));
    } catch (BbqException failed) {
      long retryAt = clock.getAsLong() + duration / 8;
      synchronized (this) {
        due.stream().map(held::get).filter(lease -> lease != null).forEach(lease -> lease.extendAt = retryAt);
      }
      scheduleNextTick();
    }
  }

  private synchronized void scheduleNextTick() {
    for (Lease lease : held.values()) {
      scheduleTick(lease.delivery.isSettled() ? lease.extendAt : Math.min(lease.extendAt, lease.expiresAt));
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
    try {
      tickTask =
          timer.schedule(() -> calls.execute(this::tick), at - clock.getAsLong(), TimeUnit.NANOSECONDS);
    } catch (RejectedExecutionException closed) {
      // The client is closed, and so are its subscriptions.
      nextTickAt = Long.MAX_VALUE;
    }
  }
}
