package bbq.client;

import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;

/**
 * A handler that chooses another by the message's {@link Delivery#kind() kind}: {@code new
 * Router().on("welcome", this::welcome).on("invoice", this::invoice)}. Immutable.
 *
 * <p>A message of an unknown kind is snoozed for 5 s to 5 min, because during a deployment a newer
 * worker may know it, and its kind is logged as an error once a minute. An hour after it was due,
 * it fails like any other message.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class Router implements Handler {
  private static final Duration UNKNOWN_KIND_WAIT = Duration.ofHours(1);
  private static final Duration LOG_INTERVAL = Duration.ofMinutes(1);
  private static final long SNOOZE_SECONDS_MIN = 5;
  private static final long SNOOZE_SECONDS_MAX = 300;

  private final Map<String, Handler> byKind;
  private final Map<String, Long> loggedAtNanos = new HashMap<>();

  /** Starts without a handler. */
  public Router() {
    this(Map.of());
  }

  private Router(Map<String, Handler> byKind) {
    this.byKind = byKind;
  }

  /**
   * Returns a copy with one more kind. The empty kind matches messages that have none.
   *
   * @throws IllegalArgumentException if the kind has a handler already
   */
  public Router on(String kind, Handler handler) {
    Map<String, Handler> all = new HashMap<>(byKind);
    if (all.put(Objects.requireNonNull(kind, "kind"), Objects.requireNonNull(handler, "handler"))
        != null) {
      throw new IllegalArgumentException("the kind \"" + kind + "\" has two handlers; remove one");
    }
    return new Router(all);
  }

  /** Like {@link #on(String, Handler)}, for a handler that returns a result or a future. */
  public Router on(String kind, Handler.Async handler) {
    return on(kind, (Handler) handler);
  }

  @Override
  public void handle(Delivery job) throws Exception {
    Handler handler = byKind.get(job.kind());
    if (handler == null) {
      throw unknownKind(job);
    }
    handler.handle(job);
  }

  private RuntimeException unknownKind(Delivery job) {
    String problem = "this worker has no handler for the kind \"" + job.kind() + "\"";
    Duration waited = Duration.between(dueAt(job), Instant.now());
    if (waited.compareTo(UNKNOWN_KIND_WAIT) > 0) {
      return new IllegalStateException(problem + "; add one with Router.on");
    }
    if (shouldLog(job.kind())) {
      job.log()
          .error(
              job.queue()
                  + ": "
                  + problem
                  + "; its messages wait up to an hour for a worker that has one",
              null);
    }
    long seconds =
        Math.min(Math.max(waited.toSeconds() / 10, SNOOZE_SECONDS_MIN), SNOOZE_SECONDS_MAX);
    return new Snooze(Duration.ofSeconds(seconds));
  }

  private static Instant dueAt(Delivery job) {
    Message message = job.message();
    Instant delayed = job.publishedAt().plus(message.delay().orElse(Duration.ZERO));
    return message.deliverAt().filter(delayed::isBefore).orElse(delayed);
  }

  private synchronized boolean shouldLog(String kind) {
    long now = System.nanoTime();
    loggedAtNanos.values().removeIf(loggedAt -> now - loggedAt >= LOG_INTERVAL.toNanos());
    return loggedAtNanos.putIfAbsent(kind, now) == null;
  }
}
