package bbq.client;

import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;

/**
 * The queues of one worker, each with its handler:
 * {@code new QueueHandlers().on("mails", this::send).on("reports", this::render)}.
 *
 * <p>Immutable. Unlike a {@code Map} of handlers, it cannot discard a future that a lambda returns.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class QueueHandlers {
  private final Map<String, Handler> byQueue;

  /** Starts without a queue. */
  public QueueHandlers() {
    this(Map.of());
  }

  private QueueHandlers(Map<String, Handler> byQueue) {
    this.byQueue = byQueue;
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
    return new QueueHandlers(Collections.unmodifiableMap(all));
  }

  /** Like {@link #on(String, Handler)}, and waits for the future that the handler returns. */
  public QueueHandlers on(String queue, Handler.Async handler) {
    return on(queue, (Handler) handler);
  }

  Map<String, Handler> byQueue() {
    return byQueue;
  }
}
