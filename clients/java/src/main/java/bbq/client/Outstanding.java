package bbq.client;

import io.grpc.Context;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;

/**
 * The unfinished work of one connection, which {@link Client#close} drains. Until then, a shutdown
 * hook stops the workers and flushes the rest when the JVM exits, and reports on standard error
 * what may be lost.
 *
 * <p>The hook closes nothing, because the hooks of a framework run beside it and may still use the
 * client. It refers to the connection only through unfinished work, so an idle client can be
 * garbage collected.
 */
final class Outstanding {
  /**
   * How long closing and the hook wait for unconfirmed writes. Abandoning one can lose a message.
   */
  private static final Duration WRITES_TIMEOUT = Duration.ofSeconds(10);

  /** How long closing waits for cancelled publishes to report their failure. */
  private static final Duration CANCELLED_TIMEOUT = Duration.ofSeconds(1);

  /** Those that are busy or open; each adds and removes itself. */
  final Set<Publisher> publishers = ConcurrentHashMap.newKeySet();

  final Set<Subscription> subscriptions = ConcurrentHashMap.newKeySet();
  final Set<Worker> workers = ConcurrentHashMap.newKeySet();

  /** The other publishes, acks, nacks and transactions. */
  private final Set<CompletableFuture<?>> writes = ConcurrentHashMap.newKeySet();

  private final Set<Context.CancellableContext> polls = ConcurrentHashMap.newKeySet();

  /** By queue, the number of a publisher's messages whose failure has not been thrown yet. */
  private final Map<String, Integer> unreported = new ConcurrentHashMap<>();

  private final Log log;
  private final Thread hook = new Thread(this::onExit, "bbq-exit");
  private volatile boolean isClosing;

  Outstanding(Log log) {
    this.log = log;
    try {
      Runtime.getRuntime().addShutdownHook(hook);
    } catch (IllegalStateException exiting) {
      // The client belongs to another hook, which must close it.
    }
  }

  /** Runs a write that closing waits for. */
  <R> R writing(Supplier<R> write) {
    CompletableFuture<Void> ended = new CompletableFuture<>();
    track(ended);
    try {
      return write.get();
    } finally {
      ended.complete(null);
    }
  }

  /** Makes closing wait for a write in the background. */
  void track(CompletableFuture<?> write) {
    writes.add(write);
    write.whenComplete((result, error) -> writes.remove(write));
  }

  /** Runs a long poll that closing cancels first, so that it leases no more messages. */
  <R> R polling(Supplier<R> poll) {
    Context.CancellableContext context = Context.current().withCancellation();
    Context previous = context.attach();
    polls.add(context);
    try {
      return poll.get();
    } finally {
      polls.remove(context);
      context.detachAndCancel(previous, null);
    }
  }

  /**
   * Adds to the number of unreported failures; {@code count} is negative once they have been
   * thrown.
   */
  void addUnreported(String queue, int count) {
    unreported.merge(queue, count, Integer::sum);
    unreported.remove(queue, 0);
  }

  /** Whether publishers must refuse new messages. */
  boolean isClosing() {
    return isClosing;
  }

  /** Implements {@link Client#close}. */
  void close(Connection connection) {
    // Handlers may still publish, so the workers go first.
    Worker.stopAll(List.copyOf(workers));
    // An interrupt is a way to stop a worker, so the flag is often set here. It must not skip the
    // waits.
    boolean wasInterrupted = Thread.interrupted();
    try {
      flushAndClose(connection);
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private void flushAndClose(Connection connection) {
    isClosing = true;
    List<Publisher> busy = List.copyOf(publishers);
    polls.forEach(poll -> poll.cancel(null));
    // The sessions stay, because acks and transactions need their leases.
    subscriptions.forEach(Subscription::drain);
    Waits.untilAllDone(unconfirmed(), Waits.deadline(WRITES_TIMEOUT));
    Subscription.closeAll(List.copyOf(subscriptions));
    connection.close();
    Deadline cancelled = Waits.deadline(CANCELLED_TIMEOUT);
    busy.forEach(publisher -> publisher.awaitResults(cancelled));
    release();
    for (Publisher publisher : busy) {
      // The publisher keeps its error, so that a flush on another thread cannot succeed.
      Optional<PublisherStoppedException> error = publisher.error();
      if (error.isPresent()) {
        throw error.get();
      }
    }
  }

  /** Removes the hook of a client that is closed or unreachable, and logs what it would have. */
  void release() {
    try {
      if (Runtime.getRuntime().removeShutdownHook(hook)) {
        logLosses("the client has ended, and ");
      }
    } catch (IllegalStateException exiting) {
      // The hook is running.
    }
  }

  private void onExit() {
    Worker.stopAll(workers.stream().filter(Worker::onExit).toList());
    Deadline deadline = Waits.deadline(WRITES_TIMEOUT);
    // Other threads, and the callbacks of futures, may add work meanwhile.
    do {
      List<Publisher> busy = List.copyOf(publishers);
      Waits.untilAllDone(unconfirmed(), deadline);
      busy.forEach(publisher -> publisher.awaitResults(deadline));
    } while (!unconfirmed().isEmpty() && !deadline.isExpired());
    logLosses("at exit, ");
  }

  private List<CompletableFuture<?>> unconfirmed() {
    List<CompletableFuture<?>> all = new ArrayList<>(writes);
    publishers.forEach(publisher -> all.addAll(publisher.unconfirmed()));
    subscriptions.forEach(subscription -> all.addAll(subscription.unconfirmed()));
    return all;
  }

  /** Logs what is unconfirmed or has failed unnoticed. */
  private void logLosses(String when) {
    Map<String, Integer> messages = new TreeMap<>(unreported);
    publishers.forEach(one -> messages.merge(one.queue(), one.unconfirmed().size(), Integer::sum));
    messages.forEach((queue, count) -> {
      if (count > 0) {
        log.warn(
            when
                + count
                + " messages for the queue "
                + queue
                + " were not confirmed and may not be "
                + "stored; Publisher.close() waits for them and throws their error");
      }
    });
    int others =
        writes.size() + subscriptions.stream().mapToInt(one -> one.unconfirmed().size()).sum();
    if (others > 0) {
      log.warn(
          when
              + others
              + " publishes, acks or nacks were not confirmed and may have had no effect");
    }
  }
}
