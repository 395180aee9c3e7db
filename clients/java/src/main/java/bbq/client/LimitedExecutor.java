package bbq.client;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.Executor;

/**
 * Runs tasks in order on a limited number of the shared threads. With a limit of 1 it completes the
 * futures that the application sees, so that a callback which blocks cannot hold up calls.
 */
final class LimitedExecutor implements Executor {
  private static final ThreadLocal<LimitedExecutor> CURRENT = new ThreadLocal<>();

  private final int threadsMax;
  private final Deque<Runnable> tasks = new ArrayDeque<>();
  private int threads;

  LimitedExecutor(int threadsMax) {
    this.threadsMax = threadsMax;
  }

  /** The task must not throw. */
  @Override
  public synchronized void execute(Runnable task) {
    tasks.add(task);
    if (threads < threadsMax) {
      threads++;
      Threads.run(this::runTasks);
    }
  }

  /** Whether the caller is one of this executor's tasks. */
  boolean isCurrent() {
    return CURRENT.get() == this;
  }

  private void runTasks() {
    CURRENT.set(this);
    for (Runnable task = next(); task != null; task = next()) {
      task.run();
    }
    CURRENT.remove();
  }

  private synchronized Runnable next() {
    if (tasks.isEmpty()) {
      threads--;
    }
    return tasks.poll();
  }
}
