package bbq.client;

import java.lang.reflect.Proxy;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * Makes SIGTERM and SIGINT stop all workers gracefully and then exit the process with code 0.
 *
 * <p>A shutdown hook cannot do that: the JVM would exit with 143, and other hooks would close resources that
 * handlers still need. Signals are caught only while a worker runs on the main thread. Otherwise they belong
 * to a framework, and {@link Worker#onExit} applies.
 *
 * <p>A further SIGINT goes to the previous handler. A repeated SIGTERM is the same request, because a wrapper
 * often forwards one that the whole process group got.
 */
final class Signals {
  private static final List<String> NAMES = List.of("TERM", "INT");
  /** How long the program gets to exit by itself after its workers have stopped. */
  private static final long END_MS = 10_000;
  /** Extra time for the JVM's own shutdown. */
  private static final long EXIT_MS = 1_000;

  /** Maps each worker's stop function to the thread that runs the worker. */
  private static final Map<Runnable, Thread> WORKERS = new LinkedHashMap<>();
  /** The previous handler of each signal. */
  private static final Map<String, Object> PREVIOUS = new HashMap<>();
  /** Our handler; null until it is first needed. */
  private static Object ours;

  private Signals() {}

  static boolean isMainThread() {
    return Thread.currentThread().getName().equals("main");
  }

  /** Registers a worker that runs on the current thread. */
  static synchronized void add(Runnable stop) {
    if (isMainThread() && PREVIOUS.isEmpty()) {
      try {
        ours = signalHandler();
        for (String name : NAMES) {
          PREVIOUS.put(name, handle(name, ours));
        }
      } catch (ReflectiveOperationException unsupported) {
        // This JVM leaves signals to the system, as with `java -Xrs`.
      }
    }
    WORKERS.put(stop, Thread.currentThread());
  }

  /** Unregisters a worker that has stopped. */
  static synchronized void remove(Runnable stop) {
    WORKERS.remove(stop);
    if (isMainThread()) {
      NAMES.forEach(Signals::restoreHandler);
    }
    Signals.class.notifyAll();
  }

  private static synchronized void restoreHandler(String name) {
    if (!PREVIOUS.containsKey(name)) {
      return;
    }
    try {
      Object replaced = handle(name, PREVIOUS.remove(name));
      if (replaced != ours) {
        // The application has installed its own handler since.
        handle(name, replaced);
      }
    } catch (ReflectiveOperationException impossible) {
      throw new IllegalStateException(impossible);
    }
  }

  /**
   * Installs a signal handler and returns the previous one. Uses reflection because javac warns about every
   * direct use of {@code sun.misc.Signal}.
   */
  private static Object handle(String name, Object signalHandler) throws ReflectiveOperationException {
    Class<?> signal = Class.forName("sun.misc.Signal");
    Object named = signal.getConstructor(String.class).newInstance(name);
    return signal.getMethod("handle", signal, Class.forName("sun.misc.SignalHandler"))
        .invoke(null, named, signalHandler);
  }

  private static Object signalHandler() throws ReflectiveOperationException {
    Class<?>[] type = {Class.forName("sun.misc.SignalHandler")};
    return Proxy.newProxyInstance(Signals.class.getClassLoader(), type, (proxy, method, arguments) -> {
      stopAll();
      return null;
    });
  }

  private static void stopAll() {
    Map<Runnable, Thread> stopping;
    synchronized (Signals.class) {
      restoreHandler("INT");
      stopping = Map.copyOf(WORKERS);
    }
    stopping.keySet().forEach(Runnable::run);
    try {
      awaitStopped(stopping.keySet());
      long end = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(END_MS);
      for (Thread thread : stopping.values()) {
        TimeUnit.NANOSECONDS.timedJoin(thread, end - System.nanoTime());
      }
      Thread.sleep(EXIT_MS);
    } catch (InterruptedException interrupted) {
      // Exit right away.
    }
    // Another thread keeps the JVM alive. Without our handler, the signal would have ended it too.
    System.exit(0);
  }

  private static synchronized void awaitStopped(Set<Runnable> workers) throws InterruptedException {
    while (!Collections.disjoint(WORKERS.keySet(), workers)) {
      Signals.class.wait();
    }
  }
}
