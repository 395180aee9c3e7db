package bbq.client;

import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/** The function that a worker runs for each message. */
@FunctionalInterface
public interface Handler {
  /**
   * Handles one message. The message is acked when this method returns, and nacked when it throws.
   * {@link Permanent} dead-letters it, {@link RetryAfter} sets the retry delay, and {@link Snooze}
   * postpones it, also as the cause of another exception. Returning with the thread's interrupt
   * flag set is a failure. If the handler settles the message itself, the worker does nothing more.
   *
   * <p>The thread is interrupted if the lease is lost, or if the worker's grace period ends.
   * Returning or throwing then settles nothing: the message is redelivered, unless the handler has
   * settled it itself. The handler keeps its slot until it returns.
   *
   * <p>The thread is also interrupted by {@link Client#cancelMessage}; see {@link
   * Delivery#isCancelRequested}. Then the lease goes on for up to the server's {@code
   * broker.cancel_grace_ms}, and a failure ends the message as cancelled. A handler that finishes
   * its work anyway clears the interrupt flag and returns, and the message is acked.
   */
  void handle(Delivery job) throws Exception;

  /**
   * A handler with a result. If that is a {@link Future} or a {@link CompletionStage}, the worker
   * waits for it, and its outcome settles the message. An interrupt cancels the future. An
   * exception as the result counts as thrown. Work that the worker cannot wait for, such as a
   * thread, a {@link Runnable} or a reactive publisher, is a failure. The same goes for the
   * contents of a collection, map, array or {@code Optional}.
   *
   * <p>Any other value, or the value of the future or {@code Optional}, goes to {@link
   * Delivery#setResult} unless it is null or contains futures.
   *
   * <p>As the subtype, it wins overload resolution for every lambda whose body is an expression. So
   * {@code client.work(queue, job -> sendAsync(job))} cannot discard the future. The price is that
   * a call to a void method needs braces: <code>job -&gt; { send(job); }</code>.
   */
  @FunctionalInterface
  interface Async extends Handler {
    /** Starts handling one message, and returns the future of that work. */
    Object start(Delivery job) throws Exception;

    @Override
    default void handle(Delivery job) throws Exception {
      Object result = Endings.await(start(job));
      if (result != null) {
        job.setResult(result);
      }
    }
  }
}
