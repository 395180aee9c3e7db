package bbq.client;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.OptionalLong;
import java.util.function.IntSupplier;
import java.util.function.Predicate;

/**
 * The deliveries that a subscription has received and not yet handed out, in order. It decides when the
 * stream must pause, and which prefetched messages go back to the queue. Not thread-safe.
 *
 * <p>All times are nanoseconds of the monotonic clock.
 */
final class DeliveryBuffer {
  /** How long a prefetched message may wait for a handler. Another worker may be idle meanwhile. */
  static final Duration WAIT_MAX = Duration.ofMillis(50);

  private record Entry(Delivery delivery, long arrivedAt) {
    boolean isLeased() {
      return !delivery.receipt().isEmpty();
    }
  }

  private final int maxInFlight;
  private final int maxPrefetch;
  private final Deque<Entry> entries = new ArrayDeque<>();
  /** The number of entries without a lease. */
  private int atMostOnce;

  /** With a {@code maxPrefetch} of 0, no message is ever overdue. */
  DeliveryBuffer(int maxInFlight, int maxPrefetch) {
    this.maxInFlight = maxInFlight;
    this.maxPrefetch = maxPrefetch;
  }

  void add(Delivery delivery, long now) {
    Entry entry = new Entry(delivery, now);
    entries.add(entry);
    atMostOnce += entry.isLeased() ? 0 : 1;
  }

  boolean isEmpty() {
    return entries.isEmpty();
  }

  int size() {
    return entries.size();
  }

  Delivery first() {
    return entries.element().delivery();
  }

  Delivery removeFirst() {
    Entry entry = entries.remove();
    atMostOnce -= entry.isLeased() ? 0 : 1;
    return entry.delivery();
  }

  void removeLeasedIf(Predicate<Delivery> condition) {
    entries.removeIf(entry -> entry.isLeased() && condition.test(entry.delivery()));
  }

  void clear() {
    entries.clear();
    atMostOnce = 0;
  }

  /** At-most-once messages get no room for a prefetch, because a crash loses all that are buffered. */
  boolean isFull() {
    return atMostOnce > maxInFlight || entries.size() - maxPrefetch > maxInFlight;
  }

  /** When the oldest leased message is overdue. Empty if there is none, or no prefetch. */
  OptionalLong overdueAt() {
    if (maxPrefetch > 0 && entries.size() > atMostOnce) {
      for (Entry entry : entries) {
        if (entry.isLeased()) {
          return OptionalLong.of(entry.arrivedAt() + WAIT_MAX.toNanos());
        }
      }
    }
    return OptionalLong.empty();
  }

  /**
   * If the oldest leased message is overdue, removes and returns all leased messages behind the first
   * {@code keep} entries. That count is computed only then, because this runs for every message.
   */
  List<Delivery> removeOverdue(IntSupplier keep, long now) {
    if (!isOverdue(now)) {
      return List.of();
    }
    // A lost message needs neither a slot nor a nack.
    removeLeasedIf(Delivery::isLost);
    List<Delivery> removed = new ArrayList<>();
    if (isOverdue(now)) {
      int kept = keep.getAsInt();
      int position = 0;
      for (Iterator<Entry> each = entries.iterator(); each.hasNext(); position++) {
        Entry entry = each.next();
        if (position >= kept && entry.isLeased()) {
          removed.add(entry.delivery());
          each.remove();
        }
      }
    }
    return removed;
  }

  private boolean isOverdue(long now) {
    OptionalLong at = overdueAt();
    return at.isPresent() && now - at.getAsLong() >= 0;
  }
}
