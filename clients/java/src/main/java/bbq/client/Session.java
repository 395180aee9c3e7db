package bbq.client;

import static bbq.v1.ReceiptFailureReason.RECEIPT_FAILURE_REASON_EXPIRED;
import static bbq.v1.ReceiptFailureReason.RECEIPT_FAILURE_REASON_TIMED_OUT;
import static bbq.v1.WorkerState.WORKER_STATE_DRAINING;
import static bbq.v1.WorkerState.WORKER_STATE_LEAVING;
import static bbq.v1.WorkerState.WORKER_STATE_WORKING;

import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.HeartbeatRequest;
import bbq.v1.HeartbeatResponse;
import bbq.v1.NackRequest;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.Renewal;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import bbq.v1.TransactRequest;
import bbq.v1.WorkerState;
import bbq.v1.WorkerStatus;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.StreamObserver;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;

/**
 * A consumer's session on one queue: a Subscribe stream that brings messages, and a Heartbeat that
 * settles them, renews their leases and says how much more the consumer can take. See
 * docs/reference/protocol.md.
 *
 * <p>Invariants: one regular heartbeat is in flight, and extra heartbeats beside it carry only
 * settlements and the status. A settlement is in one heartbeat at a time, and stays pending until a
 * heartbeat with it is answered. A message starts only while the last renewal is known to be in
 * effect. Only the server ends a lease; nothing is cancelled because the server is out of reach.
 *
 * <p>The owner's lock guards all state. The methods that only the owner calls expect it to be held.
 */
final class Session implements Origin {
  /**
   * How long the server may take to answer a heartbeat, or to send the first response of a stream.
   */
  private static final Duration ANSWER_TIMEOUT = Duration.ofSeconds(10);

  /** The limits of one heartbeat. They keep it below 1 MiB, which is nginx's default limit. */
  private static final int SETTLEMENTS_MAX = 5_000;

  private static final int NACK_GROUPS_MAX = 250;
  private static final int RESULTS_BYTES_MAX = 128 * 1024;
  private static final int PROGRESS_REPORTS_MAX = 64;

  /**
   * How long an ack waits for others, while the server allows that and settlements are at least
   * this frequent.
   */
  private static final Duration ACK_DELAY = Duration.ofMillis(10);

  /** The least time from any heartbeat to an extra one. */
  private static final Duration EXTRA_INTERVAL = Duration.ofMillis(2);

  /**
   * A consumer with more pending settlements is busy, and saves CPU time with full heartbeats. It
   * sends no extra one.
   */
  private static final int EXTRA_PENDING_MAX = 32;

  /**
   * How long progress waits for a heartbeat that is sent anyway. It bounds the rate of the others.
   */
  private static final Duration PROGRESS_DELAY = Duration.ofMillis(100);

  /** A stream that has lasted this long resets the backoff. */
  private static final Duration STABLE_STREAM = Duration.ofSeconds(1);

  /** An outage is logged once it has lasted this long. */
  private static final Duration OUTAGE_UNLOGGED = Duration.ofSeconds(3);

  /** How long leaving tries to reach the server. */
  private static final Duration LEAVE_TIMEOUT = Duration.ofSeconds(2);

  /** How often the owner calls {@link #checkThreads}. More frequent calls count as one check. */
  static final Duration CHECK_INTERVAL = Duration.ofSeconds(1);

  /**
   * A heartbeat that outlasts this many checks is far beyond its deadline. Unlike a time, a count
   * does not rise while the process is suspended.
   */
  private static final int HEARTBEAT_CHECKS_MAX = 30;

  static final Optional<Nack> UNSTARTED = Optional.of(Nack.notStarted());

  /**
   * The worker or subscription that takes a session's messages. Its methods are called under its
   * lock.
   */
  interface Owner {
    /** A message may have become startable, or the session may have opened, drained or failed. */
    void changed();

    /** Returns the number of this queue's running handlers that hold no lease. */
    int busySlots();
  }

  /**
   * One heartbeat. {@code stream} is null unless one had had its first response when it was sent.
   */
  private record Beat(
      HeartbeatRequest request, List<Settlement> settlements, Stream stream, long sentAt) {}

  private final Connection connection;
  private final PlainCalls plain;

  /** The fields that all streams of this session have in common. */
  private final SubscribeRequest subscription;

  private final Owner owner;
  private final Object lock;
  private final Executor callbacks = new LimitedExecutor(1);

  /** The context of all calls. It is cancelled when the session has ended. */
  private final Context.CancellableContext calls = Context.ROOT.withCancellation();

  private WorkerState state = WORKER_STATE_WORKING;

  /** Null between two streams. */
  private Stream stream;

  private boolean hasOpened;
  private Backoff streamBackoff = new Backoff();

  /**
   * When the current outage is logged; null unless a stream has failed and none has opened since.
   */
  private Deadline logOutageAt;

  private boolean isOutageLogged;
  private final long fatalErrorsAtStart = Threads.fatalErrors();

  /** Why the latest stream has ended. */
  private CallException streamError;

  /** The error that has ended the stream or the heartbeats for good. It is unchecked. */
  private Throwable fatalError;

  /** The messages that have not started. */
  private final Deque<Delivery> waiting = new ArrayDeque<>();

  /** The messages that have started and have no ack or nack, by receipt. */
  private final Map<String, Delivery> started = new HashMap<>();

  private final Map<String, Settlement> pending = new LinkedHashMap<>();

  /** Those of {@link #pending} that are in no heartbeat, oldest first. */
  private final Deque<Settlement> unsent = new ArrayDeque<>();

  /** The receipts whose latest progress is in no heartbeat yet. */
  private final Set<String> progressDue = new LinkedHashSet<>();

  private boolean isProgressTimerSet;

  /** The flag of the latest deliveries. */
  private boolean acksMayWait;

  private long lastSettledAt = System.nanoTime() - ACK_DELAY.toNanos();

  /** Null unless an ack waits for others. */
  private Future<?> ackTimer;

  /** Until when, by {@code System.nanoTime}, the leases of the waiting messages certainly last. */
  private long validUntil = System.nanoTime();

  private long heartbeatNumber;
  private boolean isHeartbeatDue;
  private boolean isRenewalDue;
  private boolean isBeating;
  private long lastSentAt;

  /** How many checks have seen the current attempt of a regular heartbeat. */
  private int heartbeatChecks;

  private Deadline nextCheckAt = Waits.deadline(CHECK_INTERVAL);

  /**
   * Whether a regular heartbeat is on its first attempt, and no extra one has failed since it
   * began.
   */
  private boolean allowsExtras;

  private boolean isExtraScheduled;
  private int reportedBusySlots;
  private Future<?> renewalTimer = CompletableFuture.completedFuture(null);

  Session(
      Connection connection,
      PlainCalls plain,
      SubscribeRequest.Builder options,
      Owner owner,
      Object lock) {
    this.connection = connection;
    this.plain = plain;
    this.owner = owner;
    this.lock = lock;
    subscription = options.setQueue(plain.queue()).build();
  }

  // The owner's side

  /** Opens the stream in the background, and again whenever it ends. */
  void open() {
    Threads.run(calls.wrap(this::openStream));
  }

  boolean hasOpened() {
    return hasOpened;
  }

  boolean hasEnded() {
    return calls.isCancelled();
  }

  /** Whether there is an error after which the owner must stop the session. */
  boolean hasFailed() {
    return fatalError != null;
  }

  void throwIfFailed() {
    if (fatalError instanceof Error error) {
      throw error;
    }
    if (fatalError != null) {
      throw (RuntimeException) fatalError;
    }
  }

  /** Fails the session if a thread that it depends on has died. */
  void checkThreads() {
    if (fatalError != null || hasEnded()) {
      return;
    }
    fatalError = Threads.fatalErrorSince(fatalErrorsAtStart);
    if (isBeating && nextCheckAt.isExpired()) {
      nextCheckAt = Waits.deadline(CHECK_INTERVAL);
      heartbeatChecks++;
    }
    if (fatalError == null && heartbeatChecks > HEARTBEAT_CHECKS_MAX) {
      // Netty only logs the death of an event loop, and its calls then never end.
      fatalError =
          new CallException(
              Status.Code.ABORTED,
              "a heartbeat has not ended long after its deadline, so a thread of gRPC has died or"
                  + " is blocked, as after an OutOfMemoryError; restart the process");
    }
    if (fatalError != null) {
      owner.changed();
    }
  }

  /** Returns why the latest stream has ended, or null. */
  CallException streamError() {
    return streamError;
  }

  /** Whether {@link #take} has a message. */
  boolean canStart() {
    return !waiting.isEmpty() && System.nanoTime() - validUntil < 0;
  }

  /**
   * Starts the oldest message, which the owner must settle or release. Requires {@link #canStart}.
   */
  Delivery take() {
    Delivery delivery = waiting.remove();
    started.put(delivery.receipt(), delivery);
    return delivery;
  }

  /** Whether the server counts {@code delivery} against this session's credit. */
  boolean holds(Delivery delivery) {
    String receipt = delivery.receipt();
    return started.containsKey(receipt) || pending.containsKey(receipt);
  }

  /** Sends a heartbeat if the owner's busy slots have changed since the last one. */
  void reportBusySlots() {
    if (owner.busySlots() != reportedBusySlots) {
      requestHeartbeat();
    }
  }

  /**
   * Called when a handler has returned. The server sends nothing for a slot that it believes to be
   * busy.
   */
  void reportFreedSlot() {
    if (reportedBusySlots > 0) {
      reportBusySlots();
    }
  }

  /**
   * Returns the results of the application's pending settlements. Leaving does the work of the
   * others.
   */
  List<CompletableFuture<Void>> unconfirmed() {
    return pending.values().stream()
        .filter(settlement -> settlement.nack() != UNSTARTED)
        .map(Settlement::result)
        .toList();
  }

  /** Takes no more messages, and returns the waiting ones. The started ones keep their leases. */
  void drain() {
    if (state != WORKER_STATE_WORKING) {
      return;
    }
    state = WORKER_STATE_DRAINING;
    returnWaiting();
    requestHeartbeat();
  }

  /** Whether leaving now would lose no result. */
  boolean isDrained() {
    // A started message counts as settled while a transaction acks it.
    return unconfirmed().isEmpty() && started.values().stream().noneMatch(Delivery::isSettled);
  }

  /**
   * Ends sessions, side by side. The server requeues their unsettled messages without counting an
   * attempt. The caller must not hold their locks.
   */
  static void leaveAll(List<Session> sessions) {
    Deadline deadline = Waits.deadline(LEAVE_TIMEOUT);
    sessions.forEach(Session::leave);
    sessions.forEach(session -> session.end(deadline));
  }

  private void leave() {
    synchronized (lock) {
      if (state != WORKER_STATE_LEAVING) {
        state = WORKER_STATE_LEAVING;
        started.values().forEach(delivery -> delivery.markLost("its subscription was closed"));
        requestHeartbeat();
      }
    }
  }

  private void end(Deadline deadline) {
    List<CompletableFuture<Void>> lost;
    synchronized (lock) {
      Waits.uninterruptibly(lock, () -> !isBeating, deadline);
      // Only now, because to the server a cancelled stream looks like a crash.
      calls.cancel(null);
      renewalTimer.cancel(false);
      lost = unconfirmed();
      pending.clear();
      unsent.clear();
      waiting.clear();
      owner.changed();
    }
    if (!lost.isEmpty()) {
      warn(lost.size() + " acks or nacks are lost, so their messages may be delivered again");
      CallException error =
          CallException.outage("the session ended before the server confirmed the settlement");
      lost.forEach(result -> result.completeExceptionally(error));
    }
  }

  // The deliveries' side

  @Override
  public String queue() {
    return plain.queue();
  }

  @Override
  public Log log() {
    return connection.log();
  }

  @Override
  public Tracing tracing() {
    return connection.tracing();
  }

  @Override
  public boolean isSessionOn(Connection other) {
    return connection.url().equals(other.url());
  }

  @Override
  public void settle(Settlement settlement) {
    synchronized (lock) {
      if (state != WORKER_STATE_LEAVING) {
        // A heartbeat's failures would not tell a renewal of this receipt from its settlement.
        started.remove(settlement.receipt());
        addPending(settlement);
        return;
      }
    }
    plain.settle(settlement);
  }

  private void addPending(Settlement settlement) {
    try {
      pending.put(settlement.receipt(), settlement);
      unsent.add(settlement);
      boolean mayWait = settlement.isByWorker() && settlement.nack().isEmpty() && acksMayWait;
      long now = System.nanoTime();
      boolean isFrequent = now - lastSettledAt < ACK_DELAY.toNanos();
      lastSettledAt = now;
      if (!mayWait || !isFrequent || state != WORKER_STATE_WORKING) {
        sendSettlements();
      } else if (ackTimer == null) {
        ackTimer = Threads.after(ACK_DELAY, this::sendSettlements);
      }
    } catch (Error error) {
      // This may be the application's thread, which would leave the session half updated.
      Threads.reportFatal(error);
      throw error;
    }
  }

  @Override
  public PublishResponse transact(TransactRequest request) {
    return plain.transact(request);
  }

  @Override
  public ExtendResponse extend(ExtendRequest request) {
    return plain.extend(request);
  }

  @Override
  public void reportProgress(Delivery delivery) {
    synchronized (lock) {
      if (!started.containsKey(delivery.receipt())) {
        return;
      }
      progressDue.add(delivery.receipt());
      if (!isProgressTimerSet) {
        isProgressTimerSet = true;
        Threads.after(PROGRESS_DELAY, this::onProgressTimer);
      }
    }
  }

  /** Forgets a started message and leaves its lease to expire. */
  @Override
  public void release(Delivery delivery) {
    synchronized (lock) {
      if (started.remove(delivery.receipt()) != null) {
        owner.changed();
      }
    }
  }

  @Override
  public Deadline settlementDeadline() {
    return plain.deadline();
  }

  @Override
  public CallException settlementTimeout() {
    return connection.unansweredAtDeadline();
  }

  @Override
  public Executor callbacks() {
    return callbacks;
  }

  // The stream

  private void openStream() {
    ManagedChannel channel;
    try {
      channel = connection.connect(Waits.NEVER);
    } catch (RuntimeException error) {
      onStreamEnd(
          error instanceof CallException known
              ? known
              : new CallException(Status.Code.INTERNAL, "cannot open a channel: " + error));
      return;
    }
    Stream opening;
    SubscribeRequest request;
    synchronized (lock) {
      if (state == WORKER_STATE_LEAVING) {
        return;
      }
      opening = new Stream(channel);
      stream = opening;
      List<String> receipts = new ArrayList<>(started.keySet());
      receipts.addAll(pending.keySet());
      request =
          subscription.toBuilder()
              .setStatus(status(state))
              .addAllReceipts(
                  receipts.subList(0, Math.min(receipts.size(), PlainCalls.RECEIPTS_MAX)))
              .build();
    }
    opening.context.run(() ->
        QueueServiceGrpc.newStub(connection.withHeaders(channel)).subscribe(request, opening));
  }

  /** One Subscribe call. */
  private final class Stream implements StreamObserver<SubscribeResponse> {
    final ManagedChannel channel;
    final Context.CancellableContext context = calls.withCancellation();
    final Future<?> answerTimer = Threads.after(ANSWER_TIMEOUT, this::onUnanswered);

    /** Null before the first response. */
    Deadline stableAt;

    long lastResponse;

    Stream(ManagedChannel channel) {
      this.channel = channel;
    }

    private void onUnanswered() {
      connection.moveOn(channel);
      abort();
    }

    void abort() {
      context.cancel(null);
    }

    @Override
    public void onNext(SubscribeResponse response) {
      reportingFatal(() -> onResponse(response));
    }

    /** gRPC only logs what a callback throws, or turns it into a status. */
    private void reportingFatal(Runnable callback) {
      try {
        callback.run();
      } catch (RuntimeException | Error error) {
        Threads.reportFatal(error);
        throw error;
      }
    }

    private void onResponse(SubscribeResponse response) {
      synchronized (lock) {
        if (stableAt == null) {
          stableAt = Waits.deadline(STABLE_STREAM);
          answerTimer.cancel(false);
          connection.answered();
          hasOpened = true;
          endOutage();
          // A restart or a change of leader has cleared the progress on the server.
          started.values().stream()
              .filter(delivery -> !delivery.progress().isEmpty())
              .forEach(delivery -> progressDue.add(delivery.receipt()));
          requestRenewal();
        }
        lastResponse = response.getNumber() == 0 ? lastResponse : response.getNumber();
        receive(response);
      }
    }

    @Override
    public void onError(Throwable error) {
      reportingFatal(() -> end(describe(error)));
    }

    @Override
    public void onCompleted() {
      reportingFatal(() -> end(CallException.outage("the server ended the subscription")));
    }

    private CallException describe(Throwable error) {
      if (context.isCancelled()) {
        // The stream or a heartbeat got no answer, or the session has ended.
        return CallException.outage("no response within " + ANSWER_TIMEOUT.toSeconds() + " s");
      }
      // The generated stub reports every failure as this type.
      return connection.failed(channel, (StatusRuntimeException) error, Waits.NEVER);
    }

    private void end(CallException error) {
      answerTimer.cancel(false);
      abort();
      synchronized (lock) {
        if (stableAt != null && stableAt.isExpired()) {
          streamBackoff = new Backoff();
        }
        onStreamEnd(error);
      }
    }
  }

  private void onStreamEnd(CallException error) {
    synchronized (lock) {
      stream = null;
      streamError = error;
      // The next stream does not list them, so the server requeues them.
      waiting.clear();
      if (!error.isTransient() || (!hasOpened && error.needsPerson())) {
        fail(error);
      } else if (state != WORKER_STATE_LEAVING) {
        noteOutage(error);
        Threads.after(streamBackoff.next(error), this::open);
      }
      owner.changed();
    }
  }

  /** A planned change ends a stream too, but the next stream opens before the outage is logged. */
  private void noteOutage(CallException error) {
    // A refused credential has its own warning.
    boolean isCredential = error.source() == CallException.Source.STALE_CREDENTIAL;
    if (logOutageAt == null) {
      logOutageAt = Waits.deadline(OUTAGE_UNLOGGED);
    } else if (logOutageAt.isExpired() && !isOutageLogged && !isCredential) {
      isOutageLogged = true;
      warn("waiting for the server: " + error.getMessage());
    }
  }

  private void endOutage() {
    if (isOutageLogged) {
      // A warning, so that whoever has seen the outage also sees its end.
      warn("the server is back");
    }
    isOutageLogged = false;
    logOutageAt = null;
  }

  private void receive(SubscribeResponse response) {
    if (response.getDeliveriesCount() > 0) {
      acksMayWait = response.getAcksMayWait();
      if (ackTimer != null && !acksMayWait) {
        sendSettlements();
      }
    }
    for (bbq.v1.Delivery wire : response.getDeliveriesList()) {
      waiting.add(new Delivery(wire, this));
    }
    for (ReceiptFailure failure : response.getLostList()) {
      if (failure.getReason() == RECEIPT_FAILURE_REASON_EXPIRED) {
        // A renewal restores the lease, unless another consumer has got the message.
        validUntil = System.nanoTime();
        requestRenewal();
      } else {
        lose(failure);
      }
    }
    response.getCancelledList().forEach(this::cancel);
    if (response.getRecall() || state != WORKER_STATE_WORKING) {
      returnWaiting();
    }
    owner.changed();
  }

  private void lose(ReceiptFailure failure) {
    String receipt = failure.getReceipt();
    Delivery running = started.remove(receipt);
    if (running != null) {
      running.markLost("its lease is lost: " + ReceiptException.explain(failure.getReason()));
      return;
    }
    boolean wasWaiting = waiting.removeIf(one -> one.receipt().equals(receipt));
    boolean ranOut =
        failure.getReason() == RECEIPT_FAILURE_REASON_EXPIRED
            || failure.getReason() == RECEIPT_FAILURE_REASON_TIMED_OUT;
    if (wasWaiting && ranOut) {
      // This refunds the attempt, unless another consumer has the message by now.
      returnUnstarted(receipt);
    }
  }

  /** Passes on a request to cancel. A started message keeps its lease until it is settled. */
  private void cancel(String receipt) {
    Delivery running = started.get(receipt);
    if (running != null) {
      running.requestCancel();
    } else if (waiting.removeIf(one -> one.receipt().equals(receipt))) {
      returnUnstarted(receipt);
    }
  }

  private void returnWaiting() {
    waitingReceipts().forEach(this::returnUnstarted);
    waiting.clear();
  }

  private void returnUnstarted(String receipt) {
    if (state != WORKER_STATE_LEAVING) {
      settle(
          new Settlement(
              receipt,
              UNSTARTED,
              ByteString.EMPTY,
              Tracing.NONE,
              false,
              new CompletableFuture<>()));
    }
  }

  private List<String> waitingReceipts() {
    return waiting.stream().map(Delivery::receipt).toList();
  }

  // The heartbeats

  private void requestRenewal() {
    synchronized (lock) {
      if (state != WORKER_STATE_LEAVING) {
        isRenewalDue = true;
        requestHeartbeat();
      }
    }
  }

  private void sendSettlements() {
    synchronized (lock) {
      if (!unsent.isEmpty()) {
        requestHeartbeat();
        scheduleExtra();
      }
    }
  }

  private void onProgressTimer() {
    synchronized (lock) {
      isProgressTimerSet = false;
      if (!progressDue.isEmpty() && state != WORKER_STATE_LEAVING) {
        requestHeartbeat();
      }
    }
  }

  private void requestHeartbeat() {
    // The first response of a stream requests one too.
    if (!hasOpened || hasEnded()) {
      return;
    }
    isHeartbeatDue = true;
    if (!isBeating) {
      isBeating = true;
      Threads.run(calls.wrap(this::sendHeartbeats));
    }
  }

  /** Sends one heartbeat after another, for as long as one is due. */
  private void sendHeartbeats() {
    Backoff backoff = new Backoff();
    boolean isRepeat = false;
    while (true) {
      Beat beat;
      synchronized (lock) {
        heartbeatChecks = 0;
        beat = nextRegularBeat();
        allowsExtras = beat != null && !isRepeat;
      }
      if (beat == null) {
        return;
      }
      try {
        onAnswer(beat, send(beat));
        backoff = new Backoff();
        isRepeat = false;
      } catch (CallException error) {
        isRepeat = onFailure(beat, error);
        if (isRepeat) {
          connection.pause(backoff.next(error));
        }
      }
    }
  }

  /**
   * Whether settlements should go beside the regular heartbeat, instead of missing the server's
   * next fsync. A consumer with waiting messages is not held up by that, and one with a concurrency
   * of 0 must settle in order.
   */
  private boolean wantsExtra() {
    boolean isUseful = !unsent.isEmpty() && waiting.isEmpty() && subscription.getConcurrency() > 0;
    return isUseful
        && allowsExtras
        && pending.size() <= EXTRA_PENDING_MAX
        && state != WORKER_STATE_LEAVING;
  }

  private void scheduleExtra() {
    if (isExtraScheduled || !wantsExtra()) {
      return;
    }
    isExtraScheduled = true;
    long number = heartbeatNumber;
    Threads.after(
        EXTRA_INTERVAL.minusNanos(System.nanoTime() - lastSentAt), () -> onExtraTimer(number));
  }

  /** {@code number} is that of the last heartbeat when the timer was set. */
  private void onExtraTimer(long number) {
    synchronized (lock) {
      isExtraScheduled = false;
      if (number != heartbeatNumber) {
        // Another heartbeat has begun meanwhile, so the interval starts again.
        scheduleExtra();
      } else if (wantsExtra()) {
        Beat beat = nextBeat(HeartbeatRequest.newBuilder());
        Threads.run(calls.wrap(() -> sendExtra(beat)));
      }
    }
  }

  /** Makes one attempt. If it fails, the regular heartbeats take over its settlements. */
  private void sendExtra(Beat beat) {
    try {
      onAnswer(beat, send(beat));
    } catch (CallException error) {
      onFailure(beat, error);
    }
    synchronized (lock) {
      if (!unsent.isEmpty()) {
        requestHeartbeat();
      }
    }
  }

  /** The call belongs to the trace of its first settlement. */
  private HeartbeatResponse send(Beat beat) {
    Tracing.Span span =
        beat.settlements().isEmpty() ? Tracing.NONE : beat.settlements().get(0).span();
    Deadline deadline = Waits.deadline(ANSWER_TIMEOUT);
    return span.within(
        () -> connection.probe(QueueServiceGrpc.getHeartbeatMethod(), beat.request(), deadline));
  }

  /** Returns null, and ends the series, if no heartbeat is due. */
  private Beat nextRegularBeat() {
    if (hasEnded() || !isHeartbeatDue) {
      isBeating = false;
      if (state == WORKER_STATE_LEAVING) {
        lock.notifyAll();
      }
      return null;
    }
    HeartbeatRequest.Builder request = HeartbeatRequest.newBuilder();
    if (isRenewalDue && state != WORKER_STATE_LEAVING) {
      request.setRenewal(renewal());
    }
    isRenewalDue = false;
    addProgress(request);
    return nextBeat(request);
  }

  /** Completes {@code request} with the status and the oldest unsent settlements. */
  private Beat nextBeat(HeartbeatRequest.Builder request) {
    List<Settlement> settlements = addSettlements(request);
    if (ackTimer != null) {
      ackTimer.cancel(false);
      ackTimer = null;
    }
    // LEAVING would requeue the messages whose settlements are not in this heartbeat.
    boolean mustStay = state == WORKER_STATE_LEAVING && settlements.size() < pending.size();
    Stream opened = stream != null && stream.stableAt != null ? stream : null;
    request
        .setQueue(queue())
        .setSession(subscription.getSession())
        .setNumber(++heartbeatNumber)
        .setStatus(status(mustStay ? WORKER_STATE_DRAINING : state))
        .setLastResponse(opened == null ? 0 : opened.lastResponse);
    isHeartbeatDue = mustStay || isRenewalDue || !unsent.isEmpty() || !progressDue.isEmpty();
    lastSentAt = System.nanoTime();
    return new Beat(request.build(), settlements, opened, lastSentAt);
  }

  /** Adds the oldest unsent settlements that fit, and returns them. Equal nacks form a group. */
  private List<Settlement> addSettlements(HeartbeatRequest.Builder request) {
    List<Settlement> settlements = new ArrayList<>();
    Map<Nack, NackRequest.Builder> groups = new LinkedHashMap<>();
    int resultsBytes = 0;
    while (!unsent.isEmpty()) {
      resultsBytes += unsent.element().ackResult().size();
      if (settlements.size() == SETTLEMENTS_MAX
          || groups.size() == NACK_GROUPS_MAX
          || resultsBytes > RESULTS_BYTES_MAX) {
        break;
      }
      Settlement settlement = unsent.remove();
      settlements.add(settlement);
      if (settlement.nack().isEmpty()) {
        request
            .addAcks(settlement.receipt())
            .putAllResults(Reports.byReceipt(settlement.receipt(), settlement.ackResult()));
      } else {
        groups
            .computeIfAbsent(settlement.nack().get(), Nack::wire)
            .addReceipts(settlement.receipt());
      }
    }
    groups.values().forEach(request::addNacks);
    return settlements;
  }

  /** Adds the progress that has been due the longest, as far as it fits. */
  private void addProgress(HeartbeatRequest.Builder request) {
    Iterator<String> due = progressDue.iterator();
    while (due.hasNext() && request.getProgressCount() < PROGRESS_REPORTS_MAX) {
      Delivery running = started.get(due.next());
      due.remove();
      if (running != null) {
        request.putProgress(running.receipt(), running.progress());
      }
    }
  }

  private Renewal.Builder renewal() {
    Renewal.Builder renewal =
        Renewal.newBuilder().addAllReceipts(started.keySet()).addAllReceipts(waitingReceipts());
    return subscription.hasLeaseDuration()
        ? renewal.setLeaseDuration(subscription.getLeaseDuration())
        : renewal;
  }

  private WorkerStatus status(WorkerState reported) {
    reportedBusySlots = owner.busySlots();
    return WorkerStatus.newBuilder().setState(reported).setBusySlots(reportedBusySlots).build();
  }

  private void onAnswer(Beat beat, HeartbeatResponse response) {
    Map<String, ReceiptFailure> failures = new HashMap<>();
    response.getFailuresList().forEach(failure -> failures.put(failure.getReceipt(), failure));
    // First, so that a rejection is logged before a drained worker lets the process exit.
    beat.settlements()
        .forEach(settlement -> settlement.complete(failures.remove(settlement.receipt())));
    synchronized (lock) {
      beat.settlements().forEach(settlement -> pending.remove(settlement.receipt(), settlement));
      failures.values().forEach(this::lose);
      response.getCancelledList().forEach(this::cancel);
      if (beat.request().hasRenewal() && !hasEnded()) {
        validUntil = beat.sentAt() + Times.duration(response.getLeaseDuration()).toNanos();
        long elapsed = System.nanoTime() - beat.sentAt();
        Duration delay = Times.duration(response.getRenewAfter()).minusNanos(elapsed);
        renewalTimer.cancel(false);
        renewalTimer = Threads.after(delay, this::requestRenewal);
      }
      owner.changed();
    }
  }

  /** Returns whether the heartbeat is to be repeated. */
  private boolean onFailure(Beat beat, CallException error) {
    boolean isMissed = error.code() == Status.Code.DEADLINE_EXCEEDED;
    if (isMissed && beat.stream() != null) {
      // The stream is on the connection that was just given up.
      beat.stream().abort();
    }
    synchronized (lock) {
      if (hasEnded()) {
        // `end` has cancelled the call, and reports its settlements as lost.
        return false;
      }
      allowsExtras = false;
      if (isMissed || error.isTransient()) {
        for (int i = beat.settlements().size() - 1; i >= 0; i--) {
          unsent.addFirst(beat.settlements().get(i));
        }
        // A session that holds nothing need not wait for a server that is down.
        boolean isLeaving = beat.request().getStatus().getState() == WORKER_STATE_LEAVING;
        isHeartbeatDue = !isLeaving || !started.isEmpty() || !pending.isEmpty();
        isRenewalDue |= beat.request().hasRenewal();
        progressDue.addAll(beat.request().getProgressMap().keySet());
        return isHeartbeatDue;
      }
      beat.settlements().forEach(settlement -> pending.remove(settlement.receipt(), settlement));
      fail(error);
      owner.changed();
    }
    beat.settlements().forEach(settlement -> settlement.result().completeExceptionally(error));
    return false;
  }

  /** An error that comes while stopping does not turn a clean stop into a failure. */
  private void fail(CallException error) {
    if (state == WORKER_STATE_WORKING && fatalError == null) {
      fatalError = error;
    }
  }

  private void warn(String text) {
    log().warn("the consumer of " + queue() + ": " + text);
  }
}
