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
 * One call of {@link Client#work}: threads that take messages and handle them until the worker has to stop.
 *
 * <p>Always true: when it returns, every message that it had is settled or given back, as far as the server could be reached; a handler
 * is interrupted only for its own message.
 */
final class Worker {
  private static final Logger LOGGER = System.getLogger("bbq.client");
  /** How long handlers may take to end once they were interrupted. */
  private static final Duration INTERRUPTED = Duration.ofSeconds(1);
  /** How long the worker waits for the answers to its last settlements. */
  private static final Duration SETTLING = Duration.ofSeconds(5);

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

  Worker(Client client, String queue, Subscription subscription, Transactor transactor, Handler handler, WorkOptions options) {
    this.client = client;
    this.queue = queue;
    this.subscription = subscription;
    this.transactor = transactor;
    this.handler = handler;
    this.options = options;
  }

  /** Works until it has to stop; throws the error that ended the subscription. */
  void run() {
    Runnable stop = this::stop;
    if (options.stopsOnSignals()) {
      Signals.add(stop);
    }
    boolean isInterrupted = false;
    try {
      begin();
      isInterrupted = !awaitStop();
      subscription.stopTaking();
      isInterrupted |= !awaitThreads(options.grace());
      attempts.forEach(this::interrupt);
      isInterrupted |= !awaitThreads(INTERRUPTED);
      attempts.forEach(Worker::giveBack);
      subscription.close(SETTLING);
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
    Runnable taking = TRACING.passedOn(this::take);
    for (; threads < options.concurrency(); threads++) {
      Threads.start("bbq-" + queue + "-" + (threads + 1), taking);
    }
  }

  /** Waits until it has to stop, or can't go on; false if that is because the thread was interrupted. */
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

  /** Waits until no handler runs any more, but no longer than that; false if the thread was interrupted, which ends the waiting. */
  private synchronized boolean awaitThreads(Duration patience) {
    long end = System.nanoTime() + patience.toNanos();
    try {
      for (long left = patience.toNanos(); threads > 0 && left > 0; left = end - System.nanoTime()) {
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
      delivery.transactWith(transactor, Transactor.QUICK);
    }
    Attempt attempt = new Attempt(delivery);
    attempts.add(attempt);
    delivery.whenLost(() -> attempt.interrupt(Outcome.LOST));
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
      case STOPPED -> giveBack(attempt);
    }
  }

  private void settle(Delivery delivery, Throwable failure) {
    if (failure != null) {
      String next = failure instanceof Permanent ? "permanently" : "at attempt " + delivery.attempt();
      log(delivery, "failed " + next, failure);
    }
    // If the handler has settled the message itself, this is how that went.
    Optional<Nack> how = Optional.ofNullable(failure).map(Nack::because);
    how.map(delivery::nackAsync).orElseGet(delivery::ackAsync).whenComplete((done, error) -> {
      if (error != null && error != failure) {
        log(delivery, "was handled, but not settled, and may come again", error);
      }
    });
  }

  /** The grace time is over. */
  private void interrupt(Attempt attempt) {
    log(attempt.delivery, "is given back, as its handler did not end within the grace time", null);
    attempt.interrupt(Outcome.STOPPED);
  }

  /** It is not the message's fault that the worker stops, so the attempt does not count. */
  private static void giveBack(Attempt attempt) {
    attempt.delivery.nackAsync(Nack.notStarted());
  }

  /** In one line; the stack trace is for those who want it. */
  private void log(Delivery delivery, String what, Throwable error) {
    String message = "message " + delivery.sequence() + " of " + queue;
    String why = error == null ? "" : ": " + Nack.because(error).reason().replaceAll("\\s*\\R\\s*", " ");
    LOGGER.log(Level.WARNING, message + " " + what + why);
    if (error != null) {
      LOGGER.log(Level.DEBUG, "where " + message + " failed", error);
    }
  }

  private enum Outcome {
    /** The handler returned or threw, and that counts. */
    HANDLED,
    /** Somebody else may have the message. */
    LOST,
    /** The worker's grace time was over. */
    STOPPED
  }

  /** A handler at work on the current thread. */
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

    /** From here on the thread is no longer interrupted for this message. */
    synchronized Outcome end() {
      Thread.interrupted();
      outcome = outcome == null ? Outcome.HANDLED : outcome;
      return outcome;
    }
  }
}
