package bbq.client;

import java.util.Objects;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** The function that a worker runs for each message. */
@FunctionalInterface
public interface Handler {
  /**
   * Handles one message. The message is acked when this method returns, and nacked when it throws.
   * {@link Permanent} dead-letters the message, and {@link RetryAfter} sets the retry delay. If the handler
   * settles the message itself, the worker does nothing more.
   *
   * <p><b>The work must be finished when this method returns.</b> Java accepts {@code job -> sendAsync(job)}
   * as a handler and discards the future, so the message would be acked before the work is done. Wrap such a
   * function in {@link #awaiting}.
   *
   * <p>The thread is interrupted if the lease is lost, or if the worker's grace period ends.
   */
  void handle(Delivery job) throws Exception;

  /** A handler that starts asynchronous work. */
  @FunctionalInterface
  interface Async {
    /** Starts handling one message, and returns the future of that work. */
    Future<?> start(Delivery job) throws Exception;
  }

  /**
   * Returns a handler that waits for the future of {@code handler}. The message is acked if the future
   * succeeds; its failure is treated as if the handler had thrown it. An interrupt cancels the future.
   */
  static Handler awaiting(Async handler) {
    Objects.requireNonNull(handler, "handler");
    return job -> {
      Future<?> work = handler.start(job);
      try {
        work.get();
      } catch (ExecutionException failed) {
        throw failed.getCause() instanceof Exception cause ? cause : failed;
      } catch (InterruptedException interrupted) {
        work.cancel(true);
        throw interrupted;
      }
    };
  }
}
