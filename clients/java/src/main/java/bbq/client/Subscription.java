package bbq.client;

import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;

/**
 * A stream of leased messages. Iterate over it or call {@link #next()}. Thread-safe.
 *
 * <p>After a transient failure it opens a new stream and keeps its leases. It ends with an error on a
 * permanent one, such as a missing queue or a token that may not consume from it.
 *
 * <p>A message is returned only while its lease is valid. The lease is then extended until the message is
 * settled, the subscription is cancelled, or the client is closed.
 */
public final class Subscription implements Iterable<Delivery>, AutoCloseable {
  private static final Logger LOGGER = System.getLogger("bbq.client");
  /** The server's default for {@code max_in_flight}. */
  private static final int IN_FLIGHT_DEFAULT = 100;
  /** A stream that lasted this long resets the reconnect backoff. */
  private static final Duration STABLE = Duration.ofSeconds(10);

  static final Duration FOREVER = Duration.ofNanos(Long.MAX_VALUE);

  private enum Phase {
    OPEN,
    /** Receives no more messages, but keeps the leases of those that the application has. */
    CLOSING,
    ENDED
  }

  private final Connection connection;
  private final Settler settler;
  private final SubscribeOptions options;
  /** The client's open subscriptions, including this one. */
  private final Set<Subscription> all;
  private final String session = RandomId.generate();
  private final Leases leases;
  private final Client client;
  private final Backoff backoff = new Backoff();
  private final Deque<Delivery> ready = new ArrayDeque<>();
  /** Completes when the subscription is cancelled or has finished closing. */
  private final CompletableFuture<Void> end = new CompletableFuture<>();
  private Phase phase = Phase.OPEN;
  private Stream stream;
  /** The stream that {@code stream} is replacing. It is cancelled once the new one has opened. */
  private Stream previous;
  private CallException error;
  /** The number of in-flight settlements that block {@code ready}; see {@link #pauseUntil}. */
  private int pauses;
  /** Whether a failure to connect is retried. True for workers, and after the first stream has opened. */
  private boolean retriesConnect;

  private Subscription(Client client, Connection connection, Settler settler, SubscribeOptions options,
      Set<Subscription> all) {
    this.client = client;
    this.connection = connection;
    this.settler = settler;
    this.options = options;
    this.all = all;
    // An extension is sent at half the lease, so a later response would come too late.
    Leases.Extender extender =
        (receipts, length) ->
            client.withDeadline(length.dividedBy(2)).extend(settler.queue(), receipts, length);
    this.leases = new Leases(extender, options.lease(), connection.timer, connection.calls, System::nanoTime);
    all.add(this);
  }

  /** Opens a subscription, waiting up to {@code deadline} for the server to accept it. */
  static Subscription open(
      Client client, Connection connection, Settler settler, SubscribeOptions options, Set<Subscription> all,
      Duration deadline) {
    connection.connect(deadline);
    Subscription subscription = new Subscription(client, connection, settler, options, all);
    CompletableFuture<Void> opened =
        subscription.start().opened.orTimeout(deadline.toNanos(), TimeUnit.NANOSECONDS);
    try {
      Client.await(opened);
    } catch (BbqException failed) {
      subscription.cancel();
      throw failed;
    }
    return subscription;
  }

  /** Opens a subscription in the background, retrying for as long as the server is unreachable. */
  static Subscription openInBackground(
      Client client, Connection connection, Settler settler, SubscribeOptions options,
      Set<Subscription> all) {
    Subscription subscription = new Subscription(client, connection, settler, options, all);
    subscription.retriesConnect = true;
    connection.nodes.choose().thenRun(subscription::start);
    return subscription;
  }

  /**
   * Waits for the next message. Returns empty once the subscription is closed or cancelled.
   *
   * @throws CallException if an error ended the subscription
   */
  public Optional<Delivery> next() {
    return next(FOREVER);
  }

  /** Like {@link #next()}, but also returns empty after {@code timeout}. */
  public Optional<Delivery> next(Duration timeout) {
    Optional<Delivery> next = take(timeout);
    next.ifPresent(Tracing.TRACING::recordDelivery);
    return next;
  }

  /** Like {@link #next(Duration)} without the receive span, because a worker records a process span. */
  synchronized Optional<Delivery> take(Duration timeout) {
    long end = System.nanoTime() + timeout.toNanos();
    while (true) {
      Delivery delivery = pauses == 0 ? ready.poll() : null;
      if (delivery != null) {
        if (stream != null) {
          stream.requestIfReady();
        }
        if (delivery.receipt().isEmpty() || leases.holds(delivery.receipt())) {
          return Optional.of(delivery);
        }
        continue;
      }
      if (error != null) {
        throw error;
      }
      long left = end - System.nanoTime();
      if (phase != Phase.OPEN || left <= 0) {
        return Optional.empty();
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, left);
      } catch (InterruptedException interrupted) {
        throw Connection.interrupted();
      }
    }
  }

  /** Iterates until the subscription ends. Leaving the loop does not end it; call {@link #close}. */
  @Override
  public Iterator<Delivery> iterator() {
    return java.util.stream.Stream.generate(this::next).takeWhile(Optional::isPresent).map(Optional::get)
        .iterator();
  }

  /** Ends the subscription immediately. The server requeues all its messages, even those being processed. */
  public void cancel() {
    synchronized (this) {
      phase = Phase.ENDED;
      ready.clear();
      cancel(stream);
      cancel(previous);
      stream = null;
      previous = null;
      notifyAll();
    }
    all.remove(this);
    leases.markLost(leases.receipts());
    end.complete(null);
  }

  /**
   * Stops receiving, returns the buffered messages to the queue, and waits for pending settlements. Messages
   * that the application has already taken stay leased until they are settled.
   */
  @Override
  public void close() {
    stopReceiving();
    Client.await(settler.flush());
  }

  /** Like {@link #close()}, but waits at most {@code timeout} and then cancels the subscription. */
  void close(Duration timeout) {
    stopReceiving();
    Client.awaitQuietly(timeout, settler.flush(), end);
    cancel();
  }

  /** Stops receiving, and returns the buffered messages to the queue. */
  void stopReceiving() {
    List<Delivery> unstarted = new ArrayList<>();
    synchronized (this) {
      if (phase != Phase.OPEN) {
        return;
      }
      phase = Phase.CLOSING;
      ready.stream().filter(delivery -> leases.holds(delivery.receipt())).forEach(unstarted::add);
      ready.clear();
      notifyAll();
      if (stream != null && !leases.isEmpty()) {
        // The current stream would receive the nacked messages again. A stream with `closing` set gets none.
        previous = stream;
        start();
      }
    }
    unstarted.forEach(delivery -> delivery.nackAsync(Nack.notStarted()));
    endIfDone();
  }

  /** Called before the client closes: returns the buffered messages, if any, to the queue. */
  void returnBuffered() {
    synchronized (this) {
      if (ready.isEmpty()) {
        return;
      }
    }
    stopReceiving();
  }

  /**
   * Withholds messages until the settlement of a retried or last attempt completes. If the next message
   * crashed the process first, the finished one would be charged another attempt.
   */
  void pauseUntil(CompletableFuture<Void> settlement) {
    addPauses(1);
    settlement.whenComplete((done, failed) -> addPauses(-1));
  }

  private synchronized void addPauses(int count) {
    pauses += count;
    notifyAll();
  }

  /** Stops extending the lease of a settled message. */
  void release(Delivery delivery) {
    leases.release(delivery.receipt());
    endIfDone();
  }

  /** Records an Extend call that the application started at {@code since}. */
  void extended(Delivery delivery, long since, Duration lease) {
    leases.extended(delivery.receipt(), since, lease);
  }

  private void endIfDone() {
    synchronized (this) {
      if (phase != Phase.CLOSING || previous != null || !leases.isEmpty()) {
        return;
      }
    }
    cancel();
  }

  private static void cancel(Stream stream) {
    if (stream != null) {
      stream.call.cancel("the subscription has ended", null);
    }
  }

  private synchronized Stream start() {
    Stream next = new Stream();
    if (phase != Phase.ENDED) {
      stream = next;
      connection.reconnect();
      Connection.start(next.call, request(), next);
    }
    return next;
  }

  private SubscribeRequest request() {
    SubscribeRequest.Builder request = SubscribeRequest.newBuilder()
        .setQueue(settler.queue())
        .setMaxInFlight(options.maxInFlight())
        .setClosing(phase != Phase.OPEN)
        .setMaxInFlightBytes(options.maxInFlightBytes())
        .setConcurrency(options.concurrency())
        .setConsumerName(options.consumerName())
        .setSession(session)
        .addAllReceipts(leases.receipts());
    if (options.lease() != null) {
      request.setLeaseDuration(Times.wire(options.lease()));
    }
    return request.build();
  }

  /** Handles a stream's response headers, which mean that it has taken over the session's leases. */
  private void opened(Stream from) {
    synchronized (this) {
      if (from != stream) {
        return;
      }
      retriesConnect = true;
      leases.resumed(from.since);
      cancel(previous);
      previous = null;
    }
    endIfDone();
  }

  private void take(Stream from, SubscribeResponse response) {
    synchronized (this) {
      if (from != stream) {
        return;
      }
      // The server has leased the whole batch, so track every lease before any message is taken.
      for (bbq.v1.Delivery wire : response.getDeliveriesList()) {
        Delivery delivery = new Delivery(wire, client, settler, this);
        if (!wire.getReceipt().isEmpty()) {
          leases.hold(delivery, wire.hasLeaseRemaining() ? Times.duration(wire.getLeaseRemaining()) : null);
        }
        ready.add(delivery);
      }
      notifyAll();
      from.needsRequest = true;
      from.requestIfReady();
    }
    if (response.getLostCount() > 0) {
      leases.markLost(response.getLostList().stream().map(ReceiptFailure::getReceipt).toList());
      endIfDone();
    }
  }

  private void ended(Stream from, CallException cause) {
    synchronized (this) {
      if (from != stream || phase == Phase.ENDED) {
        return;
      }
      stream = null;
      if (cause.allowsResubscribe() && !connection.isClosed()
          && (retriesConnect || !cause.isConnectFailure())) {
        scheduleReconnect(from, cause);
        return;
      }
      error = connection.isClosed() ? CallException.closed("client") : cause;
      cancel(previous);
      notifyAll();
    }
    from.opened.completeExceptionally(error);
    all.remove(this);
    leases.markLost(leases.receipts());
  }

  private void scheduleReconnect(Stream from, CallException cause) {
    retriesConnect = true;
    if (!from.opened.complete(null)) {
      LOGGER.log(Level.INFO,
          "the subscription to " + settler.queue() + " was interrupted, reconnecting: " + cause.getMessage());
    }
    if (System.nanoTime() - from.since >= STABLE.toNanos()) {
      backoff.reset();
    }
    try {
      Runnable again = () -> connection.nodes.choose().thenRun(this::start);
      connection.timer.schedule(again, backoff.delay(cause).toMillis(), TimeUnit.MILLISECONDS);
    } catch (RejectedExecutionException closed) {
      error = CallException.closed("client");
      notifyAll();
    }
  }

  /** One Subscribe call. */
  private final class Stream extends ClientCall.Listener<SubscribeResponse> {
    final CompletableFuture<Void> opened = new CompletableFuture<>();
    final long since = System.nanoTime();
    final ClientCall<SubscribeRequest, SubscribeResponse> call =
        connection.channel.newCall(QueueServiceGrpc.getSubscribeMethod(), CallOptions.DEFAULT);
    /** Whether the next response has yet to be requested from gRPC. */
    boolean needsRequest;

    /**
     * Requests the next response if the buffer has space. Credit does not limit at-most-once messages, so
     * this leaves them to HTTP/2 flow control.
     */
    void requestIfReady() {
      int bound = options.maxInFlight() == 0 ? IN_FLIGHT_DEFAULT : options.maxInFlight();
      if (needsRequest && ready.size() <= bound) {
        needsRequest = false;
        call.request(1);
      }
    }

    @Override
    public void onHeaders(Metadata headers) {
      Subscription.this.opened(this);
      opened.complete(null);
    }

    @Override
    public void onMessage(SubscribeResponse response) {
      take(this, response);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      Status ending =
          status.isOk() ? Status.UNAVAILABLE.withDescription("the server ended the subscription") : status;
      ended(this, connection.error(ending.asRuntimeException(trailers)));
    }
  }
}
