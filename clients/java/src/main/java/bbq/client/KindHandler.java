package bbq.client;

import java.util.Optional;
import tools.jackson.databind.node.StringNode;

/**
 * The function that a worker runs for each job of a {@link Kind}; see {@link Router#on(Kind,
 * KindHandler)}.
 *
 * @param <T> the argument of a job
 */
@FunctionalInterface
public interface KindHandler<T> {
  /** Handles one job. Returning, throwing and interrupts are as in {@link Handler#handle}. */
  void handle(Delivery job, T argument) throws Exception;

  /**
   * A handler with a result or a future, like {@link Handler.Async}. A returned {@code String} is
   * stored as JSON too, so that a caller in Python or TypeScript can read the result.
   *
   * @param <T> the argument of a job
   */
  @FunctionalInterface
  interface Async<T> extends KindHandler<T> {
    /** Starts handling one job, and returns its result or the future of that work. */
    Object start(Delivery job, T argument) throws Exception;

    @Override
    default void handle(Delivery job, T argument) throws Exception {
      Object result = Endings.await(start(job, argument));
      if (result != null) {
        job.setResult(result instanceof String text ? StringNode.valueOf(text) : result);
      }
    }
  }

  /**
   * Called when a job has failed for good, before the job becomes a dead letter: at the last
   * attempt, after {@link Permanent}, or for a body that is not a call.
   *
   * <p>The hook is missed if the server ends the job: at a cancel, an expiry, or a crash in the
   * last attempt that the queue allows. The hook is repeated if the worker dies before the dead
   * letter is stored.
   *
   * @param <T> the argument of a job
   */
  @FunctionalInterface
  interface FailureHook<T> {
    /**
     * Runs on a thread of its own, which is interrupted after 60 s. An exception is only logged.
     *
     * @param argument empty if it could not be parsed, and for {@code Void}
     * @param error what the handler, inside its middleware, has thrown; or a {@link
     *     JobTimeoutException} or {@link JobCrashedException}
     */
    void onFailure(Delivery job, Optional<T> argument, Throwable error) throws Exception;
  }
}
