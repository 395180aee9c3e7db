package bbq.client;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.Deque;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/**
 * Runs a handler to its real end, and settles its message accordingly. Workers and the testing
 * package share this code.
 *
 * <p>Invariant: a message is acked only if the work has finished. Every other ending is a nack with
 * a reason.
 */
final class Endings {
  /** Results that stand for work which has not been started, or whose outcome cannot be known. */
  private static final Set<String> UNFINISHED =
      Set.of(
          "java.lang.Runnable",
          "java.util.concurrent.Callable",
          "java.util.stream.BaseStream",
          "java.lang.Process",
          "java.util.concurrent.Flow$Publisher",
          "org.reactivestreams.Publisher");

  private static final ClassValue<Boolean> IS_UNFINISHED =
      new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
          return UNFINISHED.contains(type.getName())
              || Arrays.stream(type.getInterfaces()).anyMatch(this::get)
              || (type.getSuperclass() != null && get(type.getSuperclass()));
        }
      };

  /** The job whose handler or failure hook this thread runs. */
  private static final ScopedValue<Delivery> RUNNING = ScopedValue.newInstance();

  private Endings() {}

  /** Whether this thread runs a job of {@code queue}, and so holds one of that queue's slots. */
  static boolean isRunningJobOf(Connection connection, String queue) {
    return RUNNING.isBound()
        && RUNNING.get().queue().equals(queue)
        && RUNNING.get().origin().isSessionOn(connection);
  }

  /** Returns the handler inside its middleware, the first of which is outermost. */
  static Handler wrap(Handler handler, List<Middleware> middleware) {
    Handler wrapped = failingIfInterrupted(handler);
    for (int i = middleware.size() - 1; i >= 0; i--) {
      Middleware outer = middleware.get(i);
      Handler next = wrapped;
      wrapped = failingIfInterrupted(job -> outer.around(job, next));
    }
    return wrapped;
  }

  /** By Java's convention, code that gives up on an interrupt sets the flag again and returns. */
  private static Handler failingIfInterrupted(Handler handler) {
    return job -> {
      handler.handle(job);
      if (Thread.interrupted() && !job.isSettled()) {
        throw new InterruptedException(
            "the handler returned with its thread's interrupt flag set, so its work may be"
                + " unfinished");
      }
    };
  }

  /** Runs a handler and returns what it has thrown, or null. */
  static Throwable run(Handler handler, Delivery delivery) {
    try {
      return ScopedValue.where(RUNNING, delivery)
          .call(() -> {
            handler.handle(delivery);
            return null;
          });
    } catch (Throwable thrown) {
      return thrown;
    }
  }

  /**
   * Waits for all the work that a handler's result stands for or contains, and throws the first
   * failure. Returns the result without the futures and optionals around it, or null if it has
   * futures inside.
   */
  static Object await(Object result) throws Exception {
    if (result == null) {
      return null;
    }
    Object value = result;
    Deque<Object> rest = new ArrayDeque<>(List.of(result));
    Set<Object> seen = Collections.newSetFromMap(new IdentityHashMap<>(4));
    Throwable first = null;
    while (!rest.isEmpty()) {
      Object next = rest.remove();
      try {
        if (seen.add(next)) {
          Object[] parts = awaitParts(next);
          Arrays.stream(parts).filter(Objects::nonNull).forEach(rest::add);
          if (next == value && (isFuture(next) || next instanceof Optional<?>)) {
            value = parts.length == 0 ? null : parts[0];
          } else if (isFuture(next)) {
            value = null;
          }
        }
      } catch (InterruptedException interrupted) {
        rest.stream().filter(Endings::isFuture).forEach(Endings::cancel);
        throw interrupted;
      } catch (Exception | Error failure) {
        // A retry must not run beside the rest of this attempt's work.
        first = first == null ? failure : first;
      }
    }
    if (first != null) {
      rethrow(first);
    }
    return value;
  }

  private static boolean isFuture(Object value) {
    return value instanceof Future<?> || value instanceof CompletionStage<?>;
  }

  /** Returns the value of a future, or the elements of a container. */
  private static Object[] awaitParts(Object value) throws Exception {
    if (isFuture(value)) {
      Future<?> future =
          value instanceof CompletionStage<?> stage ? futureOf(stage) : (Future<?>) value;
      return new Object[] {get(future, value)};
    } else if (value instanceof Throwable failure) {
      rethrow(failure);
    } else if (value instanceof Object[] array) {
      return array;
    } else if (value instanceof Collection<?> collection) {
      return collection.toArray();
    } else if (value instanceof Map<?, ?> map) {
      return new Object[] {map.keySet(), map.values()};
    } else if (value instanceof Map.Entry<?, ?> entry) {
      return new Object[] {entry.getKey(), entry.getValue()};
    } else if (value instanceof Optional<?> optional) {
      return optional.stream().toArray();
    } else if (IS_UNFINISHED.get(value.getClass())) {
      throw new IllegalStateException(
          "the handler returned a "
              + value.getClass().getName()
              + ", which the worker cannot wait for; finish that work first, or return a Future of"
              + " it");
    }
    return new Object[0];
  }

  /**
   * A stage need not support {@code toCompletableFuture}, nor {@code get} if it is a minimal one.
   */
  private static Future<?> futureOf(CompletionStage<?> stage) {
    CompletableFuture<Object> future = new CompletableFuture<>();
    stage.whenComplete((value, failure) -> {
      if (failure == null) {
        future.complete(value);
      } else {
        future.completeExceptionally(failure);
      }
    });
    return future;
  }

  private static Object get(Future<?> future, Object original) throws Exception {
    try {
      return future.get();
    } catch (ExecutionException failed) {
      rethrow(failed.getCause() == null ? failed : failed.getCause());
      throw failed;
    } catch (InterruptedException interrupted) {
      cancel(original);
      throw interrupted;
    }
  }

  private static void cancel(Object work) {
    try {
      Future<?> future =
          work instanceof Future<?> plain
              ? plain
              : ((CompletionStage<?>) work).toCompletableFuture();
      future.cancel(true);
    } catch (UnsupportedOperationException uncancellable) {
      // The work goes on, like a handler that ignores its interrupt.
    }
  }

  private static void rethrow(Throwable failure) throws Exception {
    if (failure instanceof Error error) {
      throw error;
    }
    throw failure instanceof Exception exception ? exception : new ExecutionException(failure);
  }

  /**
   * Settles a message whose handler has ended; {@code failure} is null on success. It blocks while
   * a kind's failure hook runs.
   */
  static void finish(Delivery delivery, Throwable failure, Duration duration) {
    KindAttempt<?> attempt = delivery.kindAttempt();
    if (attempt != null && attempt.isAbandoned()) {
      return;
    }
    Nack nack = null;
    if (failure != null) {
      nack = attempt == null ? Nack.forFailure(failure) : attempt.nackFor(failure);
    }
    settle(delivery, failure, nack, duration);
  }

  /**
   * Logs an attempt and settles its message. {@code failure} and {@code nack} are null for an ack.
   */
  static void settle(Delivery delivery, Throwable failure, Nack nack, Duration duration) {
    new AttemptRecord(delivery, duration, failure, nack).write();
    if (delivery.isLost()) {
      // The server has taken the message back, or will when the lease expires or the session ends.
      return;
    }
    // If the handler has settled the message itself, this returns the outcome of that settlement.
    delivery
        .settleForWorker(Optional.ofNullable(nack))
        .whenComplete((done, error) -> {
          if (error != null && error != failure) {
            log(delivery, "was handled, but not settled, and may be redelivered: " + error, null);
          }
        });
  }

  /** Logs a warning about a delivery, with the stack trace of {@code error} unless that is null. */
  static void log(Delivery delivery, String what, Throwable error) {
    String message = "attempt " + delivery.attempt() + " at " + delivery.label() + " " + what;
    if (error == null) {
      delivery.log().warn(message);
    } else {
      delivery.log().warn(message + ": " + Failures.headline(error), error);
    }
  }
}
