package bbq.client;

import java.time.Duration;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The background threads, which all clients share. They are daemons and end when they are idle, so
 * a client owns no thread that it could leak.
 *
 * <p>Invariant: whatever escapes from one of these threads is a fatal error. The lost task may have
 * belonged to any session, so the error ends every worker and subscription that is open.
 */
final class Threads {
  private static final long IDLE_SECONDS = 10;

  private static final ExecutorService CALLS = pool(named("bbq-call"));
  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, named("bbq-timer"));

  static {
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(IDLE_SECONDS, TimeUnit.SECONDS);
    TIMER.allowCoreThreadTimeOut(true);
  }

  /** The latest fatal error, and how many there have been. The JVM reuses OutOfMemoryErrors. */
  private static volatile Throwable fatalError;

  private static volatile long fatalErrors;

  private Threads() {}

  /** Records an error that has interrupted the client's own code. It needs no free memory. */
  static synchronized void reportFatal(Throwable error) {
    fatalError = error;
    fatalErrors++;
  }

  /**
   * Reports the {@link Error} among the causes of a failure, which gRPC has caught on its threads.
   */
  static void reportFatalCause(Throwable failure) {
    for (Throwable cause : Failures.chain(failure)) {
      if (cause instanceof VirtualMachineError || cause instanceof LinkageError) {
        reportFatal(cause);
        return;
      }
    }
  }

  static long fatalErrors() {
    return fatalErrors;
  }

  /**
   * Returns the latest fatal error if {@link #fatalErrors} has risen above {@code count}, or null.
   */
  static Throwable fatalErrorSince(long count) {
    return fatalErrors > count ? fatalError : null;
  }

  /** Runs a task that may block. */
  static void run(Runnable task) {
    CALLS.execute(task);
  }

  /** Schedules a task that must not block. */
  static Future<?> after(Duration delay, Runnable task) {
    Runnable reporting =
        () -> {
          try {
            task.run();
          } catch (RuntimeException | Error error) {
            // The timer would only store the error in a future that nobody reads.
            reportFatal(error);
            Thread timer = Thread.currentThread();
            timer.getUncaughtExceptionHandler().uncaughtException(timer, error);
          }
        };
    return TIMER.schedule(reporting, delay.toNanos(), TimeUnit.NANOSECONDS);
  }

  /**
   * Returns a pool for a worker's handlers. Its threads have the caller's context class loader.
   * They are platform threads, because the JVM never preempts a virtual thread: one computing
   * handler for each core would stall all other handlers, whose timeouts keep running.
   */
  static ExecutorService forHandlers() {
    return pool(named("bbq-handler"));
  }

  /** The JVM reveals its shutdown only by refusing to change the hooks. This thread is not one. */
  static boolean isJvmExiting() {
    try {
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException exiting) {
      return true;
    }
  }

  private static ExecutorService pool(ThreadFactory factory) {
    return new ThreadPoolExecutor(
        0, Integer.MAX_VALUE, IDLE_SECONDS, TimeUnit.SECONDS, new SynchronousQueue<>(), factory);
  }

  private static ThreadFactory named(String name) {
    ClassLoader loader = Thread.currentThread().getContextClassLoader();
    AtomicLong count = new AtomicLong();
    return task -> {
      Thread thread =
          platformThread(() -> {
            try {
              task.run();
            } catch (RuntimeException | Error error) {
              reportFatal(error);
              throw error;
            }
          });
      thread.setPriority(Thread.NORM_PRIORITY);
      thread.setName(name + "-" + count.incrementAndGet());
      thread.setDaemon(true);
      thread.setContextClassLoader(loader);
      return thread;
    };
  }

  /** The thread inherits no thread-local values from whoever happens to need it first. */
  private static Thread platformThread(Runnable task) {
    return new Thread(null, task, "bbq", 0, false);
  }
}
