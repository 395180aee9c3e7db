package bbq.client;

import static bbq.client.Subscription.FOREVER;
import static bbq.client.Tracing.TRACING;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;

/**
 * Implements {@link Client#work}: a pool of threads that take messages and run the handler until a stop.
 *
 * <p>Invariants: when {@code run} returns, every message is settled or returned, provided that the server was
 * reachable. An interrupt meant for one message never reaches the handler of the next.
 */
final class Worker {
  private static final Logger LOGGER = System.getLogger("bbq.client");
  /** How long handlers get to finish after being interrupted. */
  private static final Duration INTERRUPT_TIMEOUT = Duration.ofSeconds(1);
  /** How long the worker waits for its last settlements. */
  private static final Duration SETTLE_TIMEOUT = Duration.ofSeconds(5);

  private final Client client;
  private final Subscription subscription;
  private final Transactor transactor;
  private final Handler handler;
  private final WorkOptions options;
  private final String queue;
  private final Set<Attempt> attempts = ConcurrentHashMap.newKeySet();
  private int threads;
  private boolean stopping;
  private BbqException error;

  Worker(Client client, String queue, Subscription subscription, Transactor transactor, Handler handler,
      WorkOptions options) {
    this.client = client;
    this.queue = queue;
    this.subscription = subscription;
    this.transactor = transactor;
    this.handler = handler;
    this.options = options;
  }

  /** Blocks until the worker has stopped. Throws the error that ended the subscription, if any. */
  void run() {
    Runnable stop = this::stop;
    if (options.stopsOnSignals()) {
      Signals.add(stop);
    }
    boolean isInterrupted = false;
    try {
      begin();
      isInterrupted = !awaitStop();
      subscription.stopReceiving();
      isInterrupted |= !awaitThreads(options.grace());
      attempts.forEach(this::interrupt);
      isInterrupted |= !awaitThreads(INTERRUPT_TIMEOUT);
      attempts.forEach(Worker::requeue);
      subscription.close(SETTLE_TIMEOUT);
    } finally {
      if (options.stopsOnSignals()) {
        Signals.remove(stop);
      }
      if (isInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
    synchronized (this) {
      if (error != null) {
        throw error;
      }
    }
  }

  private synchronized void stop() {
    stopping = true;
    notifyAll();
  }

  private synchronized void begin() {
    Runnable taking = TRACING.withCurrentContext(this::take);
    for (; threads < options.concurrency(); threads++) {
      Threads.start("bbq-" + queue + "-" + (threads + 1), taking);
    }
  }

  /** Waits for a stop request or for all threads to end. Returns false if interrupted. */
  private synchronized boolean awaitStop() {
    try {
      while (!stopping && threads > 0) {
        wait();
      }
      return true;
    } catch (InterruptedException interrupted) {
      return false;
    }
  }

  /** Waits up to {@code timeout} for all handler threads to end. Returns false if interrupted. */
  private synchronized boolean awaitThreads(Duration timeout) {
    long end = System.nanoTime() + timeout.toNanos();
    try {
      for (long left = timeout.toNanos(); threads > 0 && left > 0; left = end - System.nanoTime()) {
        TimeUnit.NANOSECONDS.timedWait(this, left);
      }
      return true;
    } catch (InterruptedException interrupted) {
      return false;
    }
  }

  private void take() {
    BbqException why = null;
    try {
      for (var next = subscription.take(FOREVER); next.isPresent(); next = subscription.take(FOREVER)) {
        Delivery delivery = next.get();
        Tracing.Span span = TRACING.process(delivery);
        span.within(() -> {
          handle(delivery, span);
          return null;
        });
      }
    } catch (BbqException ended) {
      why = ended;
    } finally {
      ended(why);
    }
  }

  private synchronized void ended(BbqException why) {
    threads--;
    if (error == null && !client.isClosed()) {
      error = why;
    }
    notifyAll();
  }

  private void handle(Delivery delivery, Tracing.Span span) {
    if (options.concurrency() > 1) {
      delivery.batchTransactionsWith(transactor, Transactor.BATCH_WINDOW);
    }
    Attempt attempt = new Attempt(delivery);
    attempts.add(attempt);
    delivery.onLost(() -> attempt.interrupt(Outcome.LOST));
    Throwable failure = null;
    try {
      handler.handle(delivery);
    } catch (Throwable thrown) {
      failure = thrown;
    }
    span.end(failure);
    Outcome outcome = attempt.end();
    attempts.remove(attempt);
    switch (outcome) {
      case HANDLED -> settle(delivery, failure);
      case LOST -> log(delivery, "lost its lease while it was handled, so the handler was interrupted", null);
      case STOPPED -> requeue(attempt);
    }
  }

  private void settle(Delivery delivery, Throwable failure) {
    if (failure != null) {
      String next = failure instanceof Permanent ? "permanently" : "at attempt " + delivery.attempt();
      log(delivery, "failed " + next, failure);
    }
    // If the handler has settled the message itself, this returns the outcome of that settlement.
    Optional<Nack> how = Optional.ofNullable(failure).map(Nack::forFailure);
    how.map(delivery::nackAsync).orElseGet(delivery::ackAsync).whenComplete((done, error) -> {
      if (error != null && error != failure) {
        log(delivery, "was handled, but not settled, and may be redelivered", error);
      }
    });
  }

  /** Interrupts a handler that has outlasted the grace period. */
  private void interrupt(Attempt attempt) {
    log(attempt.delivery,
        "is returned to the queue because its handler did not finish within the grace period", null);
    attempt.interrupt(Outcome.STOPPED);
  }

  /** Returns the message without counting the attempt, because it did not cause the stop. */
  private static void requeue(Attempt attempt) {
    attempt.delivery.nackAsync(Nack.notStarted());
  }

  /** Logs one line as a warning, and the stack trace at debug level. */
  private void log(Delivery delivery, String what, Throwable error) {
    String message = "message " + delivery.sequence() + " of " + queue;
    String why = error == null ? "" : ": " + Nack.forFailure(error).reason().replaceAll("\\s*\\R\\s*", " ");
    LOGGER.log(Level.WARNING, message + " " + what + why);
    if (error != null) {
      LOGGER.log(Level.DEBUG, "stack trace for " + message, error);
    }
  }

  private enum Outcome {
    /** The handler returned or threw, and that result settles the message. */
    HANDLED,
    /** The lease was lost, so another consumer may have the message. */
    LOST,
    /** The grace period ended. */
    STOPPED
  }

  /** One run of the handler on the current thread. */
  private static final class Attempt {
    final Delivery delivery;
    private final Thread thread = Thread.currentThread();
    private Outcome outcome;

    Attempt(Delivery delivery) {
      this.delivery = delivery;
    }

    synchronized void interrupt(Outcome why) {
      if (outcome == null) {
        outcome = why;
        thread.interrupt();
      }
    }

    /** Ends the attempt. The thread can no longer be interrupted on behalf of this message. */
    synchronized Outcome end() {
      Thread.interrupted();
      outcome = outcome == null ? Outcome.HANDLED : outcome;
      return outcome;
    }
  }
}
