package bbq.client;

import static bbq.client.Tracing.TRACING;

import bbq.v1.AckRequest;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.ReceiptFailure;
import bbq.v1.TransactRequest;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * A message, leased to this consumer until it is settled or the lease ends.
 *
 * <p>The client extends the leases of a subscription's messages, so each has to be settled some time. A message of an at-most-once queue
 * is settled already: acking it does nothing.
 */
public final class Delivery {
  private final bbq.v1.Delivery wire;
  private final Client client;
  private final Settler settler;
  /** Whose message it is; null if it was taken with {@code receive}. */
  private final Subscription subscription;
  /** The first settlement, or the first after those that got no answer. */
  private volatile CompletableFuture<Void> settlement;
  /** Null unless a worker has several handlers. */
  private Transactor transactor;
  private long quickUntil;
  private boolean lost;
  private Runnable whenLost = () -> {};

  Delivery(bbq.v1.Delivery wire, Client client, Settler settler, Subscription subscription) {
    this.wire = wire;
    this.client = client;
    this.settler = settler;
    this.subscription = subscription;
  }

  /** The message as it was published. */
  public Message message() {
    return Message.of(wire.getMessage());
  }

  /** The message's body. */
  public byte[] body() {
    return wire.getMessage().getBody().toByteArray();
  }

  /** The message's body as text in UTF-8. */
  public String text() {
    return wire.getMessage().getBody().toStringUtf8();
  }

  /** The message's attributes. */
  public Map<String, String> attributes() {
    return wire.getMessage().getAttributesMap();
  }

  /** The queue it came from. */
  public String queue() {
    return settler.queue();
  }

  /** Names this attempt at this message; settles it from anywhere. Empty in an at-most-once queue. */
  public String receipt() {
    return wire.getReceipt();
  }

  /** The message's number in its queue. */
  public long sequence() {
    return wire.getSequence();
  }

  /** 1 for the first attempt. Only attempts count in which somebody began to work on the message. */
  public int attempt() {
    return wire.getAttempt();
  }

  /** Whether the queue's {@code max_attempts} allows no attempt after this one. */
  public boolean isLastAttempt() {
    return wire.getLastAttempt();
  }

  /** When the message was published, by the server's clock. */
  public Instant publishedAt() {
    return Times.instant(wire.getPublishedAt());
  }

  /** When the lease ends unless it is extended, by the server's clock; as of the delivery. None in an at-most-once queue. */
  public Optional<Instant> leaseExpiresAt() {
    return wire.hasLeaseExpiresAt() ? Optional.of(Times.instant(wire.getLeaseExpiresAt())) : Optional.empty();
  }

  /**
   * Settles the message for good, and waits until that is done.
   *
   * <p>The first settlement of a delivery counts: any further one, of whatever kind, has the outcome of the first. If no answer came,
   * the message may be settled again.
   */
  public void ack() {
    Client.await(ackAsync());
  }

  /** Gives the message back for another attempt, after the queue's backoff, and waits until that is done. */
  public void nack() {
    nack(Nack.now());
  }

  /** Gives the message back in a way of its own, and waits until that is done. */
  public void nack(Nack how) {
    Client.await(nackAsync(how));
  }

  /** Gives the message up: it goes to the dead-letter queue with this reason. */
  public void deadLetter(String reason) {
    nack(Nack.toDeadLetters(reason));
  }

  /** Settles the message for good. It is on its way when this returns; the future tells what became of it. */
  public CompletableFuture<Void> ackAsync() {
    return settle("ack", Optional.empty());
  }

  /** Gives the message back in a way of its own. It is on its way when this returns. */
  public CompletableFuture<Void> nackAsync(Nack how) {
    return settle("nack", Optional.of(how));
  }

  /** Acks this message and publishes another one to a queue: both happen, or neither. */
  public Published ackAndPublish(String queue, Message message) {
    return ackAndPublish(PublishRequest.newBuilder().setQueue(queue), message);
  }

  /** The same, of a body alone. */
  public Published ackAndPublish(String queue, String body) {
    return ackAndPublish(queue, Message.of(body));
  }

  /** Acks this message and publishes another one to a topic: both happen, or neither. */
  public Published ackAndPublishToTopic(String topic, String routingKey, Message message) {
    return ackAndPublish(PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), message);
  }

  private Published ackAndPublish(PublishRequest.Builder target, Message message) {
    Tracing.Span sending = TRACING.send(Client.destination(target), List.of(message), false);
    target.addMessages(sending.carriedBy(List.of(message)).get(0).wire());
    TransactRequest.Builder request = TransactRequest.newBuilder().addPublishes(target);
    if (!receipt().isEmpty()) {
      request.addAcks(AckRequest.newBuilder().setQueue(queue()).addReceipts(receipt()));
    }
    CompletableFuture<Void> done = new CompletableFuture<>();
    if (!receipt().isEmpty()) {
      TRACING.settle("ack", this).endWith(done);
    }
    synchronized (this) {
      settlement = done;
    }
    try {
      Published published = sending.during(() -> Published.of(transact(request.build(), sending).getResults(0)));
      done.complete(null);
      release();
      return published;
    } catch (CallException error) {
      done.completeExceptionally(error);
      if (!error.isUnprocessed() || error.isOfStaleReceipt()) {
        release();
      }
      throw error;
    }
  }

  private PublishResponse transact(TransactRequest request, Tracing.Span span) {
    boolean isQuick = transactor != null && System.nanoTime() - quickUntil < 0;
    return isQuick && Transactor.isShareable(request) ? transactor.transact(request, span) : client.transact(request).get(0);
  }

  void transactWith(Transactor shared, Duration within) {
    transactor = shared;
    quickUntil = System.nanoTime() + within.toNanos();
  }

  /** Moves the end of the lease to {@code lease} from now: 1 s to 12 h. */
  public void extend(Duration lease) {
    if (receipt().isEmpty()) {
      return;
    }
    long since = System.nanoTime();
    List<ReceiptFailure> failures = client.extend(queue(), List.of(receipt()), lease);
    if (!failures.isEmpty()) {
      throw new ReceiptException(failures.get(0));
    }
    if (subscription != null) {
      subscription.extended(this, since, lease);
    }
  }

  /** Whether it was settled here, or is about to be. */
  public boolean isSettled() {
    CompletableFuture<Void> latest = settlement;
    return latest != null && !isUnanswered(latest);
  }

  /** Whether the lease ended before the message was settled, so that somebody else may have it. Always false after {@code receive}. */
  public synchronized boolean isLost() {
    return lost;
  }

  /** The lease is over. If the message is being settled, the answer to that decides. */
  void lose() {
    Runnable told;
    synchronized (this) {
      if (lost || isSettled()) {
        return;
      }
      lost = true;
      told = whenLost;
    }
    told.run();
  }

  /** Who is told when the lease ends; at once if it has. */
  void whenLost(Runnable told) {
    synchronized (this) {
      whenLost = told;
      if (!lost) {
        return;
      }
    }
    told.run();
  }

  private CompletableFuture<Void> settle(String name, Optional<Nack> how) {
    if (receipt().isEmpty()) {
      return CompletableFuture.completedFuture(null);
    }
    CompletableFuture<Void> begun;
    synchronized (this) {
      if (isSettled()) {
        return settlement;
      }
      Tracing.Span span = TRACING.settle(name, this);
      begun = settler.settle(receipt(), how, span);
      span.endWith(begun);
      settlement = begun;
    }
    if (subscription != null && (attempt() > 1 || isLastAttempt())) {
      subscription.pauseUntil(begun);
    }
    // The lease is kept until the settlement is answered.
    begun.whenComplete((done, error) -> release());
    return begun;
  }

  private void release() {
    if (subscription != null) {
      subscription.release(this);
    }
  }

  /** Whether it failed, and not because the server said so of its receipt. */
  private static boolean isUnanswered(CompletableFuture<Void> settlement) {
    if (!settlement.isCompletedExceptionally() || settlement.isCancelled()) {
      return false;
    }
    return settlement.handle((done, error) -> error instanceof CallException).join();
  }
}
