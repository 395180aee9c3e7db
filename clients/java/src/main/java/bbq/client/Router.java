package bbq.client;

import bbq.client.Kind.QueueLimits;
import bbq.client.KindAttempt.Limits;
import bbq.client.KindAttempt.Route;
import bbq.client.KindCodec.IncompatibleCall;
import bbq.client.KindHandler.FailureHook;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * A handler that chooses another by the message's {@link Delivery#kind() kind}: {@code
 * client.work(new Router().on(WELCOME, this::welcome).on(INVOICE, this::invoice))}. Immutable.
 *
 * <p>A job of another version is snoozed for 5 s to 5 min, because during a deployment another
 * worker may know it, and its kind is logged as an error once a minute. An hour after it was due,
 * it fails like any other job. Such a job has an unknown kind, or a call that does not fit its
 * {@link Kind}: several arguments, a value of another type, or an unknown field at any depth. A
 * missing field is null, 0 or false. An unknown field or a further argument whose value is zero,
 * such as null or an empty string, is ignored.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class Router implements Handler {
  private static final Duration OTHER_VERSION_WAIT = Duration.ofHours(1);
  private static final Duration LOG_INTERVAL = Duration.ofMinutes(1);
  private static final long SNOOZE_SECONDS_MIN = 5;
  private static final long SNOOZE_SECONDS_MAX = 300;

  /** The snooze of a job whose earlier attempt still runs in the same worker. */
  private static final Duration PREDECESSOR_SNOOZE = Duration.ofSeconds(1);

  /** A job of one worker and queue. {@code sequence} is 0 if the job has an id. */
  private record JobKey(Origin session, String id, long sequence) {
    static JobKey of(Delivery job) {
      return new JobKey(job.origin(), job.id(), job.id().isEmpty() ? job.sequence() : 0);
    }
  }

  /** A name is in at most one of these two maps. */
  private final Map<String, Handler> handlers;

  private final Map<String, Route<?>> routes;
  private final Limits limits;
  private final Set<JobKey> running = ConcurrentHashMap.newKeySet();
  private final Map<String, Long> loggedAtNanos = new HashMap<>();

  /** By the name of the kind, once a worker has read the settings of the kind's queue. */
  private final Map<String, QueueLimits> queueLimits = new ConcurrentHashMap<>();

  /** Starts without a handler. */
  public Router() {
    this(Limits.DEFAULT);
  }

  Router(Limits limits) {
    this(Map.of(), Map.of(), limits);
  }

  private Router(Map<String, Handler> handlers, Map<String, Route<?>> routes, Limits limits) {
    this.handlers = handlers;
    this.routes = routes;
    this.limits = limits;
  }

  /**
   * Returns a copy with one more kind. The kind's attempts, backoff and hook apply when a worker or
   * a {@code TestDelivery} runs the router.
   *
   * @throws IllegalArgumentException if the kind has a handler already
   */
  public <T> Router on(Kind<T> kind, KindHandler<T> handler) {
    return with(new Route<>(kind, handler, null, null));
  }

  /** Like {@link #on(Kind, KindHandler)}, for a handler that returns a result or a future. */
  public <T> Router on(Kind<T> kind, KindHandler.Async<T> handler) {
    return on(kind, (KindHandler<T>) handler);
  }

  /** Like {@link #on(Kind, KindHandler)}, with a hook for the final failure of a job. */
  public <T> Router on(Kind<T> kind, KindHandler<T> handler, FailureHook<T> hook) {
    return with(new Route<>(kind, handler, Objects.requireNonNull(hook, "hook"), null));
  }

  /** Like {@link #on(Kind, KindHandler.Async)}, with a hook for the final failure of a job. */
  public <T> Router on(Kind<T> kind, KindHandler.Async<T> handler, FailureHook<T> hook) {
    return on(kind, (KindHandler<T>) handler, hook);
  }

  /**
   * Returns a copy with one more kind, whose messages may have any body. The empty kind matches
   * messages that have none.
   *
   * @throws IllegalArgumentException if the kind has a handler already
   */
  public Router on(String kind, Handler handler) {
    requireUnused(Objects.requireNonNull(kind, "kind"));
    Map<String, Handler> all = new HashMap<>(handlers);
    all.put(kind, Objects.requireNonNull(handler, "handler"));
    return new Router(all, routes, limits);
  }

  /** Like {@link #on(String, Handler)}, for a handler that returns a result or a future. */
  public Router on(String kind, Handler.Async handler) {
    return on(kind, (Handler) handler);
  }

  /**
   * Returns a copy that also runs a kind with this argument at the times of a {@link
   * ScheduleSpec#of cron expression}.
   *
   * <p>A worker creates or updates the schedule {@code QUEUE.cron.KIND} once it has reached the
   * server, which needs the permission {@code manage}. A paused schedule stays paused. Every run
   * has the id {@code cron:KIND}, so runs never overlap.
   *
   * @param timeZone an IANA name, such as {@code Europe/Berlin} or {@code UTC}
   * @throws IllegalArgumentException if the kind has no handler yet, no queue, or a schedule
   *     already; and like {@link Kind#message}
   */
  public <T> Router cron(Kind<T> kind, String expression, String timeZone, T argument) {
    Route<?> route = routes.get(kind.name());
    if (route == null) {
      throw new IllegalArgumentException(kind + " has no handler; call on before cron");
    }
    if (route.schedule() != null) {
      throw new IllegalArgumentException(
          kind + " has two schedules; remove one, or use Client.ensureSchedule");
    }
    ScheduleSpec spec =
        ScheduleSpec.of(expression, route.kind().queue())
            .timeZone(timeZone)
            .message(kind.message(argument).id(CronSchedules.ID_PREFIX + kind.name()));
    return replacing(route.with(spec));
  }

  private Router with(Route<?> route) {
    Objects.requireNonNull(route.handler(), "handler");
    requireUnused(route.kind().name());
    return replacing(route);
  }

  private Router replacing(Route<?> route) {
    Map<String, Route<?>> all = new LinkedHashMap<>(routes);
    all.put(route.kind().name(), route);
    return new Router(handlers, all, limits);
  }

  private void requireUnused(String kind) {
    if (handles(kind)) {
      throw new IllegalArgumentException("the kind \"" + kind + "\" has two handlers; remove one");
    }
  }

  boolean handles(String kind) {
    return handlers.containsKey(kind) || routes.containsKey(kind);
  }

  /** Returns the schedules of the queue's periodic kinds, by the name of the kind. */
  Map<String, ScheduleSpec> schedulesOf(String queue) {
    Map<String, ScheduleSpec> schedules = new LinkedHashMap<>();
    for (Route<?> route : routes.values()) {
      if (route.schedule() != null && route.kind().isInQueue(queue)) {
        schedules.put(route.kind().name(), route.schedule());
      }
    }
    return schedules;
  }

  List<Kind<?>> kinds() {
    return routes.values().stream().<Kind<?>>map(Route::kind).toList();
  }

  /** Makes the limits of {@code queue} apply to the kinds that declare it. */
  void fitTo(String queue, bbq.v1.QueueSettings settings, Log log) {
    for (Kind<?> kind : kinds()) {
      if (kind.isInQueue(queue)) {
        queueLimits.put(kind.name(), kind.fitTo(settings, log));
      }
    }
  }

  private QueueLimits limitsFor(Kind<?> kind, Delivery job) {
    QueueLimits own = new QueueLimits(kind.timeout(), null);
    return kind.isInQueue(job.queue()) ? queueLimits.getOrDefault(kind.name(), own) : own;
  }

  @Override
  public void handle(Delivery job) throws Exception {
    Handler handler = handlers.get(job.kind());
    if (handler != null) {
      handler.handle(job);
      return;
    }
    Route<?> route = routes.get(job.kind());
    if (route == null) {
      String problem = "this worker has no handler for the kind \"" + job.kind() + "\"";
      throw otherVersion(job, problem, problem, "add one with Router.on");
    }
    run(route, job);
  }

  private <T> void run(Route<T> route, Delivery job) throws Exception {
    Kind<T> kind = route.kind();
    KindAttempt<T> attempt = new KindAttempt<>(route, job, limits, limitsFor(kind, job));
    job.setKindAttempt(attempt);
    T argument;
    try {
      argument = kind.codec().decode(job.body());
    } catch (IncompatibleCall incompatible) {
      String misfit = kind + " of this worker cannot take the call: ";
      throw otherVersion(
          job,
          misfit + incompatible.summary(),
          misfit + incompatible.getMessage(),
          "deploy a worker whose kind takes it");
    }
    if (attempt.hasCrashedForGood()) {
      throw new JobCrashedException(job.attempt() - 1);
    }
    JobKey key = JobKey.of(job);
    if (!running.add(key)) {
      // Otherwise the retries of one hanging job would take every slot.
      logWaiting(
          job,
          job.label()
              + " waits for an earlier attempt that still runs; restart the worker if that hangs");
      throw job.putBack(PREDECESSOR_SNOOZE, "");
    }
    try {
      attempt.run(argument);
    } finally {
      running.remove(key);
    }
  }

  /**
   * Returns a snooze with {@code reason}, or an ordinary failure once the job has waited long
   * enough. The server groups jobs by their reason, so only {@code problem} may quote the job's
   * values.
   */
  private RuntimeException otherVersion(
      Delivery job, String reason, String problem, String remedy) {
    Duration waited = Duration.between(dueAt(job), Instant.now());
    if (waited.compareTo(OTHER_VERSION_WAIT) > 0) {
      return new IllegalStateException(problem + "; " + remedy);
    }
    logWaiting(
        job,
        job.queue()
            + ": "
            + problem
            + "; such jobs wait up to an hour for a worker that can run them");
    long seconds =
        Math.min(Math.max(waited.toSeconds() / 10, SNOOZE_SECONDS_MIN), SNOOZE_SECONDS_MAX);
    return job.putBack(Duration.ofSeconds(seconds), reason);
  }

  /** Logs at most once a minute for each kind. */
  private void logWaiting(Delivery job, String line) {
    if (shouldLog(job.kind())) {
      job.log().error(line, null);
    }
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
