package bbq.client;

import bbq.v1.AckRequest;
import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.PublishRequest;
import bbq.v1.TransactRequest;
import com.google.protobuf.ByteString;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import tools.jackson.core.type.TypeReference;

/**
 * A message that is leased to this consumer until it is settled (acked or nacked) or the lease
 * expires.
 *
 * <p>The client keeps extending the leases of a subscription's messages, so every delivery must be
 * settled eventually. A message from an at-most-once queue is already settled, and acking it does
 * nothing.
 */
public final class Delivery {
  private final bbq.v1.Delivery wire;
  private final Origin origin;

  /** The settlement that counts. It is replaced only if its call failed. */
  private volatile CompletableFuture<Void> settlement;

  /** The nack of {@link #settlement}; null for an ack. */
  private volatile Nack sentNack;

  /** Why the lease has ended, or null. It is lost only if no settlement is the cause. */
  private String leaseEnd;

  private boolean isLost;

  /** Cancels the handler; null outside a worker. */
  private Consumer<String> onLost;

  private boolean isCancelRequested;

  /** Interrupts the handler; null outside a worker, and once it has run. */
  private Runnable onCancelRequested;

  /** Whether the handler is running beyond its kind's timeout. */
  private volatile boolean isTimedOut;

  /** Null unless a router has found a {@link Kind} for the message. */
  private volatile KindAttempt<?> kindAttempt;

  /** Whether a router has snoozed the job without starting it. That is no attempt. */
  private volatile boolean isPutBack;

  private volatile ByteString result = ByteString.EMPTY;
  private volatile ByteString progress = ByteString.EMPTY;

  Delivery(bbq.v1.Delivery wire, Origin origin) {
    this.wire = wire;
    this.origin = origin;
  }

  /**
   * Returns the message as it was published, but without {@link Message#replace}, so that
   * publishing it again cannot displace a newer message with its id.
   */
  public Message message() {
    return Message.of(wire.getMessage().toBuilder().clearIfExists().build());
  }

  /** Returns the id that the message was published with, or an empty string. */
  public String id() {
    return wire.getMessage().getId();
  }

  /** Returns the type of the job, or an empty string. */
  public String kind() {
    return wire.getMessage().getKind();
  }

  /** Names the message in a log line. */
  String label() {
    return "message "
        + sequence()
        + (kind().isEmpty() ? "" : " [" + kind() + "]")
        + " of "
        + queue();
  }

  /** Returns a copy of the body. */
  public byte[] body() {
    return wire.getMessage().getBody().toByteArray();
  }

  /**
   * Returns the body decoded as UTF-8.
   *
   * @throws Permanent if it is not UTF-8, so that a worker dead-letters the message
   */
  public String text() {
    return message().text();
  }

  /**
   * Decodes the body like {@link Message#json(Class)}.
   *
   * @throws Permanent if it is not JSON of this type, so that a worker dead-letters the message
   */
  public <T> T json(Class<T> type) {
    return message().json(type);
  }

  /** Like {@link #json(Class)}, for a generic type. */
  public <T> T json(TypeReference<T> type) {
    return message().json(type);
  }

  /** Returns the attributes as an unmodifiable map. */
  public Map<String, String> attributes() {
    return wire.getMessage().getAttributesMap();
  }

  /** Returns the name of the queue that delivered the message. */
  public String queue() {
    return origin.queue();
  }

  /**
   * Returns the receipt, which identifies this delivery and lets any client settle it. Empty in an
   * at-most-once queue.
   */
  public String receipt() {
    return wire.getReceipt();
  }

  /** Returns the message's sequence number in its queue. */
  public long sequence() {
    return wire.getSequence();
  }

  /** Returns the attempt number, starting at 1. A snooze or a return at shutdown does not count. */
  public int attempt() {
    return wire.getAttempt();
  }

  /**
   * Whether {@link Kind#attempts} or the queue's {@code max_attempts} allows no attempt after this
   * one. A circuit breaker can repeat the last attempt.
   */
  public boolean isLastAttempt() {
    return isLastAttemptOfQueue() || (kindAttempt != null && kindAttempt.isLast());
  }

  /** Whether the server itself makes a dead letter if this attempt fails. */
  boolean isLastAttemptOfQueue() {
    return wire.getLastAttempt();
  }

  bbq.v1.AttemptEnd previousAttempt() {
    return wire.getPreviousAttempt();
  }

  /** When the message was published, by the server's clock. */
  public Instant publishedAt() {
    return Times.instant(wire.getPublishedAt());
  }

  /**
   * When the lease expires unless extended, by the server's clock at delivery. Empty in an
   * at-most-once queue.
   */
  public Optional<Instant> leaseExpiresAt() {
    return wire.hasLeaseExpiresAt()
        ? Optional.of(Times.instant(wire.getLeaseExpiresAt()))
        : Optional.empty();
  }

  /**
   * Sets the result that the ack will carry, for {@link MessageStatus#result}. A {@code byte[]} is
   * sent as it is, a {@code String} as UTF-8, and anything else as JSON; null means no result. Does
   * nothing if the message has no id.
   *
   * <p>It never throws: a result that cannot be encoded, exceeds 16 KiB or comes after the ack is
   * dropped with a warning. So call this before {@link #ackAndPublish(String, Message)}.
   */
  public void setResult(Object value) {
    if (id().isEmpty() || receipt().isEmpty()) {
      return;
    }
    if (!isSettled()) {
      result = Reports.encodeResult(this, value);
    } else if (value != null && !(value instanceof Published)) {
      // A lambda that ends with ackAndPublish returns its confirmation, without meaning it as a
      // result.
      Endings.log(
          this, "has a result that is dropped; call setResult before you settle the message", null);
    }
  }

  /**
   * Reports how far the work is, for {@link MessageStatus#progress}, encoded as in {@link
   * #setResult}. It does not block, and only the latest value counts. A worker or subscription
   * sends it within about 100 ms. For a message from {@code receive}, it goes with the next {@link
   * #extend}. It is cut to 1 KiB. The progress of a message without an id is ignored.
   *
   * @throws IllegalArgumentException if the value cannot be encoded
   */
  public void reportProgress(Object value) {
    ByteString encoded = Reports.encodeProgress(value);
    if (!id().isEmpty()) {
      progress = encoded;
      origin.reportProgress(this);
    }
  }

  /**
   * Acks the message, which removes it from the queue, and waits for the response.
   *
   * <p>Only the first settlement of a delivery is sent; any later ack or nack returns its outcome.
   * If the call itself failed, the message can be settled again.
   *
   * @throws ReceiptException if the receipt is no longer valid
   * @throws CallException if the call failed. After {@code DEADLINE_EXCEEDED}, a subscription goes
   *     on trying
   */
  public void ack() {
    await(settle(Optional.empty()));
  }

  /**
   * Returns the message for another attempt after the queue's backoff, and waits for the response.
   */
  public void nack() {
    nack(Nack.withBackoff());
  }

  /**
   * Nacks the message as {@code how} specifies, and waits for the response. Throws like {@link
   * #ack}.
   */
  public void nack(Nack how) {
    await(settle(Optional.of(how)));
  }

  /**
   * Postpones the message by {@code delay} without counting the attempt, and waits for the
   * response.
   */
  public void snooze(Duration delay) {
    nack(Nack.snooze(delay));
  }

  /** Moves the message to the dead-letter queue with this reason, and waits for the response. */
  public void deadLetter(String reason) {
    nack(Nack.toDeadLetters(reason));
  }

  /**
   * Like {@link #ack}, but does not wait. A subscription batches its acks. The callbacks of these
   * futures run one after another, so one must not wait for another such future.
   */
  public CompletableFuture<Void> ackAsync() {
    return forApplication(settle(Optional.empty()));
  }

  /** Like {@link #nack(Nack)}, but does not wait. */
  public CompletableFuture<Void> nackAsync(Nack how) {
    return forApplication(settle(Optional.of(how)));
  }

  /** Atomically acks this message and publishes another one to a queue. */
  public Published ackAndPublish(String queue, Message message) {
    return ackAndPublish(PublishRequest.newBuilder().setQueue(queue), message);
  }

  /** Atomically acks this message and publishes a message with this UTF-8 body to a queue. */
  public Published ackAndPublish(String queue, String body) {
    return ackAndPublish(queue, Message.of(body));
  }

  /** Atomically acks this message and publishes another one to a topic. */
  public Published ackAndPublishToTopic(String topic, String routingKey, Message message) {
    return ackAndPublish(
        PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), message);
  }

  private Published ackAndPublish(PublishRequest.Builder target, Message message) {
    Tracing.Span sending =
        origin.tracing().send(Client.destination(target), List.of(message), false);
    target.addMessages(sending.injectInto(List.of(message)).get(0).wire());
    TransactRequest.Builder request = TransactRequest.newBuilder().addPublishes(target);
    if (!receipt().isEmpty()) {
      request.addAcks(
          AckRequest.newBuilder()
              .setQueue(queue())
              .addReceipts(receipt())
              .putAllResults(Reports.byReceipt(receipt(), result)));
    }
    CompletableFuture<Void> done = new CompletableFuture<>();
    if (!receipt().isEmpty()) {
      origin.tracing().settle("ack", this).endWith(done);
    }
    synchronized (this) {
      sentNack = null;
      settlement = done;
    }
    try {
      Published published =
          sending.during(() -> Published.of(origin.transact(request.build()).getResults(0)));
      done.complete(null);
      origin.release(this);
      return published;
    } catch (CallException error) {
      done.completeExceptionally(error);
      if (error.hasReason("STALE_RECEIPT")) {
        origin.release(this);
        markLost("its lease is lost: " + error.getMessage());
      } else {
        cancelIfLost();
      }
      throw error;
    }
  }

  /**
   * Makes the lease end {@code lease} from now: 1 s to 12 h. It is for messages from {@code
   * receive}; a subscription extends its leases by itself.
   *
   * @throws ReceiptException if the receipt is no longer valid
   */
  public void extend(Duration lease) {
    if (receipt().isEmpty()) {
      return;
    }
    ExtendRequest.Builder request =
        ExtendRequest.newBuilder()
            .setQueue(queue())
            .addReceipts(receipt())
            .putAllProgress(Reports.byReceipt(receipt(), progress));
    if (lease != null) {
      request.setLeaseDuration(Times.wire(lease));
    }
    sendExtension(request.build());
  }

  private void sendExtension(ExtendRequest request) {
    ExtendResponse response = origin.extend(request);
    if (response.getFailuresCount() > 0) {
      throw new ReceiptException(response.getFailures(0));
    }
    if (response.getCancelledCount() > 0) {
      requestCancel();
    }
  }

  /** Whether this delivery has been settled, or a settlement is in flight. */
  public boolean isSettled() {
    CompletableFuture<Void> latest = settlement;
    return latest != null && !hasCallFailed(latest);
  }

  /**
   * Whether the lease was lost, or given up at the end of a worker's grace period, before the
   * message was settled. Another consumer may then have it. A handler that ignores interrupts can
   * poll this. Always false for messages from {@code receive}.
   *
   * <p>It is also true once the worker has failed the attempt of a handler that ignores its kind's
   * timeout.
   */
  public synchronized boolean isLost() {
    return isLost;
  }

  /**
   * Whether {@link Client#cancelMessage} has asked for the work to stop. The lease goes on for up
   * to the server's {@code broker.cancel_grace_ms}, which is 30 s by default. During that time, an
   * ack still counts, and any nack ends the message as cancelled. A worker also interrupts the
   * handler, once. A message from {@code receive} learns of the request in {@link #extend}.
   *
   * <p>It is also true while a handler runs beyond its {@link Kind#timeout(Duration)}.
   */
  public boolean isCancelRequested() {
    return isTimedOut || isCancelledByCaller();
  }

  /** Like {@link #isCancelRequested}, but false after a mere timeout. */
  synchronized boolean isCancelledByCaller() {
    return isCancelRequested;
  }

  void setTimedOut(boolean timedOut) {
    isTimedOut = timedOut;
  }

  /**
   * Returns the snooze for a job that a router cannot start yet. {@code unhandledReason} is empty
   * unless the job waits for another worker.
   */
  Snooze putBack(Duration delay, String unhandledReason) {
    isPutBack = true;
    return new Snooze(delay, unhandledReason);
  }

  boolean isPutBack() {
    return isPutBack;
  }

  KindAttempt<?> kindAttempt() {
    return kindAttempt;
  }

  void setKindAttempt(KindAttempt<?> attempt) {
    kindAttempt = attempt;
  }

  /** Records a request to cancel, which the server repeats at each renewal. */
  synchronized void requestCancel() {
    isCancelRequested = true;
    if (onCancelRequested != null && !isSettled()) {
      onCancelRequested.run();
      onCancelRequested = null;
    }
  }

  /** Sets the callback for a request to cancel. It runs immediately if there is one. */
  synchronized void onCancelRequested(Runnable callback) {
    onCancelRequested = callback;
    if (isCancelRequested) {
      requestCancel();
    }
  }

  Log log() {
    return origin.log();
  }

  Origin origin() {
    return origin;
  }

  Nack sentNack() {
    return sentNack;
  }

  ByteString result() {
    return result;
  }

  ByteString progress() {
    return progress;
  }

  /** Records why the lease has ended. */
  synchronized void markLost(String why) {
    leaseEnd = leaseEnd == null ? why : leaseEnd;
    cancelIfLost();
  }

  /** Like {@link #markLost}, for a handler that must stop although its message is settled. */
  synchronized void abandon(String why) {
    if (!isLost) {
      isLost = true;
      leaseEnd = why;
      if (onLost != null) {
        onLost.accept(why);
      }
    }
  }

  /**
   * Sets the callback that gets the reason for a lost lease. It runs immediately if that has
   * happened.
   */
  synchronized void onLost(Consumer<String> callback) {
    onLost = callback;
    if (isLost && callback != null) {
      callback.accept(leaseEnd);
    }
  }

  /**
   * Spares a handler that has settled its message, because the settlement itself ends the lease.
   */
  private synchronized void cancelIfLost() {
    if (leaseEnd != null && !isLost && !isSettled()) {
      isLost = true;
      if (onLost != null) {
        onLost.accept(leaseEnd);
      }
    }
  }

  /**
   * Starts an ack if {@code nack} is empty, else a nack. The future completes on the thread of the
   * call.
   */
  CompletableFuture<Void> settle(Optional<Nack> nack) {
    return settle(nack, false);
  }

  /** Like {@link #settle}, after the handler has ended. An ack may then wait for others. */
  CompletableFuture<Void> settleForWorker(Optional<Nack> nack) {
    return settle(nack, true);
  }

  private CompletableFuture<Void> settle(Optional<Nack> nack, boolean isByWorker) {
    if (receipt().isEmpty()) {
      return CompletableFuture.completedFuture(null);
    }
    CompletableFuture<Void> result = new CompletableFuture<>();
    synchronized (this) {
      if (isSettled()) {
        return settlement;
      }
      sentNack = nack.orElse(null);
      settlement = result;
    }
    Tracing.Span span = origin.tracing().settle(nack.isEmpty() ? "ack" : "nack", this);
    span.endWith(result);
    ByteString ackResult = nack.isEmpty() ? result() : ByteString.EMPTY;
    // Outside this object's lock, which a session takes while it holds its own.
    origin.settle(new Settlement(receipt(), nack, ackResult, span, isByWorker, result));
    return result;
  }

  /**
   * Whether the message is from an at-most-once queue, and must go through {@link #ackBeforeStart}.
   */
  boolean needsAckFirst() {
    return wire.getAckFirst();
  }

  /** Whether a worker calls {@link #start} instead, which keeps the queue's order. */
  boolean takesStart() {
    return wire.getStartFirst();
  }

  /** Asks whether an ordered at-most-once message may start. If not, gives it back. */
  boolean start() {
    try {
      sendExtension(
          ExtendRequest.newBuilder()
              .setQueue(queue())
              .addReceipts(receipt())
              .setStart(true)
              .build());
      return true;
    } catch (BbqException error) {
      Endings.log(
          this, "is skipped, because it is at most once and could not start: " + error, null);
      settle(Session.UNSTARTED);
      return false;
    }
  }

  /** Acks the message. The result is the delivery to process, or empty if the ack has failed. */
  CompletableFuture<Optional<Delivery>> ackBeforeStart() {
    return settle(Optional.empty())
        .handle((done, error) -> {
          if (error != null) {
            Endings.log(
                this, "is skipped, because it is at most once and its ack failed: " + error, null);
            return Optional.empty();
          }
          bbq.v1.Delivery acked =
              wire.toBuilder().clearReceipt().clearAckFirst().clearLeaseExpiresAt().build();
          return Optional.of(new Delivery(acked, origin));
        });
  }

  private void await(CompletableFuture<Void> settled) {
    if (!Waits.untilDone(settled, origin.settlementDeadline())) {
      throw Thread.currentThread().isInterrupted()
          ? CallException.interrupted()
          : origin.settlementTimeout();
    }
    Waits.result(settled, Waits.NEVER);
  }

  /** Returns a copy whose callbacks cannot hold up the thread that sends settlements. */
  private CompletableFuture<Void> forApplication(CompletableFuture<Void> result) {
    if (result.isDone()) {
      return result.copy();
    }
    CompletableFuture<Void> copy = new CompletableFuture<>();
    result.whenCompleteAsync(
        (done, error) -> {
          if (error == null) {
            copy.complete(null);
          } else {
            copy.completeExceptionally(error);
          }
        },
        origin.callbacks());
    return copy;
  }

  /** Whether the settlement's call failed, as opposed to the server rejecting the receipt. */
  private static boolean hasCallFailed(CompletableFuture<Void> settlement) {
    if (!settlement.isCompletedExceptionally()) {
      return false;
    }
    return settlement.handle((done, error) -> error instanceof CallException).join();
  }
}
