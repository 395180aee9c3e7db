package bbq.client;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * A stream of leased messages. Iterate over it or call {@link #next()}. Thread-safe.
 *
 * <p>Its leases belong to a session, so after a transient failure it opens a new stream and keeps
 * them. It ends with an error on a permanent one, such as a missing queue or a token that may not
 * consume from it.
 *
 * <p>A message is returned only while its lease is valid. The lease is then extended until the
 * message is settled or the subscription is closed. A subscription stays open until it or its
 * client is closed.
 */
public final class Subscription implements Iterable<Delivery>, AutoCloseable {
  /** How long {@code close} waits for pending settlements before it ends the session. */
  private static final Duration DRAIN_TIMEOUT = Duration.ofSeconds(2);

  private final Object lock = new Object();
  private final Session session;
  private final Outstanding outstanding;

  /** The at-most-once messages whose ack was pending when the wait of {@code next} ended. */
  private final Queue<CompletableFuture<Optional<Delivery>>> acking = new ConcurrentLinkedQueue<>();

  private boolean hasFailed;

  Subscription(
      Connection connection, PlainCalls plain, SubscribeOptions options, Outstanding outstanding) {
    this.outstanding = outstanding;
    session = new Session(connection, plain, options.wire(RandomId.generate()), new Owner(), lock);
  }

  private final class Owner implements Session.Owner {
    @Override
    public void changed() {
      if (session.hasFailed() && !hasFailed) {
        hasFailed = true;
        Threads.run(Subscription.this::close);
      }
      lock.notifyAll();
    }

    @Override
    public int busySlots() {
      return 0;
    }
  }

  /** Opens the first stream, waiting until the deadline for the server to accept it. */
  Subscription open(Deadline deadline) {
    outstanding.subscriptions.add(this);
    CallException error;
    synchronized (lock) {
      session.open();
      try {
        Waits.until(lock, () -> session.hasOpened() || hasFailed || session.hasEnded(), deadline);
        if (session.hasOpened()) {
          return this;
        }
        error =
            Objects.requireNonNullElseGet(session.streamError(), CallException::deadlineExceeded);
      } catch (InterruptedException interrupted) {
        error = CallException.interrupted();
      }
    }
    close();
    throw error;
  }

  /**
   * Waits for the next message. Returns empty once the subscription is closed. An at-most-once
   * message is acked first, which takes a round trip.
   *
   * @throws CallException if an error ended the subscription, or the thread is interrupted
   */
  public Optional<Delivery> next() {
    return next(Waits.NEVER);
  }

  /** Like {@link #next()}, but also returns empty after {@code timeout}. */
  public Optional<Delivery> next(Duration timeout) {
    return next(Waits.deadline(timeout));
  }

  private Optional<Delivery> next(Deadline deadline) {
    Optional<Delivery> delivery = Optional.empty();
    while (delivery.isEmpty()) {
      CompletableFuture<Optional<Delivery>> acked = acking.poll();
      if (acked == null) {
        delivery = take(deadline);
        if (delivery.isEmpty() || !delivery.get().needsAckFirst()) {
          break;
        }
        acked = delivery.get().ackBeforeStart();
      }
      if (!Waits.untilDone(acked, deadline)) {
        acking.add(acked);
        if (Thread.currentThread().isInterrupted()) {
          throw CallException.interrupted();
        }
        return Optional.empty();
      }
      delivery = acked.join();
    }
    delivery.ifPresent(session.tracing()::recordDelivery);
    return delivery;
  }

  private Optional<Delivery> take(Deadline deadline) {
    synchronized (lock) {
      try {
        BooleanSupplier isReady = () -> session.canStart() || hasFailed || session.hasEnded();
        while (!isReady.getAsBoolean() && !deadline.isExpired()) {
          session.checkThreads();
          Waits.until(lock, isReady, Waits.deadline(Session.CHECK_INTERVAL).minimum(deadline));
        }
      } catch (InterruptedException interrupted) {
        throw CallException.interrupted();
      }
      if (!session.canStart()) {
        session.throwIfFailed();
      }
      return session.canStart() ? Optional.of(session.take()) : Optional.empty();
    }
  }

  /**
   * Iterates until the subscription ends. Leaving the loop does not end it; call {@link #close}.
   */
  @Override
  public Iterator<Delivery> iterator() {
    return Stream.generate(this::next).takeWhile(Optional::isPresent).map(Optional::get).iterator();
  }

  /**
   * Runs {@code action} for each message until the subscription ends. If it throws, the message is
   * nacked first, so that a poison message uses up its attempts. {@link #close} alone cannot see
   * the exception.
   */
  @Override
  public void forEach(Consumer<? super Delivery> action) {
    for (Delivery delivery : this) {
      try {
        action.accept(delivery);
      } catch (Throwable failure) {
        delivery.nackAsync(Nack.forFailure(failure));
        throw failure;
      }
    }
  }

  /**
   * Sends the pending acks and nacks, and then returns all unsettled messages to the queue without
   * counting their attempt. Waits up to 2 s for each step, even if the thread is interrupted; an
   * ack or nack that is still pending then fails.
   */
  @Override
  public void close() {
    closeAll(List.of(this));
  }

  /** Closes subscriptions side by side. */
  static void closeAll(List<Subscription> all) {
    all.forEach(Subscription::drain);
    Deadline deadline = Waits.deadline(DRAIN_TIMEOUT);
    for (Subscription one : all) {
      synchronized (one.lock) {
        Waits.uninterruptibly(
            one.lock, () -> one.session.hasEnded() || one.session.isDrained(), deadline);
      }
    }
    Session.leaveAll(all.stream().map(one -> one.session).toList());
    for (Subscription one : all) {
      one.outstanding.subscriptions.remove(one);
      while (one.acking.poll() != null) {
        one.session
            .log()
            .warn(
                "an at-most-once message of "
                    + one.session.queue()
                    + " was acked for a call of next that ended first, and is lost");
      }
    }
  }

  /** Takes no more messages. */
  void drain() {
    synchronized (lock) {
      session.drain();
    }
  }

  /** Returns the results of the pending acks and nacks. */
  List<CompletableFuture<Void>> unconfirmed() {
    synchronized (lock) {
      return session.unconfirmed();
    }
  }
}
