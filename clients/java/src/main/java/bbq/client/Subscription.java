package bbq.client;

import bbq.client.Connection.RetryPolicy;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * A stream of leased messages. Iterate over it or call {@link #next()}. Thread-safe.
 *
 * <p>Its leases belong to a session, so after a transient failure it opens a new stream and keeps them. It
 * ends with an error on a permanent one, such as a missing queue or a token that may not consume from it.
 *
 * <p>A message is returned only while its lease is valid. The lease is then extended until the message is
 * settled or the subscription is closed.
 */
public final class Subscription implements Iterable<Delivery>, AutoCloseable {
  /** The server's default for {@code max_in_flight}. */
  private static final int IN_FLIGHT_DEFAULT = 100;
  /** How long the server waits for a session after it has seen its connection close. */
  private static final Duration RECONNECT_WINDOW = Duration.ofSeconds(3);
  /** Bounds the delay between attempts to resubscribe while leases are at stake. */
  private static final long URGENT_BACKOFF_MAX_MS = 400;

  static final Duration FOREVER = Duration.ofNanos(Long.MAX_VALUE);

  private enum Phase {
    OPEN,
    /** Receives no more messages, but keeps the leases of those that the application has. */
    DRAINING,
    /** Is ending, and keeps only the leases whose acks or nacks are pending. */
    SETTLING,
    ENDED
  }

  private final Connection connection;
  private final Settler settler;
  private final SubscribeOptions options;
  /** Above 0 only in a worker, which then returns the messages that wait too long for a handler. */
  private final int maxPrefetch;
  /** The client's open subscriptions, including this one. */
  private final Set<Subscription> all;
  private final String session = RandomId.generate();
  private final Leases leases;
  private final DeliveryBuffer ready;
  /** Completes when the session is over. */
  private final CompletableFuture<Void> left = new CompletableFuture<>();
  /** Completes when {@link #close} should return although the session still waits for settlements. */
  private final CompletableFuture<Void> detached = new CompletableFuture<>();
  /** Completes when the client closes, which ends that wait. */
  private final CompletableFuture<Void> abandoned = new CompletableFuture<>();
  /** Completes when the first stream has been accepted or has ended. Fails if the subscription has. */
  private final CompletableFuture<Void> opened = new CompletableFuture<>();
  /** Completes when the application takes no more messages, not even at-most-once ones. */
  private final CompletableFuture<Void> unwanted = new CompletableFuture<>();
  private final String consumerName;
  private Backoff backoff = new Backoff();
  private Phase phase = Phase.OPEN;
  /** The latest stream; null before the first. */
  private volatile Stream stream;
  /** The stream that a drain has replaced. The server ends it when it accepts the new one. */
  private Stream previous;
  private CallException error;
  /** Whether the next stream is waiting for a transport. */
  private boolean isConnecting;
  private boolean isReturnScheduled;
  /** Whether the latest attempt to open a stream has failed. */
  private volatile boolean isUnreachable;
  /** When the last accepted stream ended. */
  private long brokeAt = System.nanoTime() - RECONNECT_WINDOW.toNanos();

  Subscription(Client client, Connection connection, Settler settler, SubscribeOptions options,
      int maxPrefetch, Set<Subscription> all) {
    this.connection = connection;
    this.settler = settler;
    this.options = options;
    this.maxPrefetch = maxPrefetch;
    this.all = all;
    ready = new DeliveryBuffer(
        options.maxInFlight() == 0 ? IN_FLIGHT_DEFAULT : options.maxInFlight(), maxPrefetch);
    consumerName = ConsumerName.orDefault(options.consumerName());
    this.leases = new Leases(
        (receipts, length) -> client.withDeadline(length).extend(settler.queue(), receipts, length),
        connection.timer, connection.calls, System::nanoTime, this::wake);
    all.add(this);
  }

  /** Opens the first stream, waiting until the deadline for the server to accept it. */
  Subscription open(Deadline deadline) {
    try {
      connection.awaitTransport(deadline);
      openInBackground();
      Client.await(opened.orTimeout(deadline.left().toNanos(), TimeUnit.NANOSECONDS));
      return this;
    } catch (BbqException failed) {
      leave();
      throw failed;
    }
  }

  /** Opens the next stream as soon as there is a transport. */
  synchronized void openInBackground() {
    if (isOver()) {
      end();
    } else if (!isConnecting) {
      isConnecting = true;
      CompletableFuture<Transport> transport = connection.transport();
      transport.whenCompleteAsync(this::connected, transport.isDone() ? Runnable::run : connection.calls);
    }
  }

  /** Whether no further stream is needed. */
  private boolean isOver() {
    return phase == Phase.ENDED || (phase != Phase.OPEN && leases.receipts().isEmpty());
  }

  /**
   * Waits for the next message. Returns empty once the subscription is closed.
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
      returnOverdue();
      if (!unwanted.isDone() && !ready.isEmpty() && !leases.isStale(ready.first().receipt())) {
        Delivery delivery = ready.removeFirst();
        stream.requestIfReady();
        if (delivery.receipt().isEmpty() || leases.take(delivery.receipt())) {
          return Optional.of(delivery);
        }
        continue;
      }
      if (error != null) {
        throw error;
      }
      long wait = end - System.nanoTime();
      boolean expectsMore = !unwanted.isDone() && (phase == Phase.OPEN || !unreadStreams().isEmpty());
      if (!expectsMore || wait <= 0) {
        return Optional.empty();
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, wait);
      } catch (InterruptedException interrupted) {
        throw Connection.interrupted();
      }
    }
  }

  /**
   * Returns the prefetched messages if one has waited too long, and schedules the next check. It keeps as
   * many unsettled messages as the concurrency, because the server would send those again at once. So a
   * handler that has settled its message and keeps running does not count.
   */
  private void returnOverdue() {
    long now = System.nanoTime();
    List<Delivery> overdue = ready.removeOverdue(() -> options.concurrency() - leases.inProgress(), now);
    if (!overdue.isEmpty()) {
      // Released first, so that they expire if the nack fails.
      overdue.forEach(Delivery::release);
      settler.returnUnstarted(overdue.stream().map(Delivery::receipt).toList());
      stream.requestIfReady();
    }
    OptionalLong next = isReturnScheduled ? OptionalLong.empty() : ready.overdueAt();
    if (next.isPresent()) {
      isReturnScheduled = true;
      // An overdue message that is still here was kept, and needs no check now.
      long delay = next.getAsLong() - now > 0 ? next.getAsLong() - now : DeliveryBuffer.WAIT_MAX.toNanos();
      connection.timer.schedule(
          () -> connection.calls.execute(this::onReturnTimer), delay, TimeUnit.NANOSECONDS);
    }
  }

  private synchronized void onReturnTimer() {
    isReturnScheduled = false;
    returnOverdue();
  }

  private synchronized void wake() {
    notifyAll();
  }

  /** Iterates until the subscription ends. Leaving the loop does not end it; call {@link #close}. */
  @Override
  public Iterator<Delivery> iterator() {
    return java.util.stream.Stream.generate(this::next).takeWhile(Optional::isPresent).map(Optional::get)
        .iterator();
  }

  /**
   * Runs {@code action} for each message until the subscription ends. If it throws, the message is nacked
   * first, so that a poison message uses up its attempts. {@link #close} alone cannot see the exception.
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
   * Sends the pending acks and nacks, and then returns all unsettled messages to the queue without counting
   * their attempt. At-most-once messages cannot be returned: those that were received but not taken are
   * discarded, and their count is logged. Waits up to 2 s for each step, even if the thread is interrupted.
   * An ack or nack that is still pending then keeps its lease, until its own deadline or the client's close.
   */
  @Override
  public void close() {
    SerialRunner.handOff();
    CompletableFuture.anyOf(startClosing(), detached).join();
  }

  /** Starts closing, and ends the session even if settlements are still pending after the first wait. */
  CompletableFuture<Void> leave() {
    abandoned.complete(null);
    return startClosing();
  }

  private synchronized CompletableFuture<Void> startClosing() {
    stopHandingOut();
    end();
    return left.thenRun(this::discardBuffered);
  }

  /** Makes {@link #take} return no more messages, not even the at-most-once ones that a drain keeps. */
  synchronized void stopHandingOut() {
    unwanted.complete(null);
    notifyAll();
  }

  private synchronized void discardBuffered() {
    if (!ready.isEmpty()) {
      Log.warn("discarded " + ready.size() + " at-most-once messages of " + settler.queue()
          + " that were received but not handled; such messages cannot be returned to their queue");
      ready.clear();
    }
    all.remove(this);
  }

  /**
   * Starts ending the session. The last stream stays open until that is done, because the server takes a
   * session that just disappears for a crash.
   */
  private synchronized void end() {
    if (phase == Phase.OPEN || phase == Phase.DRAINING) {
      stopReceiving(Phase.ENDED);
      connection.calls.execute(this::endSession);
    }
  }

  private void endSession() {
    try {
      Client.awaitQuietly(Client.CLOSE_TIMEOUT, settler.flush());
      awaitSettlements();
      leases.releaseAll();
      if (stream != null && !isUnreachable) {
        Deadline deadline = Deadline.after(Client.CLOSE_TIMEOUT);
        // A stream that is still being opened could overtake the last one, and get new messages.
        Client.awaitQuietly(Client.CLOSE_TIMEOUT, stream.opened);
        connection.unary(QueueServiceGrpc.getSubscribeMethod(), request(), RetryPolicy.IDEMPOTENT, deadline);
      }
    } catch (CallException ended) {
      // Success looks like this too, because the stream ends without a response. Otherwise the leases lapse.
    } finally {
      readToEnd();
      cancelStreams();
    }
  }

  /**
   * Gives up all leases but those with a pending settlement, and keeps a stream open for these until each has
   * an outcome. If the session ended first, their finished jobs would be redelivered.
   */
  private void awaitSettlements() {
    CompletableFuture<Void> settled = leases.keepOnlySettling();
    if (settled.isDone() || abandoned.isDone()) {
      return;
    }
    detached.completeOnTimeout(null, Client.CLOSE_TIMEOUT.toNanos(), TimeUnit.NANOSECONDS);
    synchronized (this) {
      phase = Phase.SETTLING;
      previous = stream;
      openInBackground();
    }
    Client.awaitQuietly(FOREVER, CompletableFuture.anyOf(settled, abandoned));
    synchronized (this) {
      phase = Phase.ENDED;
    }
  }

  /** Returns the streams that may still carry at-most-once messages. */
  private synchronized List<Stream> unreadStreams() {
    return java.util.stream.Stream.of(previous, stream).filter(Objects::nonNull).distinct()
        .filter(each -> each.isAtMostOnce && !each.ended.isDone()).toList();
  }

  /** Receives what the server had sent before it stopped, to hand it out or at least to count it. */
  private void readToEnd() {
    List<Stream> unread = unreadStreams();
    unread.forEach(Stream::requestAll);
    CompletableFuture<Void> ended =
        CompletableFuture.allOf(unread.stream().map(each -> each.ended).toArray(CompletableFuture[]::new));
    Client.awaitQuietly(FOREVER, CompletableFuture.anyOf(ended, unwanted));
    Client.awaitQuietly(Client.CLOSE_TIMEOUT, ended);
  }

  private synchronized void cancelStreams() {
    unreadStreams().forEach(each -> warnOfLossInTransit("it did not end in time"));
    for (Stream each : new Stream[] {stream, previous}) {
      if (each != null) {
        each.call.cancel("the subscription has ended", null);
      }
    }
    // Otherwise it stays, so that closing the client reports the messages that nobody takes.
    if (ready.isEmpty()) {
      all.remove(this);
    }
    opened.complete(null);
    left.complete(null);
  }

  private void warnOfLossInTransit(String why) {
    Log.warn("any at-most-once messages of " + settler.queue()
        + " that were still in transit are lost with their stream: " + why);
  }

  /**
   * Returns the buffered messages to the queue, but keeps the leases of those that the application has.
   * At-most-once messages are handed out until their stream has ended.
   */
  synchronized void drain() {
    if (phase == Phase.OPEN) {
      stopReceiving(Phase.DRAINING);
      previous = stream;
      openInBackground();
    }
  }

  /** At-most-once messages cannot be returned to their queue, so they stay available. */
  private void stopReceiving(Phase next) {
    phase = next;
    ready.removeLeasedIf(delivery -> true);
    leases.releaseBuffered();
    notifyAll();
  }

  /** Opens a stream that takes over the session's leases, unless connecting has failed. */
  private synchronized void connected(Transport transport, Throwable failure) {
    isConnecting = false;
    if (isOver()) {
      end();
    } else if (failure instanceof CallException cause) {
      if (cause.isTransient() && !connection.isClosed()) {
        noteUnreachable(cause);
        // Connection attempts have their own pace.
        openInBackground();
      } else {
        isUnreachable = true;
        fail(cause);
      }
    } else {
      stream = new Stream(transport, request());
      Connection.start(stream.call, stream.request, stream);
      // gRPC reports the end of a stream only after the responses that it holds have been requested.
      stream.ended.thenRun(transport.onSocketClosed(stream::requestAll));
    }
  }

  private synchronized SubscribeRequest request() {
    SubscribeRequest.Builder request = SubscribeRequest.newBuilder()
        .setQueue(settler.queue())
        .setMaxInFlight(options.maxInFlight())
        .setMaxPrefetch(maxPrefetch)
        .setClosing(phase != Phase.OPEN)
        .setMaxInFlightBytes(options.maxInFlightBytes())
        .setConcurrency(options.concurrency())
        .setConsumerName(consumerName)
        .setSession(session)
        .addAllReceipts(leases.receipts());
    if (options.lease() != null) {
      request.setLeaseDuration(Times.wire(options.lease()));
    }
    return request.build();
  }

  /** Handles a stream's response headers, which mean that it has taken over the session's leases. */
  private synchronized void accepted(Stream from) {
    from.isAccepted = true;
    isUnreachable = false;
    if (previous != null && previous != from) {
      previous.requestAll();
    }
    leases.resumed(from.request.getReceiptsList(), from.since);
    from.opened.complete(null);
    opened.complete(null);
  }

  private synchronized void buffer(Stream from, SubscribeResponse response) {
    long now = System.nanoTime();
    for (bbq.v1.Delivery wire : response.getDeliveriesList()) {
      Delivery delivery = new Delivery(wire, settler, leases);
      if (wire.getReceipt().isEmpty()) {
        from.isAtMostOnce = true;
        ready.add(delivery, now);
      } else if (phase == Phase.OPEN) {
        leases.hold(delivery, wire);
        ready.add(delivery, now);
      }
    }
    response.getLostList().forEach(leases::lose);
    if (ready.isFull()) {
      ready.removeLeasedIf(Delivery::isLost);
    }
    returnOverdue();
    notifyAll();
    from.needsRequest = true;
    from.requestIfReady();
  }

  private synchronized void ended(Stream from, CallException cause) {
    // An error without a reason is not the server's own, which would have come after all that it sent.
    if (from.isAtMostOnce && !from.isComplete && cause.reason().isEmpty() && !left.isDone()) {
      warnOfLossInTransit(cause.getMessage());
    }
    from.ended.complete(null);
    notifyAll();
    if (from == stream && phase != Phase.ENDED) {
      if (cause.allowsResubscribe() && !connection.isClosed()) {
        scheduleReconnect(cause);
      } else {
        isUnreachable = !from.isAccepted;
        fail(cause);
      }
    }
    from.opened.complete(null);
    opened.complete(null);
  }

  private void fail(CallException cause) {
    error = connection.isClosed() ? CallException.closed("client") : cause;
    opened.completeExceptionally(error);
    end();
  }

  /** Logs the first failure of an outage. */
  private void noteUnreachable(CallException cause) {
    if (!isUnreachable) {
      Log.warn("cannot subscribe to " + settler.queue() + " yet: " + cause.getMessage());
    }
    isUnreachable = true;
  }

  private void scheduleReconnect(CallException cause) {
    if (stream.isAccepted) {
      brokeAt = System.nanoTime();
      backoff = new Backoff();
    } else {
      noteUnreachable(cause);
    }
    // After an outage, the server sees the old connection close only when the network is back. So the window
    // may open at any time while there are leases.
    if (System.nanoTime() - brokeAt < RECONNECT_WINDOW.toNanos() || !leases.receipts().isEmpty()) {
      backoff.limit(URGENT_BACKOFF_MAX_MS);
    }
    CompletableFuture.delayedExecutor(backoff.delay(cause).toNanos(), TimeUnit.NANOSECONDS, connection.calls)
        .execute(this::openInBackground);
  }

  /** One Subscribe call. */
  private final class Stream extends ClientCall.Listener<SubscribeResponse> {
    final SubscribeRequest request;
    /** Completes when the server has answered or the call has ended. */
    final CompletableFuture<Void> opened = new CompletableFuture<>();
    final CompletableFuture<Void> ended = new CompletableFuture<>();
    final long since = System.nanoTime();
    final Transport transport;
    final ClientCall<SubscribeRequest, SubscribeResponse> call;
    boolean isAccepted;
    /** Whether it has carried an at-most-once message. */
    boolean isAtMostOnce;
    /** Whether the server has ended it with OK. */
    boolean isComplete;
    /** Whether the next response has yet to be requested from gRPC. */
    boolean needsRequest;

    Stream(Transport transport, SubscribeRequest request) {
      this.transport = transport;
      this.request = request;
      call =
          connection.channel(transport).newCall(QueueServiceGrpc.getSubscribeMethod(), CallOptions.DEFAULT);
    }

    /**
     * Requests the next response if the buffer has space. Credit does not limit at-most-once messages, so
     * this leaves them to HTTP/2 flow control.
     */
    void requestIfReady() {
      if (needsRequest && !ready.isFull()) {
        needsRequest = false;
        call.request(1);
      }
    }

    /** Lifts flow control from a stream to which the server adds nothing more. */
    void requestAll() {
      call.request(Integer.MAX_VALUE);
    }

    @Override
    public void onHeaders(Metadata headers) {
      accepted(this);
    }

    @Override
    public void onMessage(SubscribeResponse response) {
      buffer(this, response);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      isComplete = status.isOk();
      Status ending =
          status.isOk() ? Status.UNAVAILABLE.withDescription("the server ended the subscription") : status;
      ended(this, connection.error(transport, ending.asRuntimeException(trailers)));
    }
  }
}
