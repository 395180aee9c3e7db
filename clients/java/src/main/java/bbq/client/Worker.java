package bbq.client;

import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import java.util.stream.Collectors;

/**
 * Implements {@link Client#work}: runs a handler for each message of one or more queues. Each queue
 * has its own slots.
 *
 * <p>Invariants: a handler owns its slot until it returns, even if it was cancelled. The worker
 * does not settle a message whose lease is lost. An interrupt meant for one message never reaches
 * the handler of the next. Every way to stop gives the handlers the same grace period.
 */
final class Worker {
  /** How long cancelled handlers get to return before their messages are requeued anyway. */
  private static final Duration CLEANUP_TIMEOUT = Duration.ofSeconds(2);

  /** How often the server is told about a rise in the busy slots, at most. */
  private static final Duration SLOTS_CHECK = Duration.ofMillis(50);

  private static final String EXIT = "java.lang.Runtime.exit";

  private final WorkOptions options;
  private final List<Slots> queues = new ArrayList<>();

  /** The same for all queues, so that the server sees a crash of the worker as one event. */
  private final String sessionId = RandomId.generate();

  private final StartChecks checks;

  /** The context of the checks' calls. It is cancelled when the worker has stopped. */
  private final Context.CancellableContext checkCalls = Context.ROOT.withCancellation();

  private final Log log;
  private final Tracing tracing;
  private final LivenessFile liveness;
  private final ExecutorService pool = Threads.forHandlers();
  private final Executor threads;
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();

  /** Guards the fields below and the sessions. Only the thread in {@link #run} waits on it. */
  private final Object lock = new Object();

  /** Whether a handler has run since the last check of the slots. */
  private boolean isCheckDue;

  private boolean isStopping;
  private boolean isGraceOver;
  private Deadline nextTickAt = Waits.deadline(Session.CHECK_INTERVAL);

  /** Set if the checks have failed, or if cancelled handlers hold all slots of a queue. */
  private CallException error;

  Worker(
      Connection connection,
      Function<String, PlainCalls> plain,
      QueueHandlers byName,
      WorkOptions options,
      StartChecks checks) {
    this.options = options;
    this.checks = checks;
    log = connection.log();
    tracing = connection.tracing();
    liveness = new LivenessFile(options.livenessFile(), log);
    threads = tracing.withCurrentContext(pool);
    byName
        .byQueue()
        .forEach((queue, handler) ->
            queues.add(
                new Slots(
                    connection, plain.apply(queue), handler, byName.optionsOf(queue, options))));
  }

  /** Blocks until the worker has stopped. Throws the error that has stopped it, if any. */
  void run() {
    try {
      workAndDrain();
    } finally {
      leave();
    }
    if (error != null) {
      throw error;
    }
    sessions().forEach(Session::throwIfFailed);
  }

  private void workAndDrain() {
    synchronized (lock) {
      try {
        // The shutdown hook does not know a worker that starts after it.
        isStopping |= options.stopsOnSignals() && Threads.isJvmExiting();
        if (checks.isEmpty()) {
          open();
        } else if (!isStopping) {
          // In the background, so that a worker that waits for the server can be stopped.
          Threads.run(checkCalls.wrap(this::checkAndOpen));
        }
        superviseUntilStop();
      } finally {
        // This thread may have a fatal error too.
        isStopping = true;
        drain();
      }
    }
  }

  private void open() {
    if (!isStopping) {
      sessions().forEach(Session::open);
    }
  }

  private void checkAndOpen() {
    try {
      checks.run();
      synchronized (lock) {
        open();
      }
    } catch (CallException refusal) {
      synchronized (lock) {
        if (!isStopping) {
          isStopping = true;
          error = refusal;
          lock.notifyAll();
        }
      }
    }
  }

  private void leave() {
    try {
      checkCalls.cancel(null);
      Session.leaveAll(sessions());
    } finally {
      pool.shutdown();
      stopped.complete(null);
    }
  }

  /** Stops workers side by side, and waits for them even if the thread is interrupted. */
  static void stopAll(List<Worker> workers) {
    workers.forEach(Worker::requestStop);
    workers.forEach(worker -> worker.stopped.join());
  }

  private void requestStop() {
    synchronized (lock) {
      isStopping = true;
      // A handler that closes the client cannot return before the worker has stopped.
      queues.forEach(
          slots -> slots.running.removeIf(attempt -> attempt.thread == Thread.currentThread()));
      lock.notifyAll();
    }
  }

  /** Reacts to the JVM's shutdown, and returns whether that should stop this worker. */
  boolean onExit() {
    synchronized (lock) {
      List<Attempt> exiting = running().stream().filter(Attempt::failIfExiting).toList();
      queues.forEach(slots -> slots.running.removeAll(exiting));
      isStopping |= !exiting.isEmpty();
      return isStopping || options.stopsOnSignals();
    }
  }

  /** Checks the slots every 50 ms while handlers run, and once more after the last has returned. */
  private void superviseUntilStop() {
    try {
      while (!isStopping) {
        tickIfDue();
        if (Waits.until(lock, () -> isStopping || isCheckDue, nextTickAt)
            && !Waits.until(lock, () -> isStopping, Waits.deadline(SLOTS_CHECK))) {
          isCheckDue = !running().isEmpty();
          sessions().forEach(Session::reportBusySlots);
          queues.forEach(Slots::failIfStuck);
        }
      }
    } catch (InterruptedException interrupted) {
      isStopping = true;
      Thread.currentThread().interrupt();
    }
  }

  /** Gives the handlers their grace period, and then cancels them. */
  private void drain() {
    sessions().forEach(Session::drain);
    awaitTicking(() -> queues.stream().allMatch(Slots::isDrained), Waits.deadline(options.grace()));
    isGraceOver = true;
    running().forEach(Attempt::endGrace);
    if (!awaitTicking(() -> running().isEmpty(), Waits.deadline(CLEANUP_TIMEOUT))) {
      log.warn("the worker has stopped, but the handlers of " + describe(running()) + " still run");
    }
  }

  /** Like {@link Waits#uninterruptibly}, and keeps the ticks going. */
  private boolean awaitTicking(BooleanSupplier condition, Deadline deadline) {
    while (!Waits.uninterruptibly(lock, condition, deadline.minimum(nextTickAt))) {
      if (deadline.isExpired()) {
        return false;
      }
      tickIfDue();
    }
    return true;
  }

  /** Once a second, looks for dead threads and keeps the liveness file fresh. */
  private void tickIfDue() {
    if (nextTickAt.isExpired()) {
      nextTickAt = Waits.deadline(Session.CHECK_INTERVAL);
      sessions().forEach(Session::checkThreads);
      liveness.touchIfDue();
    }
  }

  private List<Session> sessions() {
    return queues.stream().map(slots -> slots.session).toList();
  }

  private List<Attempt> running() {
    return queues.stream().flatMap(slots -> slots.running.stream()).toList();
  }

  private static String describe(Collection<Attempt> running) {
    return running.stream().map(one -> one.delivery.label()).collect(Collectors.joining(", "));
  }

  /** The slots of one queue. */
  private final class Slots implements Session.Owner {
    final Session session;
    private final Handler handler;
    private final int concurrency;
    final Set<Attempt> running = new LinkedHashSet<>();

    /** When the worker fails as stuck; null unless cancelled handlers hold all slots. */
    private Deadline stuckAt;

    Slots(Connection connection, PlainCalls plain, Handler handler, WorkOptions own) {
      this.handler = Endings.wrap(handler, own.middleware());
      concurrency = own.concurrency();
      session = new Session(connection, plain, own.wire(sessionId), this, lock);
    }

    @Override
    public void changed() {
      if (session.hasFailed()) {
        isStopping = true;
      }
      for (Attempt attempt = nextAttempt(); attempt != null; attempt = nextAttempt()) {
        start(attempt);
      }
      if (isStopping) {
        lock.notifyAll();
      }
    }

    @Override
    public int busySlots() {
      int busy = 0;
      for (Attempt attempt : running) {
        busy += session.holds(attempt.delivery) ? 0 : 1;
      }
      return busy;
    }

    void failIfStuck() {
      if (running.size() < concurrency
          || !running.stream().allMatch(one -> one.delivery.isLost())) {
        stuckAt = null;
      } else if (stuckAt == null) {
        // Even without a grace period, a handler gets time to clean up.
        stuckAt = Waits.deadline(Collections.max(List.of(options.grace(), CLEANUP_TIMEOUT)));
      } else if (stuckAt.isExpired()) {
        isStopping = true;
        error =
            new CallException(
                Status.Code.ABORTED,
                "all slots of a queue are held by cancelled handlers that do not return: "
                    + describe(running)
                    + "; make them react to interrupts, and restart the process");
      }
    }

    /** Whether leaving would lose no result. Stuck handlers have had their grace period. */
    boolean isDrained() {
      boolean isStuck = stuckAt != null && stuckAt.isExpired();
      return (running.isEmpty() || isStuck) && session.isDrained();
    }

    /**
     * Gives a free slot to the oldest message that may start. Returns null if either is missing.
     */
    private Attempt nextAttempt() {
      if (isStopping || running.size() >= concurrency || !session.canStart()) {
        return null;
      }
      Attempt attempt = new Attempt(handler, session.take());
      running.add(attempt);
      if (!isCheckDue) {
        isCheckDue = true;
        lock.notifyAll();
      }
      return attempt;
    }

    private void start(Attempt attempt) {
      try {
        threads.execute(() -> runSlot(attempt));
      } catch (Error noThread) {
        Threads.reportFatal(noThread);
        isStopping = true;
        running.remove(attempt);
      }
    }

    /** Runs one handler after another on this thread, for as long as messages wait. */
    private void runSlot(Attempt first) {
      for (Attempt attempt = first; attempt != null; attempt = free(attempt)) {
        try {
          attempt.run();
        } catch (RuntimeException unexpected) {
          Endings.log(attempt.delivery, "was not settled, and may be redelivered", unexpected);
        } catch (Error fatal) {
          Threads.reportFatal(fatal);
        }
      }
    }

    /** Frees the slot of an attempt, and returns the next attempt in that slot, or null. */
    private Attempt free(Attempt attempt) {
      synchronized (lock) {
        session.release(attempt.delivery);
        running.remove(attempt);
        session.reportFreedSlot();
        stuckAt = null;
        if (isStopping) {
          lock.notifyAll();
        }
        return nextAttempt();
      }
    }
  }

  /** One run of a handler. */
  private final class Attempt {
    final Handler handler;

    /** An at-most-once message is replaced once it is acked, under the worker's lock. */
    Delivery delivery;

    /** Null unless the handler is running. */
    volatile Thread thread;

    private volatile long startedAtNanos;

    Attempt(Handler handler, Delivery delivery) {
      this.handler = handler;
      this.delivery = delivery;
    }

    /** Acks or starts an at-most-once message, and returns whether its handler may run. */
    private boolean askToStart() {
      Optional<Delivery> acked =
          delivery.takesStart()
              ? Optional.of(delivery).filter(Delivery::start)
              : delivery.ackBeforeStart().join();
      synchronized (lock) {
        delivery = acked.orElse(delivery);
        if (acked.isEmpty() || !isGraceOver) {
          return acked.isPresent();
        }
      }
      Endings.log(delivery, "is lost, because the grace period ended before it could start", null);
      return false;
    }

    void run() {
      if (delivery.isCancelRequested()) {
        // The request came while this thread was starting.
        delivery.settle(Session.UNSTARTED);
        return;
      }
      if (delivery.needsAckFirst() && !askToStart()) {
        return;
      }
      Tracing.Span span = tracing.process(delivery);
      span.within(() -> {
        startedAtNanos = System.nanoTime();
        setThread(Thread.currentThread());
        delivery.onLost(why -> {
          Endings.log(
              delivery,
              "is cancelled, because " + why + "; it keeps its slot until it returns",
              null);
          interrupt();
        });
        delivery.onCancelRequested(this::interrupt);
        Throwable failure = Endings.run(handler, delivery);
        delivery.onLost(null);
        setThread(null);
        span.end(failure);
        Endings.finish(delivery, failure, Duration.ofNanos(System.nanoTime() - startedAtNanos));
        return null;
      });
    }

    /** Also clears an interrupt that was meant for an earlier handler. */
    private synchronized void setThread(Thread current) {
      thread = current;
      Thread.interrupted();
    }

    private synchronized void interrupt() {
      if (thread != null) {
        thread.interrupt();
      }
    }

    void endGrace() {
      delivery.markLost("the worker's grace period has ended");
      // A handler that has settled its message cannot lose it, but must stop too.
      if (!delivery.isLost()) {
        interrupt();
      }
    }

    /** If the handler is inside {@code System.exit}, which never returns, nacks its message. */
    boolean failIfExiting() {
      Thread current = thread;
      StackTraceElement[] stack =
          current == null ? new StackTraceElement[0] : current.getStackTrace();
      StackTraceElement[] fromExit =
          Arrays.stream(stack)
              .dropWhile(
                  frame -> !(frame.getClassName() + "." + frame.getMethodName()).equals(EXIT))
              .toArray(StackTraceElement[]::new);
      if (fromExit.length > 0) {
        Throwable failure = new IllegalStateException("the handler called System.exit");
        failure.setStackTrace(fromExit);
        // Without a kind's hook, which must not run under the worker's lock.
        Endings.settle(
            delivery,
            failure,
            Nack.forFailure(failure),
            Duration.ofNanos(System.nanoTime() - startedAtNanos));
      }
      return fromExit.length > 0;
    }
  }
}
