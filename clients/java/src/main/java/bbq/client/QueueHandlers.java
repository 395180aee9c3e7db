package bbq.client;

import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;

/**
 * The queues of one worker, each with its handler: {@code new QueueHandlers().on("mails",
 * this::send).on("reports", this::render)}.
 *
 * <p>Immutable. Unlike a {@code Map} of handlers, it cannot discard a future that a lambda returns.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class QueueHandlers {
  private final Map<String, Handler> byQueue;
  private final Map<String, Integer> concurrencyByQueue;

  /** Starts without a queue. */
  public QueueHandlers() {
    this(Map.of(), Map.of());
  }

  private QueueHandlers(Map<String, Handler> byQueue, Map<String, Integer> concurrencyByQueue) {
    this.byQueue = byQueue;
    this.concurrencyByQueue = concurrencyByQueue;
  }

  /**
   * Returns a copy with one more queue.
   *
   * @throws IllegalArgumentException if the queue has a handler already
   */
  public QueueHandlers on(String queue, Handler handler) {
    Objects.requireNonNull(queue, "queue");
    // A null handler would fail, and so use up, every attempt of every message.
    Objects.requireNonNull(handler, "handler");
    Map<String, Handler> all = new LinkedHashMap<>(byQueue);
    if (all.put(queue, handler) != null) {
      throw new IllegalArgumentException("the queue " + queue + " has two handlers; remove one");
    }
    return new QueueHandlers(Collections.unmodifiableMap(all), concurrencyByQueue);
  }

  /** Like {@link #on(String, Handler)}, and waits for the future that the handler returns. */
  public QueueHandlers on(String queue, Handler.Async handler) {
    return on(queue, (Handler) handler);
  }

  /**
   * Returns a copy in which the router serves every queue that its {@link Kind}s declare.
   *
   * @throws IllegalArgumentException if the router has no {@code Kind}, a kind has no queue, or one
   *     of those queues has a handler already
   */
  public QueueHandlers on(Router router) {
    if (router.kinds().isEmpty()) {
      throw new IllegalArgumentException(
          "the router has no Kind, so it names no queue; add a Kind, or pass a queue with the"
              + " router");
    }
    QueueHandlers all = this;
    for (String queue : router.kinds().stream().map(Kind::queue).distinct().sorted().toList()) {
      all = all.on(queue, router);
    }
    return all;
  }

  /**
   * Returns a copy in which {@code queue} has this concurrency instead of {@link
   * WorkOptions#concurrency()}.
   *
   * @throws IllegalArgumentException if the queue has no handler yet, or {@code messages} is below
   *     1
   */
  public QueueHandlers concurrency(String queue, int messages) {
    if (!byQueue.containsKey(queue)) {
      throw new IllegalArgumentException(
          "the queue " + queue + " has no handler; add it first, with on");
    }
    if (messages < 1) {
      throw new IllegalArgumentException("concurrency is " + messages + "; it must be at least 1");
    }
    Map<String, Integer> all = new LinkedHashMap<>(concurrencyByQueue);
    all.put(queue, messages);
    return new QueueHandlers(byQueue, all);
  }

  WorkOptions optionsOf(String queue, WorkOptions defaults) {
    return defaults.concurrency(concurrencyByQueue.getOrDefault(queue, defaults.concurrency()));
  }

  Map<String, Handler> byQueue() {
    return byQueue;
  }
}
