package bbq.client;

import java.net.SocketAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;

/**
 * Races connection attempts, as in Happy Eyeballs (RFC 8305). A pass resolves every endpoint and tries each
 * of its addresses, staggered. Passes start at a steady pace and overlap, so a slow handshake can still win
 * while a lost SYN delays nothing.
 *
 * <p>Everything but name resolution and {@link #failure} runs on the timer's thread.
 */
final class Dialer {
  /** The owner of a dialer. */
  interface Listener {
    Transport newTransport(Endpoint endpoint, SocketAddress address);

    /** An attempt has succeeded, and all others have been dropped. */
    void connected(Transport transport);

    /** Every attempt of a pass has failed; {@code error} is the most telling one. */
    void failed(CallException error);

    /** {@link Dialer#dial} would now start another pass. */
    void pauseEnded();
  }

  /** The timeout of a lookup, and of the handshakes with one address. */
  private static final Duration ATTEMPT_TIMEOUT = Duration.ofSeconds(10);
  /** How long an attempt may take before the next one starts beside it. */
  private static final long HEAD_START_MS = 300;
  private static final long PAUSE_MS = 500;
  /** The pause once an outage has lasted for {@code LONG_OUTAGE}. */
  private static final long LONG_PAUSE_MS = 2_000;
  private static final long LONG_OUTAGE = TimeUnit.SECONDS.toNanos(30);

  private final String url;
  private final ScheduledExecutorService timer;
  private final Executor lookups;
  private final Sockets sockets;
  private final Listener listener;
  /** Null while no connection is wanted. */
  private volatile Race race;

  Dialer(String url, ScheduledExecutorService timer, Executor lookups, Sockets sockets, Listener listener) {
    this.url = url;
    this.timer = timer;
    this.lookups = lookups;
    this.sockets = sockets;
    this.listener = listener;
  }

  /** Starts a pass over these endpoints, unless the pause after the previous one is still running. */
  void dial(List<Endpoint> endpoints) {
    if (race == null) {
      race = new Race();
    }
    race.startPass(endpoints);
  }

  /** Drops all attempts. */
  void stop() {
    Race ended = race;
    race = null;
    if (ended != null) {
      ended.pause.cancel(false);
      ended.attempts.forEach(Transport::close);
    }
  }

  /** Returns the most telling error since the last pass ended, or null. */
  CallException failure() {
    Race running = race;
    return running == null ? null : running.failure;
  }

  /** The passes of one outage. */
  private final class Race {
    private final Set<Transport> attempts = new HashSet<>();
    private long since = System.nanoTime();
    private long lastPassAt = since;
    private Future<?> pause;
    private boolean isPausing;
    private volatile CallException failure;

    void startPass(List<Endpoint> endpoints) {
      if (isPausing) {
        return;
      }
      long now = System.nanoTime();
      if (now - lastPassAt > TimeUnit.MILLISECONDS.toNanos(2 * LONG_PAUSE_MS)) {
        // Nobody has waited for a while, so the outage is new to this caller.
        since = now;
      }
      lastPassAt = now;
      long longest = now - since < LONG_OUTAGE ? PAUSE_MS : LONG_PAUSE_MS;
      isPausing = true;
      long pauseMs = ThreadLocalRandom.current().nextLong(longest * 3 / 5, longest);
      pause = timer.schedule(this::endPause, pauseMs, TimeUnit.MILLISECONDS);
      List<CallException> errors = new ArrayList<>();
      staggered(endpoints, endpoint -> tryEndpoint(endpoint, errors)).thenRunAsync(() -> {
        if (race == this) {
          CallException error = errors.stream().reduce(failure, CallException::moreTelling);
          failure = null;
          listener.failed(error);
        }
      }, timer);
    }

    /** Waits for the I/O thread: while that is the bottleneck, as in a cold JVM, more attempts only hurt. */
    private void endPause() {
      sockets.whenCaughtUp().thenRunAsync(() -> {
        isPausing = false;
        listener.pauseEnded();
      }, timer);
    }

    /** Starts each attempt when the one before has failed or had its head start. Completes when all have. */
    private <T> CompletableFuture<Void> staggered(List<T> all, Function<T, CompletableFuture<Void>> attempt) {
      if (all.isEmpty() || race != this) {
        return CompletableFuture.completedFuture(null);
      }
      CompletableFuture<Void> first = attempt.apply(all.get(0));
      CompletableFuture<Void> others = first.copy()
          .completeOnTimeout(null, HEAD_START_MS, TimeUnit.MILLISECONDS)
          .thenComposeAsync(next -> staggered(all.subList(1, all.size()), attempt), timer);
      return CompletableFuture.allOf(first, others);
    }

    private CompletableFuture<Void> tryEndpoint(Endpoint endpoint, List<CallException> errors) {
      return CompletableFuture.supplyAsync(() -> resolve(endpoint), lookups)
          .orTimeout(ATTEMPT_TIMEOUT.toNanos(), TimeUnit.NANOSECONDS)
          .thenComposeAsync(
              addresses -> staggered(addresses, address -> tryAddress(endpoint, address, errors)), timer)
          .exceptionallyAsync(error -> record(error.getCause(), errors), timer);
    }

    private CompletableFuture<Void> tryAddress(
        Endpoint endpoint, SocketAddress address, List<CallException> errors) {
      Transport transport = listener.newTransport(endpoint, address);
      attempts.add(transport);
      return transport.connect().orTimeout(ATTEMPT_TIMEOUT.toNanos(), TimeUnit.NANOSECONDS)
          .handleAsync((done, error) -> {
            attempts.remove(transport);
            if (error != null || race != this) {
              transport.close();
              return error == null ? null : record(error, errors);
            }
            stop();
            listener.connected(transport);
            return null;
          }, timer);
    }

    private Void record(Throwable thrown, List<CallException> errors) {
      CallException error = CallException.connecting(url, thrown, ATTEMPT_TIMEOUT);
      errors.add(error);
      failure = CallException.moreTelling(failure, error);
      return null;
    }
  }

  private static List<SocketAddress> resolve(Endpoint endpoint) {
    try {
      return endpoint.resolve();
    } catch (UnknownHostException unknown) {
      throw CallException.unresolved(endpoint.host(), unknown);
    }
  }
}
