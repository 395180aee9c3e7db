package bbq.client;

/** A wrapper around a worker's handler, for logging, error reporting and the like. */
@FunctionalInterface
public interface Middleware {
  /**
   * Handles one message, normally by calling {@code next.handle(job)}. That call returns or throws
   * only when the handler has really ended, after any future that it has returned. The way this
   * method ends settles the message, as described at {@link Handler#handle}, so returning without
   * that call acks it.
   */
  void around(Delivery job, Handler next) throws Exception;

  /**
   * A middleware with a result, which the worker waits for like that of a {@link Handler.Async}. It
   * does not become the message's result.
   */
  @FunctionalInterface
  interface Async extends Middleware {
    /** Starts handling one message, and returns the future of that work. */
    Object start(Delivery job, Handler next) throws Exception;

    @Override
    default void around(Delivery job, Handler next) throws Exception {
      Endings.await(start(job, next));
    }
  }
}
