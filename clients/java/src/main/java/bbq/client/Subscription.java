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
 * Messages as they come, each leased to this subscription: loop over it, or take the {@link #next()}. Safe for use by many threads.
 *
 * <p>When its stream ends, for whatever reason that may pass, it opens another one, and keeps all messages that it has. It ends with an
 * error if the queue is not there, or the token may not consume from it.
 *
 * <p>Always true: a message is handed out only while its lease lasts; a message that was handed out stays leased until it is settled, or
 * the subscription cancelled, or the client closed.
 */
public final class Subscription implements Iterable<Delivery>, AutoCloseable {
  private static final Logger LOGGER = System.getLogger("bbq.client");
  /** What the server takes for 0. */
  private static final int IN_FLIGHT_DEFAULT = 100;
  /** A stream that lasted so long was a success: the next one is opened without a long wait. */
  private static final Duration STEADY = Duration.ofSeconds(10);

  static final Duration FOREVER = Duration.ofNanos(Long.MAX_VALUE);

  private enum Phase {
    OPEN,
    /** It takes no more, and keeps what was handed out. */
    CLOSING,
    ENDED
  }

  private final Connection connection;
  private final Settler settler;
  private final SubscribeOptions options;
  /** All that are open on the client. */
  private final Set<Subscription> all;
  private final String session = RandomId.draw();
  private final Leases leases;
  private final Client client;
  private final Backoff backoff = new Backoff();
  private final Deque<Delivery> ready = new ArrayDeque<>();
  /** Completes when it has ended. */
  private final CompletableFuture<Void> end = new CompletableFuture<>();
  private Phase phase = Phase.OPEN;
  private Stream stream;
  /** The stream whose messages the latest one is to take over; the server ends it, or it is cancelled then. */
  private Stream before;
  private CallException error;
  /** The settlements that hold back what is ready. */
  private int pauses;
  /** Whether it waits for a server that it has not reached yet. */
  private boolean isPatient;

  private Subscription(Client client, Connection connection, Settler settler, SubscribeOptions options, Set<Subscription> all) {
    this.client = client;
    this.connection = connection;
    this.settler = settler;
    this.options = options;
    this.all = all;
    // An answer that takes longer than what is left of the leases is worth nothing.
    Leases.Extending extending =
        (receipts, length) -> client.withDeadline(length.dividedBy(2)).extend(settler.queue(), receipts, length);
    this.leases = new Leases(extending, options.lease(), connection.timer, connection.calls, System::nanoTime);
    all.add(this);
  }

  /** Opens the stream, waiting for its beginning no longer than {@code deadline}. */
  static Subscription open(
      Client client, Connection connection, Settler settler, SubscribeOptions options, Set<Subscription> all, Duration deadline) {
    connection.connect(deadline);
    Subscription subscription = new Subscription(client, connection, settler, options, all);
    CompletableFuture<Void> opened = subscription.start().opened.orTimeout(deadline.toNanos(), TimeUnit.NANOSECONDS);
    try {
      Client.await(opened);
    } catch (BbqException failed) {
      subscription.cancel();
      throw failed;
    }
    return subscription;
  }

  /** The same, but returns at once, and waits for a server as long as it takes. */
  static Subscription openPatiently(
      Client client, Connection connection, Settler settler, SubscribeOptions options, Set<Subscription> all) {
    Subscription subscription = new Subscription(client, connection, settler, options, all);
    subscription.isPatient = true;
    connection.nodes.choose().thenRun(subscription::start);
    return subscription;
  }

  /** Waits for the next message; none when the subscription was ended. Throws the error that ended it. */
  public Optional<Delivery> next() {
    return next(FOREVER);
  }

  /** The same, waiting no longer than {@code timeout}. */
  public Optional<Delivery> next(Duration timeout) {
    Optional<Delivery> next = take(timeout);
    next.ifPresent(Tracing.TRACING::handedOver);
    return next;
  }

  /** The same for a worker, whose handler has a span of its own. */
  synchronized Optional<Delivery> take(Duration timeout) {
    long end = System.nanoTime() + timeout.toNanos();
    while (true) {
      Delivery delivery = pauses == 0 ? ready.poll() : null;
      if (delivery != null) {
        if (stream != null) {
          stream.ask();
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

  /** Goes on until the subscription ends. Leaving the loop does not end it: {@link #close} does. */
  @Override
  public Iterator<Delivery> iterator() {
    return java.util.stream.Stream.generate(this::next).takeWhile(Optional::isPresent).map(Optional::get).iterator();
  }

  /** Ends the subscription at once. The server gives back all that it held, also what was handed out. */
  public void cancel() {
    synchronized (this) {
      phase = Phase.ENDED;
      ready.clear();
      cancel(stream);
      cancel(before);
      stream = null;
      before = null;
      notifyAll();
    }
    all.remove(this);
    leases.lose(leases.receipts());
    end.complete(null);
  }

  /**
   * Takes no more messages, gives back those that were not handed out, and waits until all settlements on their way are answered. What was
   * handed out stays leased until it is settled.
   */
  @Override
  public void close() {
    stopTaking();
    Client.await(settler.flush());
  }

  /** The same, waiting no longer than {@code patience}, and then ends it, with all that is still held. */
  void close(Duration patience) {
    stopTaking();
    Client.within(patience, settler.flush(), end);
    cancel();
  }

  /** Takes no more messages, and gives back those that were not handed out. */
  void stopTaking() {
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
        // Given back on the present stream, they would come again at once. A closing one gets nothing.
        before = stream;
        start();
      }
    }
    unstarted.forEach(delivery -> delivery.nackAsync(Nack.notStarted()));
    endIfDone();
  }

  /** The client is about to close: gives back what was not handed out, if there is anything. */
  void giveBack() {
    synchronized (this) {
      if (ready.isEmpty()) {
        return;
      }
    }
    stopTaking();
  }

  /** If the next message crashed the process first, the attempt would count for a message that is done, again and again. */
  void pauseUntil(CompletableFuture<Void> settlement) {
    addPauses(1);
    settlement.whenComplete((done, failed) -> addPauses(-1));
  }

  private synchronized void addPauses(int count) {
    pauses += count;
    notifyAll();
  }

  /** A message was settled. */
  void release(Delivery delivery) {
    leases.release(delivery.receipt());
    endIfDone();
  }

  /** The program has extended a lease itself, by a call that began at {@code since}. */
  void extended(Delivery delivery, long since, Duration lease) {
    leases.extended(delivery.receipt(), since, lease);
  }

  private void endIfDone() {
    synchronized (this) {
      if (phase != Phase.CLOSING || before != null || !leases.isEmpty()) {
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

  /** The server has begun to answer: the stream has taken over what the one before it held. */
  private void opened(Stream from) {
    synchronized (this) {
      if (from != stream) {
        return;
      }
      isPatient = true;
      leases.resumed(from.since);
      cancel(before);
      before = null;
    }
    endIfDone();
  }

  private void take(Stream from, SubscribeResponse response) {
    synchronized (this) {
      if (from != stream) {
        return;
      }
      // All are leased by now, so all are held before the first is handed out.
      for (bbq.v1.Delivery wire : response.getDeliveriesList()) {
        Delivery delivery = new Delivery(wire, client, settler, this);
        if (!wire.getReceipt().isEmpty()) {
          leases.hold(delivery, wire.hasLeaseRemaining() ? Times.duration(wire.getLeaseRemaining()) : null);
        }
        ready.add(delivery);
      }
      notifyAll();
      from.asks = true;
      from.ask();
    }
    if (response.getLostCount() > 0) {
      leases.lose(response.getLostList().stream().map(ReceiptFailure::getReceipt).toList());
      endIfDone();
    }
  }

  private void ended(Stream from, CallException why) {
    synchronized (this) {
      if (from != stream || phase == Phase.ENDED) {
        return;
      }
      stream = null;
      if (why.isWorthAnotherStream() && !connection.isClosed() && (isPatient || !why.isUnreached())) {
        openAgain(from, why);
        return;
      }
      error = connection.isClosed() ? CallException.closed("client") : why;
      cancel(before);
      notifyAll();
    }
    from.opened.completeExceptionally(error);
    all.remove(this);
    leases.lose(leases.receipts());
  }

  private void openAgain(Stream from, CallException why) {
    isPatient = true;
    if (!from.opened.complete(null)) {
      LOGGER.log(Level.INFO, "the subscription to " + settler.queue() + " was cut, and is opened again: " + why.getMessage());
    }
    if (System.nanoTime() - from.since >= STEADY.toNanos()) {
      backoff.reset();
    }
    try {
      Runnable again = () -> connection.nodes.choose().thenRun(this::start);
      connection.timer.schedule(again, backoff.delay(why).toMillis(), TimeUnit.MILLISECONDS);
    } catch (RejectedExecutionException closed) {
      error = CallException.closed("client");
      notifyAll();
    }
  }

  /** One call on the wire. */
  private final class Stream extends ClientCall.Listener<SubscribeResponse> {
    final CompletableFuture<Void> opened = new CompletableFuture<>();
    final long since = System.nanoTime();
    final ClientCall<SubscribeRequest, SubscribeResponse> call =
        connection.channel.newCall(QueueServiceGrpc.getSubscribeMethod(), CallOptions.DEFAULT);
    /** Whether the next response has not been asked for. */
    boolean asks;

    /** Credit bounds what is leased; what is gone once it is sent waits on the wire instead. */
    void ask() {
      int bound = options.maxInFlight() == 0 ? IN_FLIGHT_DEFAULT : options.maxInFlight();
      if (asks && ready.size() <= bound) {
        asks = false;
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
      Status ending = status.isOk() ? Status.UNAVAILABLE.withDescription("the server ended the subscription") : status;
      ended(this, connection.error(ending.asRuntimeException(trailers)));
    }
  }
}
