package bbq.client;

import java.util.concurrent.Executor;
import java.util.function.BooleanSupplier;

/**
 * Runs a sequence of steps on one pool thread at a time. Steps complete futures, so application callbacks run
 * on that thread too.
 *
 * <p>A callback may block on work that only later steps can finish. To avoid that deadlock, every blocking
 * method of the client first calls {@link #handOff}, which moves the remaining steps to another thread.
 */
final class SerialRunner implements Runnable {
  /**
   * The runner of the current thread. Runners nest via {@code outer} when a shut-down pool runs tasks inline.
   */
  private static final ThreadLocal<SerialRunner> CURRENT = new ThreadLocal<>();

  private final Executor threads;
  private final BooleanSupplier step;
  private SerialRunner outer;
  /** Accessed only by the runner's own thread. */
  private boolean handedOff;

  private SerialRunner(Executor threads, BooleanSupplier step) {
    this.threads = threads;
    this.step = step;
  }

  /**
   * Runs {@code step} until it returns false. A step must finish updating shared state before it runs a
   * callback.
   */
  static void start(Executor threads, BooleanSupplier step) {
    threads.execute(new SerialRunner(threads, step));
  }

  /** Moves every runner of the current thread to another thread. Call this before blocking. */
  static void handOff() {
    for (SerialRunner runner = CURRENT.get(); runner != null; runner = runner.outer) {
      if (!runner.handedOff) {
        runner.handedOff = true;
        start(runner.threads, runner.step);
      }
    }
  }

  @Override
  public void run() {
    outer = CURRENT.get();
    CURRENT.set(this);
    try {
      boolean more = true;
      while (more && !handedOff) {
        more = step.getAsBoolean();
      }
    } finally {
      CURRENT.set(outer);
    }
  }
}
