package bbq.client;

import static bbq.client.Subscription.FOREVER;
import static bbq.client.Tracing.TRACING;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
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
  private static final Logger LOGGER = System.getLogger("bbq.client");
  /** How long handlers get to finish after being interrupted. */
  private static final Duration INTERRUPT_TIMEOUT = Duration.ofSeconds(1);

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
  private boolean isInterrupted;

  Worker(Settler settler, Subscription subscription, Transactor transactor, Handler handler,
      WorkOptions options) {
    this.settler = settler;
    this.subscription = subscription;
    this.transactor = transactor;
    this.handler = handler;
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
      long graceEnd = System.nanoTime() + options.grace().toNanos();
      CompletableFuture<?>[] running = threads.toArray(CompletableFuture[]::new);
      await(options.grace(), running);
      attempts.forEach(Attempt::endGrace);
      await(INTERRUPT_TIMEOUT, running);
      // Finished work that is not acked would be done again, so it gets the rest of the grace period.
      await(Connection.left(graceEnd), settler.flush());
    } finally {
      subscription.close();
      if (options.stopsOnSignals()) {
        Signals.remove(stop);
      }
      if (isInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
    if (stopping.isCompletedExceptionally()) {
      Client.await(stopping);
    }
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
      for (var next = subscription.take(FOREVER); next.isPresent(); next = subscription.take(FOREVER)) {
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

  /** Returns whether this thread is still in the pool. */
  private boolean handle(Delivery delivery, Tracing.Span span) {
    if (options.concurrency() > 1) {
      delivery.batchTransactionsWith(transactor, Transactor.BATCH_WINDOW);
    }
    Attempt attempt = new Attempt(delivery);
    attempts.add(attempt);
    delivery.onLost(why -> {
      log(delivery, "is cancelled, because " + why + "; a handler that ignores that keeps running", null);
      attempt.interrupt();
    });
    Throwable failure = null;
    try {
      handler.handle(delivery);
    } catch (Throwable thrown) {
      failure = thrown;
    }
    boolean isInPool = attempt.end();
    attempts.remove(attempt);
    span.end(failure);
    settle(delivery, failure);
    return isInPool;
  }

  private void settle(Delivery delivery, Throwable failure) {
    if (delivery.isLost()) {
      // The server has taken the message back, or will when the lease expires or the session ends.
      log(delivery, "ended after it was cancelled, so its outcome is ignored", failure);
      delivery.release();
      return;
    }
    // An at-most-once message cannot be snoozed, and is lost.
    if (failure != null && (!(failure instanceof Snooze) || delivery.receipt().isEmpty())) {
      log(delivery, failure instanceof Permanent ? "failed permanently" : "failed", failure);
    }
    // If the handler has settled the message itself, this returns the outcome of that settlement.
    var settled = failure == null ? delivery.ackAsync() : delivery.nackAsync(Nack.forFailure(failure));
    settled.whenComplete((done, error) -> {
      if (error != null && error != failure) {
        log(delivery, "was handled, but not settled, and may be redelivered", error);
      }
    });
  }

  /** Logs one line as a warning, and the stack trace at debug level. */
  private void log(Delivery delivery, String what, Throwable error) {
    String message =
        "attempt " + delivery.attempt() + " at message " + delivery.sequence() + " of " + delivery.queue();
    String why = error == null ? "" : ": " + Nack.textOf(error).replaceAll("\\s*\\R\\s*", " ");
    LOGGER.log(Level.WARNING, message + " " + what + why);
    if (error != null) {
      LOGGER.log(Level.DEBUG, "stack trace for " + message, error);
    }
  }

  /** One run of the handler on the current thread. */
  private final class Attempt {
    private final Delivery delivery;
    /** Null once the handler has ended or was interrupted. */
    private Thread thread = Thread.currentThread();

    Attempt(Delivery delivery) {
      this.delivery = delivery;
    }

    /** Interrupts the handler even if it has settled its message. */
    void endGrace() {
      delivery.markLost("the worker's grace period has ended");
      interrupt();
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
