package bbq.client;

import bbq.client.Kind.QueueLimits;
import bbq.client.KindCodec.IncompatibleCall;
import bbq.v1.AttemptEnd;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;

/**
 * One attempt at a job of a {@link Kind}: its timeout, and the step from a failure to a retry or a
 * dead letter. {@link Endings#finish} takes that step, so middleware sees the handler's own error.
 *
 * <p>Invariants: the hook runs before the dead letter is made, so a crash between them repeats the
 * hook and does not skip it. A job keeps its lease while its handler stops after a timeout. Either
 * the handler's thread or {@link #abandon} settles the job, never both.
 */
final class KindAttempt<T> {
  /** A kind with its functions. {@code hook} and {@code schedule} may be null. */
  record Route<T>(
      Kind<T> kind,
      KindHandler<T> handler,
      KindHandler.FailureHook<T> hook,
      ScheduleSpec schedule) {
    Route<T> with(ScheduleSpec other) {
      return new Route<>(kind, handler, hook, other);
    }
  }

  /**
   * How long a worker waits for the application's code.
   *
   * @param stop for a handler to return after its timeout
   * @param hook for a failure hook
   */
  record Limits(Duration stop, Duration hook) {
    static final Limits DEFAULT = new Limits(Duration.ofSeconds(30), Duration.ofSeconds(60));
  }

  private final Route<T> route;
  private final Kind<T> kind;
  private final Delivery job;
  private final Limits limits;
  private final QueueLimits queueLimits;

  /** The handler's, for the hook. */
  private final ClassLoader classLoader = Thread.currentThread().getContextClassLoader();

  // This object's lock guards the fields below.

  /** Null unless a handler with a timeout is running. */
  private Thread thread;

  private Future<?> timer;

  /** Null before the timeout. */
  private JobTimeoutException timeout;

  /** Null unless the attempt is failed while its handler runs. Completes after the nack. */
  private CompletableFuture<Void> abandoned;

  KindAttempt(Route<T> route, Delivery job, Limits limits, QueueLimits queueLimits) {
    this.route = route;
    this.job = job;
    this.limits = limits;
    this.queueLimits = queueLimits;
    kind = route.kind();
  }

  /** Whether the kind allows no attempt after this one. */
  boolean isLast() {
    return job.attempt() >= kind.attemptsMax();
  }

  /** Whether the handler must not run again after a crash. */
  boolean hasCrashedForGood() {
    // An outage can make a lease expire, which a worker cannot tell from a crash.
    if (job.attempt() > kind.attemptsMax() && queueLimits.guard() == null) {
      // After a nack, a release that allows more attempts has asked for this one.
      return job.previousAttempt() != AttemptEnd.ATTEMPT_END_NACKED;
    }
    // After another crash, the server would make the dead letter, and no hook would run.
    return route.hook() != null
        && job.isLastAttemptOfQueue()
        && job.previousAttempt() == AttemptEnd.ATTEMPT_END_LOST;
  }

  /** Runs the handler. After the timeout, it throws {@link JobTimeoutException} in any case. */
  void run(T argument) throws Exception {
    long startedAt = System.nanoTime();
    runWithTimeout(argument);
    if (queueLimits.guard() != null) {
      queueLimits.guard().recordSuccess(job, startedAt);
    }
  }

  private void runWithTimeout(T argument) throws Exception {
    if (queueLimits.timeout() == null) {
      route.handler().handle(job, argument);
      return;
    }
    synchronized (this) {
      thread = Thread.currentThread();
      timer = Threads.after(queueLimits.timeout(), this::askToStop);
    }
    try {
      route.handler().handle(job, argument);
    } catch (Throwable thrown) {
      throwIfTimedOut(thrown);
      throw thrown;
    }
    throwIfTimedOut(null);
  }

  /** Ends the timing. {@code thrown} is null if the handler has returned. */
  private void throwIfTimedOut(Throwable thrown) {
    CompletableFuture<Void> settled;
    synchronized (this) {
      thread = null;
      timer.cancel(false);
      if (timeout == null) {
        return;
      }
      settled = abandoned;
    }
    if (settled != null) {
      settled.join();
    }
    // The request to stop was for the handler, not for the middleware or the hook.
    Thread.interrupted();
    job.setTimedOut(false);
    if (thrown != null) {
      // Not the cause, because a Snooze or Permanent among the causes would decide the outcome.
      timeout.addSuppressed(thrown);
    }
    throw timeout;
  }

  private synchronized void askToStop() {
    if (thread == null) {
      return;
    }
    timeout = new JobTimeoutException(kind, queueLimits.timeout());
    timeout.setStackTrace(thread.getStackTrace());
    job.setTimedOut(true);
    thread.interrupt();
    timer = Threads.after(limits.stop(), () -> Threads.run(this::abandon));
  }

  /** Fails the attempt of a handler that has ignored its timeout. */
  private void abandon() {
    synchronized (this) {
      if (thread == null || job.isLost()) {
        return;
      }
      abandoned = new CompletableFuture<>();
    }
    try {
      Endings.settle(job, timeout, nackFor(timeout), queueLimits.timeout().plus(limits.stop()));
      // The worker now treats the slot like that of a lost lease, and stops if all slots are stuck.
      job.abandon("it still runs " + limits.stop().toSeconds() + " s after its timeout");
    } finally {
      abandoned.complete(null);
    }
  }

  /** Whether the attempt was settled and logged while its handler still ran. */
  synchronized boolean isAbandoned() {
    return abandoned != null;
  }

  /** Applies the kind's attempts and backoff to a failure, and runs the hook if that is final. */
  Nack nackFor(Throwable failure) {
    Nack nack = Nack.forFailure(failure);
    if (nack.snooze() || job.isSettled() || job.isLost() || job.isCancelledByCaller()) {
      return nack;
    }
    OutageGuard guard = queueLimits.guard();
    boolean isFinal = nack.deadLetter() || (isLast() && (guard == null || guard.isFinal(job)));
    // A circuit breaker could repeat the queue's last attempt, but not after the hook has run.
    if (route.hook() != null && (isFinal || job.isLastAttemptOfQueue())) {
      runHook(failure);
      return Nack.toDeadLetters(nack.reason());
    }
    if (isFinal) {
      return Nack.toDeadLetters(nack.reason());
    }
    Duration delay = nack.delay() == null ? kind.retryDelay(job.attempt()) : nack.delay();
    return new Nack(delay, false, nack.reason(), false, false);
  }

  private void runHook(Throwable failure) {
    CompletableFuture<Throwable> ended = new CompletableFuture<>();
    Handler hook = failed -> route.hook().onFailure(failed, argumentAsSent(), failure);
    FutureTask<?> task = new FutureTask<>(() -> ended.complete(Endings.run(hook, job)));
    job.origin().tracing().withCurrentContext(this::startHookThread).execute(task);
    if (!Waits.untilDone(ended, Waits.deadline(limits.hook()))) {
      task.cancel(true);
      logHook("still runs after " + limits.hook().toSeconds() + " s, and is interrupted", null);
    } else if (ended.join() != null) {
      logHook("has failed: " + Failures.headline(ended.join()), ended.join());
    }
  }

  private void startHookThread(Runnable task) {
    Thread hookThread = new Thread(null, task, "bbq-hook", 0, false);
    hookThread.setDaemon(true);
    hookThread.setContextClassLoader(classLoader);
    hookThread.start();
  }

  /** Decodes the argument anew, because the handler may have changed its copy. */
  private Optional<T> argumentAsSent() {
    try {
      return Optional.ofNullable(kind.codec().decode(job.body()));
    } catch (IncompatibleCall | Permanent unreadable) {
      return Optional.empty();
    }
  }

  private void logHook(String what, Throwable error) {
    job.log().error("the failure hook of " + job.label() + " " + what, error);
  }
}
