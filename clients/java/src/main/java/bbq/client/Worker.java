package bbq.client;

import static bbq.client.Subscription.FOREVER;
import static bbq.client.Tracing.TRACING;

import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Implements {@link Client#work}: a pool of threads that take messages and run the handler until a stop. A
 * thread whose handler is cancelled leaves the pool, and a new one takes its place at once.
 *
 * <p>Invariants: when {@code run} returns, every message is settled or returned, provided that the server was
 * reachable. An interrupt meant for one message never reaches the handler of the next.
 */
final class Worker {
  /** How long handlers get to finish after being interrupted. */
  private static final Duration INTERRUPT_TIMEOUT = Duration.ofSeconds(1);
  private static final String EXIT = "java.lang.Runtime.exit";

  private final Subscription subscription;
  private final Transactor transactor;
  private final Handler handler;
  private final WorkOptions options;
  private final Settler settler;
  private final Set<Attempt> attempts = ConcurrentHashMap.newKeySet();
  /** Each completes when its thread ends. */
  private final Set<CompletableFuture<?>> threads = ConcurrentHashMap.newKeySet();
  private final AtomicInteger threadCount = new AtomicInteger();
  private final Runnable taking = TRACING.withCurrentContext(this::take);
  /** Completes on a stop request, or with the error that has ended the subscription. */
  private final CompletableFuture<Void> stopping = new CompletableFuture<>();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();
  private final boolean isOnMainThread = Signals.isMainThread();
  private boolean isInterrupted;

  Worker(Settler settler, Subscription subscription, Transactor transactor, Handler handler,
      WorkOptions options) {
    this.settler = settler;
    this.subscription = subscription;
    this.transactor = transactor;
    this.handler = Endings.wrap(handler, options.middleware());
    this.options = options;
  }

  /** Blocks until the worker has stopped. Throws the error that ended the subscription, if any. */
  void run() {
    Runnable stop = () -> stopping.complete(null);
    if (options.stopsOnSignals()) {
      Signals.add(stop);
    }
    try {
      subscription.openInBackground();
      for (int started = 0; started < options.concurrency(); started++) {
        startThread();
      }
      await(FOREVER, stopping);
      subscription.drain();
      Deadline grace = Deadline.after(options.grace());
      CompletableFuture<?>[] running = threads.toArray(CompletableFuture[]::new);
      await(grace.left(), running);
      subscription.stopHandingOut();
      attempts.forEach(Attempt::endGrace);
      await(INTERRUPT_TIMEOUT, running);
      // Finished work that is not acked would be done again, so it gets the rest of the grace period.
      await(grace.left(), settler.flush());
    } finally {
      subscription.close();
      if (options.stopsOnSignals()) {
        Signals.remove(stop);
      }
      stopped.complete(null);
      if (isInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
    if (stopping.isCompletedExceptionally()) {
      Client.await(stopping);
    }
  }

  /**
   * Reacts to the JVM's shutdown, and returns what that should wait for. A worker that has left the signals
   * to the JVM stops now.
   */
  CompletableFuture<Void> onExit() {
    // A handler that has called System.exit never ends, so its worker would only wait in vain.
    boolean isCalledByHandler = attempts.stream().filter(Attempt::failIfExiting).count() > 0;
    if (isCalledByHandler || isOnMainThread || !options.stopsOnSignals()) {
      return CompletableFuture.completedFuture(null);
    }
    stopping.complete(null);
    return stopped;
  }

  /** An interrupt ends only this wait, and is restored when {@code run} returns. */
  private void await(Duration timeout, CompletableFuture<?>... all) {
    Client.awaitQuietly(timeout, all);
    isInterrupted |= Thread.interrupted();
  }

  private void startThread() {
    CompletableFuture<Void> ended = new CompletableFuture<>();
    threads.add(ended);
    Threads.start("bbq-" + settler.queue() + "-" + threadCount.incrementAndGet(), () -> {
      taking.run();
      threads.remove(ended);
      ended.complete(null);
    });
  }

  private void take() {
    try {
      for (var next = next(); next.isPresent(); next = next()) {
        Delivery delivery = next.get();
        Tracing.Span span = TRACING.process(delivery);
        if (!span.within(() -> handle(delivery, span))) {
          return;
        }
      }
      stopping.complete(null);
    } catch (RuntimeException | Error ended) {
      stopping.completeExceptionally(ended);
    }
  }

  /** Ignores interrupts between two handlers, such as that of a timer which the first has left behind. */
  private Optional<Delivery> next() {
    while (true) {
      try {
        Optional<Delivery> next = subscription.take(FOREVER);
        Thread.interrupted();
        return next;
      } catch (CallException ended) {
        if (!Thread.interrupted()) {
          throw ended;
        }
      }
    }
  }

  /** Returns whether this thread is still in the pool. */
  private boolean handle(Delivery delivery, Tracing.Span span) {
    if (options.concurrency() > 1) {
      delivery.batchTransactionsWith(transactor, Transactor.BATCH_WINDOW);
    }
    Attempt attempt = new Attempt(delivery);
    attempts.add(attempt);
    delivery.onLost(why -> {
      String what = "is cancelled, because " + why + "; a handler that ignores that keeps running";
      Endings.log(delivery, what, null);
      attempt.interrupt();
    });
    Throwable failure = Endings.run(handler, delivery);
    boolean isInPool = attempt.end();
    attempts.remove(attempt);
    span.end(failure);
    Endings.settle(delivery, failure);
    return isInPool;
  }

  /** One run of the handler on the current thread. */
  private final class Attempt {
    private final Delivery delivery;
    /** Null once the handler has ended or was interrupted. */
    private volatile Thread thread = Thread.currentThread();

    Attempt(Delivery delivery) {
      this.delivery = delivery;
    }

    /** Interrupts the handler even if it has settled its message. */
    void endGrace() {
      delivery.markLost("the worker's grace period has ended");
      interrupt();
    }

    /** If the handler is inside {@code System.exit}, nacks its message and returns true. */
    boolean failIfExiting() {
      Thread running = thread;
      StackTraceElement[] stack = running == null ? new StackTraceElement[0] : running.getStackTrace();
      List<StackTraceElement> fromExit = Arrays.stream(stack)
          .dropWhile(frame -> !(frame.getClassName() + "." + frame.getMethodName()).equals(EXIT))
          .toList();
      if (!fromExit.isEmpty()) {
        Throwable failure = new IllegalStateException("the handler called System.exit");
        failure.setStackTrace(fromExit.toArray(StackTraceElement[]::new));
        Endings.settle(delivery, failure);
      }
      return !fromExit.isEmpty();
    }

    synchronized void interrupt() {
      if (thread != null) {
        thread.interrupt();
        thread = null;
        startThread();
      }
    }

    /** Prevents later interrupts on behalf of this message. Returns false if there has been one. */
    synchronized boolean end() {
      Thread.interrupted();
      boolean wasRunning = thread != null;
      thread = null;
      return wasRunning;
    }
  }
}
