package bbq.client;

/**
 * Starts handler threads. They are virtual from Java 24 on, where {@code synchronized} no longer pins them.
 */
final class Threads {
  private static final int VIRTUAL_SINCE = 24;

  private Threads() {}

  static void start(String name, Runnable work) {
    if (Runtime.version().feature() < VIRTUAL_SINCE) {
      Thread thread = new Thread(work, name);
      thread.setDaemon(true);
      thread.start();
      return;
    }
    try {
      Thread.class.getMethod("startVirtualThread", Runnable.class).invoke(null, (Runnable) () -> {
        Thread.currentThread().setName(name);
        work.run();
      });
    } catch (ReflectiveOperationException missing) {
      throw new IllegalStateException("this Java has no virtual threads", missing);
    }
  }
}
