package bbq.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.Collection;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.function.BooleanSupplier;

/**
 * Waits for futures and monitors until a deadline. No method clears the thread's interrupt flag.
 */
final class Waits {
  /** gRPC cuts a deadline to 100 years. */
  static final Deadline NEVER = Deadline.after(Long.MAX_VALUE, NANOSECONDS);

  private Waits() {}

  static Deadline deadline(Duration fromNow) {
    return Deadline.after(NANOSECONDS.convert(fromNow), NANOSECONDS);
  }

  static Duration left(Deadline deadline) {
    return Duration.ofNanos(deadline.timeRemaining(NANOSECONDS));
  }

  /** Returns whether the future is done. It is not if the deadline or an interrupt came first. */
  static boolean untilDone(CompletableFuture<?> future, Deadline deadline) {
    try {
      future.get(deadline.timeRemaining(NANOSECONDS), NANOSECONDS);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    } catch (ExecutionException | TimeoutException unsuccessful) {
      // The caller reads the outcome from the future.
    }
    return future.isDone();
  }

  static boolean untilAllDone(
      Collection<? extends CompletableFuture<?>> futures, Deadline deadline) {
    return untilDone(
        CompletableFuture.allOf(futures.toArray(CompletableFuture<?>[]::new)), deadline);
  }

  /** Returns the future's result, or throws its exception without a wrapper. */
  static <T> T result(CompletableFuture<T> future, Deadline deadline) {
    if (!untilDone(future, deadline)) {
      throw Thread.currentThread().isInterrupted()
          ? CallException.interrupted()
          : CallException.deadlineExceeded();
    }
    if (future.handle((value, error) -> error).join() instanceof BbqException error) {
      throw error;
    }
    return future.join();
  }

  /**
   * Waits on {@code monitor}, which the caller holds, and returns whether the condition came true.
   */
  static boolean until(Object monitor, BooleanSupplier condition, Deadline deadline)
      throws InterruptedException {
    while (!condition.getAsBoolean()) {
      if (deadline.isExpired()) {
        return false;
      }
      NANOSECONDS.timedWait(monitor, deadline.timeRemaining(NANOSECONDS));
    }
    return true;
  }

  /** Like {@link #until}, for the steps of a shutdown, which an interrupt must not skip. */
  static boolean uninterruptibly(Object monitor, BooleanSupplier condition, Deadline deadline) {
    boolean wasInterrupted = false;
    try {
      while (true) {
        try {
          return until(monitor, condition, deadline);
        } catch (InterruptedException interrupted) {
          wasInterrupted = true;
        }
      }
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }
}
