package bbq.client;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/**
 * Repeats a kind's last attempt until the job is evidently at fault, as a circuit breaker does for
 * the queue's last attempt. See "Limits of the queue" in docs/reference/tasks.md.
 *
 * <p>All times are from {@link System#nanoTime}.
 */
final class OutageGuard {
  /** Bounds the memory of a guard. A forgotten job only gets a further attempt. */
  private static final int REPEATED_JOBS_MAX = 10_000;

  private record FailureTimes(long first, long latest) {}

  private final int attempts;
  private final Duration maxOpen;

  /** The jobs that have failed their last attempt in this worker, by sequence number. */
  private final Map<Long, FailureTimes> repeated = new HashMap<>();

  /** The latest start of an attempt that succeeded. A job can finish after an outage has begun. */
  private long succeededAt = System.nanoTime();

  OutageGuard(int attempts, Duration maxOpen) {
    this.attempts = attempts;
    this.maxOpen = maxOpen;
  }

  synchronized void recordSuccess(Delivery job, long startedAt) {
    repeated.remove(job.sequence());
    if (startedAt - succeededAt > 0) {
      succeededAt = startedAt;
    }
  }

  /** Records the failure of a last attempt. Returns whether the job is to become a dead letter. */
  synchronized boolean isFinal(Delivery job) {
    long now = System.nanoTime();
    FailureTimes times = repeated.remove(job.sequence());
    if (times == null) {
      times = new FailureTimes(now, now);
    }
    // The server counts no failure while the circuit is open, so only a higher number shows that
    // the last one counted.
    boolean isAtFault = job.attempt() > attempts && succeededAt - times.latest() > 0;
    if (isAtFault || Duration.ofNanos(now - times.first()).compareTo(maxOpen) >= 0) {
      return true;
    }
    if (repeated.size() >= REPEATED_JOBS_MAX) {
      repeated.clear();
    }
    repeated.put(job.sequence(), new FailureTimes(times.first(), now));
    return false;
  }
}
