package bbq.client;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/**
 * The unfinished work of one connection, which {@link Client#close} drains. Until then, a shutdown hook
 * flushes it when the JVM exits, and reports on standard error what may be lost.
 *
 * <p>The hook closes nothing, because the hooks of a framework run beside it and may still use the client.
 */
final class Outstanding {
  /** How long the hook waits for confirmations. */
  private static final Duration EXIT_TIMEOUT = Duration.ofSeconds(10);

  /** Those that are busy or open; each adds and removes itself. */
  final Set<Settler> settlers = ConcurrentHashMap.newKeySet();
  final Set<Publisher> publishers = ConcurrentHashMap.newKeySet();
  final Set<Subscription> subscriptions = ConcurrentHashMap.newKeySet();
  final Set<Worker> workers = ConcurrentHashMap.newKeySet();
  /** By queue, the number of a publisher's messages whose failure no {@code flush} has thrown yet. */
  private final Map<String, Integer> unreported = new ConcurrentHashMap<>();
  private final Thread hook = new Thread(this::onExit, "bbq-exit");

  Outstanding() {
    try {
      Runtime.getRuntime().addShutdownHook(hook);
    } catch (IllegalStateException exiting) {
      // The client belongs to another hook, which must close it.
    }
  }

  /** Removes the hook. If the JVM is exiting already, it waits for the workers that the hook stops. */
  void beginClose() {
    try {
      Runtime.getRuntime().removeShutdownHook(hook);
    } catch (IllegalStateException exiting) {
      CompletableFuture.allOf(futures(workers, Worker::onExit)).join();
    }
  }

  /** Adds to the number of unreported failures; {@code count} is negative once they have been thrown. */
  void addUnreported(String queue, int count) {
    unreported.merge(queue, count, Integer::sum);
    unreported.remove(queue, 0);
  }

  private void onExit() {
    CompletableFuture.allOf(futures(workers, Worker::onExit)).join();
    Deadline deadline = Deadline.after(EXIT_TIMEOUT);
    // Other threads, and the callbacks of futures, may add work meanwhile.
    while (isBusy() && !deadline.hasPassed()) {
      Client.awaitQuietly(deadline.left(), futures(publishers, Publisher::whenDrained));
      Client.awaitQuietly(deadline.left(), futures(settlers, Settler::flush));
    }
    losses().forEach(loss -> Log.warn("at exit, " + loss));
  }

  private boolean isBusy() {
    return publishers.stream().anyMatch(publisher -> publisher.unconfirmed() > 0)
        || settlers.stream().anyMatch(settler -> settler.unconfirmed() > 0);
  }

  /** Describes, for each queue, what is unconfirmed or has failed unnoticed. */
  List<String> losses() {
    Map<String, Integer> messages = new TreeMap<>();
    publishers.forEach(publisher -> messages.merge(publisher.queue(), publisher.unconfirmed(), Integer::sum));
    unreported.forEach((queue, count) -> messages.merge(queue, count, Integer::sum));
    List<String> losses = new ArrayList<>();
    messages.forEach((queue, count) -> {
      if (count > 0) {
        losses.add(count + " messages for the queue " + queue + " were not confirmed and may not be stored"
            + "; Publisher.close() waits for them and throws their error");
      }
    });
    for (Settler settler : settlers) {
      int count = settler.unconfirmed();
      if (count > 0) {
        losses.add(count + " acks or nacks for the queue " + settler.queue()
            + " were not confirmed, so their messages may be delivered again");
      }
    }
    return losses;
  }

  static <T> CompletableFuture<?>[] futures(Collection<T> all, Function<T, CompletableFuture<Void>> future) {
    return all.stream().map(future).toArray(CompletableFuture[]::new);
  }
}
