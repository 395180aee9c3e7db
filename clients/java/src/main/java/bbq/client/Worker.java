package bbq.client;

import static bbq.client.Tracing.TRACING;

import io.grpc.Deadline;
import io.grpc.Status;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.function.Function;
import java.util.stream.Collectors;

/**
 * Implements {@link Client#work}: runs a handler for each message of one or more queues, in shared slots.
 *
 * <p>Invariants: a handler owns its slot until it returns, even if it was cancelled. The worker does not
 * settle a message whose lease is lost. An interrupt meant for one message never reaches the handler of the
 * next. Every way to stop gives the handlers the same grace period.
 */
final class Worker implements Session.Owner {
  /** How long cancelled handlers get to return before their messages are requeued anyway. */
  private static final Duration CLEANUP_TIMEOUT = Duration.ofSeconds(2);
  /** How often the server is told about a change in the busy slots, at most. */
  private static final Duration SLOTS_CHECK = Duration.ofMillis(50);
  private static final String EXIT = "java.lang.Runtime.exit";

  private final WorkOptions options;
  private final Map<Session, Handler> handlers = new LinkedHashMap<>();
  private final ExecutorService pool = Threads.forHandlers();
  private final Executor threads = TRACING.withCurrentContext(pool);
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();
  /** Guards the fields below and the sessions. Only the thread in {@link #run} waits on it. */
  private final Object lock = new Object();
  private final Set<Attempt> running = new LinkedHashSet<>();
  /** Whether a handler has run since the last check of the slots. */
  private boolean isCheckDue;
  /** When the worker fails as stuck; null unless cancelled handlers hold all slots. */
  private Deadline stuckAt;
  private boolean isStopping;
  private boolean isGraceOver;
  private CallException failure;

  Worker(
      Connection connection, Function<String, PlainCalls> plain, QueueHandlers queues, WorkOptions options) {
    this.options = options;
    queues.byQueue().forEach((queue, handler) -> handlers.put(
        new Session(connection, plain.apply(queue), options.wire(), this, lock),
        Endings.wrap(handler, options.middleware())));
  }

  /** Blocks until the worker has stopped. Throws the error that has stopped it, if any. */
  void run() {
    try {
      synchronized (lock) {
        // The shutdown hook does not know a worker that starts after it.
        isStopping |= options.stopsOnSignals() && Threads.isJvmExiting();
        if (!isStopping) {
          handlers.keySet().forEach(Session::open);
        }
        superviseUntilStop();
        drain();
      }
      Session.leaveAll(List.copyOf(handlers.keySet()));
    } finally {
      pool.shutdown();
      stopped.complete(null);
    }
    if (failure != null) {
      throw failure;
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
      running.removeIf(attempt -> attempt.thread == Thread.currentThread());
      lock.notifyAll();
    }
  }

  /** Reacts to the JVM's shutdown, and returns whether that should stop this worker. */
  boolean onExit() {
    synchronized (lock) {
      List<Attempt> exiting = running.stream().filter(Attempt::failIfExiting).toList();
      exiting.forEach(running::remove);
      isStopping |= !exiting.isEmpty();
      return isStopping || options.stopsOnSignals();
    }
  }

  @Override
  public void changed() {
    for (Session session : handlers.keySet()) {
      if (failure == null && session.fatalError() != null) {
        failure = session.fatalError();
        isStopping = true;
      }
    }
    for (Attempt attempt = nextAttempt(); attempt != null; attempt = nextAttempt()) {
      Attempt first = attempt;
      threads.execute(() -> runSlot(first));
    }
    if (isStopping) {
      lock.notifyAll();
    }
  }

  @Override
  public int busySlots(Session session) {
    int busy = 0;
    for (Attempt attempt : running) {
      busy += attempt.session == session && session.holds(attempt.delivery) ? 0 : 1;
    }
    return busy;
  }

  /** Checks the slots every 50 ms while handlers run, and once more after the last has returned. */
  private void superviseUntilStop() {
    try {
      while (!isStopping) {
        Waits.until(lock, () -> isStopping || isCheckDue, Waits.NEVER);
        if (!Waits.until(lock, () -> isStopping, Waits.deadline(SLOTS_CHECK))) {
          isCheckDue = !running.isEmpty();
          handlers.keySet().forEach(Session::reportBusySlots);
          failIfStuck();
        }
      }
    } catch (InterruptedException interrupted) {
      isStopping = true;
      Thread.currentThread().interrupt();
    }
  }

  private void failIfStuck() {
    if (running.size() < options.concurrency() || !running.stream().allMatch(one -> one.delivery.isLost())) {
      stuckAt = null;
    } else if (stuckAt == null) {
      // Even without a grace period, a handler gets time to clean up.
      stuckAt = Waits.deadline(Collections.max(List.of(options.grace(), CLEANUP_TIMEOUT)));
    } else if (stuckAt.isExpired()) {
      isStopping = true;
      failure = new CallException(Status.Code.ABORTED, "all slots are held by cancelled handlers that do not "
          + "return: " + describeRunning() + "; make them react to interrupts, and restart the process");
    }
  }

  /** Gives the handlers their grace period, and then cancels them. */
  private void drain() {
    handlers.keySet().forEach(Session::drain);
    // Stuck handlers have had their grace period.
    boolean isStuck = stuckAt != null && stuckAt.isExpired();
    Waits.uninterruptibly(lock, this::isIdle, Waits.deadline(isStuck ? Duration.ZERO : options.grace()));
    isGraceOver = true;
    running.forEach(Attempt::endGrace);
    if (!Waits.uninterruptibly(lock, running::isEmpty, Waits.deadline(CLEANUP_TIMEOUT))) {
      Log.warn("the worker has stopped, but the handlers of " + describeRunning() + " still run");
    }
  }

  private boolean isIdle() {
    return running.isEmpty() && handlers.keySet().stream().allMatch(Session::isDrained);
  }

  /** Gives a free slot to the oldest message that may start. Returns null if either is missing. */
  private Attempt nextAttempt() {
    if (isGraceOver || running.size() >= options.concurrency()) {
      return null;
    }
    Session oldest = null;
    for (Session session : handlers.keySet()) {
      if (isStopping) {
        // No message may start after a stop, even before the thread in `run` has woken.
        session.drain();
      }
      if (session.canStart() && (oldest == null || session.nextArrival() < oldest.nextArrival())) {
        oldest = session;
      }
    }
    if (oldest == null) {
      return null;
    }
    Attempt attempt = new Attempt(oldest, oldest.take());
    running.add(attempt);
    if (!isCheckDue) {
      isCheckDue = true;
      lock.notifyAll();
    }
    return attempt;
  }

  /** Runs one handler after another on this thread, for as long as messages wait. */
  private void runSlot(Attempt first) {
    for (Attempt attempt = first; attempt != null;) {
      try {
        attempt.run();
      } catch (RuntimeException | Error unexpected) {
        Endings.log(attempt.delivery, "was not settled, and may be redelivered", unexpected);
      }
      synchronized (lock) {
        attempt.session.release(attempt.delivery);
        running.remove(attempt);
        stuckAt = null;
        attempt = nextAttempt();
        if (isStopping) {
          lock.notifyAll();
        }
      }
    }
  }

  private String describeRunning() {
    return running.stream().map(one -> "message " + one.delivery.sequence() + " of " + one.delivery.queue())
        .collect(Collectors.joining(", "));
  }

  /** One run of a handler. */
  private final class Attempt {
    final Session session;
    /** An at-most-once message is replaced once it is acked, under the worker's lock. */
    Delivery delivery;
    /** Null unless the handler is running. */
    volatile Thread thread;

    Attempt(Session session, Delivery delivery) {
      this.session = session;
      this.delivery = delivery;
    }

    /** Acks an at-most-once message, and returns whether it may start. */
    private boolean ackBeforeStart() {
      Optional<Delivery> acked = delivery.ackBeforeStart().join();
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
      if (delivery.needsAckFirst() && !ackBeforeStart()) {
        return;
      }
      Tracing.Span span = TRACING.process(delivery);
      span.within(() -> {
        setThread(Thread.currentThread());
        delivery.onLost(why -> {
          Endings.log(
              delivery, "is cancelled, because " + why + "; it keeps its slot until it returns", null);
          interrupt();
        });
        delivery.onCancelRequested(this::interrupt);
        Throwable failure = Endings.run(handlers.get(session), delivery);
        delivery.onLost(null);
        setThread(null);
        span.end(failure);
        Endings.settle(delivery, failure);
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
      StackTraceElement[] stack = current == null ? new StackTraceElement[0] : current.getStackTrace();
      StackTraceElement[] fromExit = Arrays.stream(stack)
          .dropWhile(frame -> !(frame.getClassName() + "." + frame.getMethodName()).equals(EXIT))
          .toArray(StackTraceElement[]::new);
      if (fromExit.length > 0) {
        Throwable failure = new IllegalStateException("the handler called System.exit");
        failure.setStackTrace(fromExit);
        Endings.settle(delivery, failure);
      }
      return fromExit.length > 0;
    }
  }
}
