package bbq.client;

import java.time.Duration;

/**
 * When a call gives up. A deadline that the application has set is absolute. The default one counts only
 * time without progress, so that a large message can cross a slow link.
 *
 * @param end in the time of {@code System.nanoTime}
 */
record Deadline(Timeout timeout, long end) {
  enum Kind { ABSOLUTE, SINCE_PROGRESS }

  /** A deadline that has not started yet. */
  record Timeout(Duration length, Kind kind) {
    /** Keeps the arithmetic on nanoseconds from overflowing. */
    private static final Duration LENGTH_MAX = Duration.ofDays(36_500);
    static final Timeout DEFAULT = new Timeout(Client.DEADLINE, Kind.SINCE_PROGRESS);

    Timeout {
      length = length.compareTo(LENGTH_MAX) > 0 ? LENGTH_MAX : length;
    }

    static Timeout absolute(Duration length) {
      return new Timeout(length, Kind.ABSOLUTE);
    }

    Timeout plus(Duration more) {
      return new Timeout(length.plus(more), kind);
    }

    Deadline start() {
      return new Deadline(this, System.nanoTime() + length.toNanos());
    }
  }

  /** Progress is seen per connection, so a call's own size bounds how long other calls can keep it going. */
  private static final long SLOWEST_BYTES_PER_SECOND = 2 * 1024;

  /** Returns an absolute deadline. */
  static Deadline after(Duration length) {
    return Timeout.absolute(length).start();
  }

  /** Returns the remaining time; at least a nanosecond. */
  Duration left() {
    return Duration.ofNanos(Math.max(end - System.nanoTime(), 1));
  }

  boolean hasPassed() {
    return end - System.nanoTime() <= 0;
  }

  /** Returns the deadline that applies after progress at {@code movedAt}. */
  Deadline renewedAt(long movedAt) {
    long renewed = movedAt + timeout.length().toNanos();
    return timeout.kind() == Kind.SINCE_PROGRESS && renewed - end > 0 ? new Deadline(timeout, renewed) : this;
  }

  /** Returns the absolute deadline beyond which no progress extends a call that moves this many bytes. */
  Deadline limitFor(long bytes) {
    long seconds = timeout.kind() == Kind.ABSOLUTE ? 0 : bytes / SLOWEST_BYTES_PER_SECOND;
    Duration extra = Duration.ofSeconds(seconds);
    return new Deadline(Timeout.absolute(timeout.length().plus(extra)), end + extra.toNanos());
  }

  /** Returns a deadline that ends no earlier than either of the two, whatever the progress. */
  Deadline atLeast(Deadline other) {
    Timeout renewal = timeout.kind() == Kind.SINCE_PROGRESS ? timeout : other.timeout;
    return new Deadline(renewal, other.end - end > 0 ? other.end : end);
  }

  /** Returns the earlier of the two. */
  Deadline atMost(Deadline limit) {
    return limit.end - end < 0 ? limit : this;
  }
}
