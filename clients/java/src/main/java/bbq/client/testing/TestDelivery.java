package bbq.client.testing;

import bbq.client.Delivery;
import bbq.client.Handler;
import bbq.client.Internal;
import bbq.client.Message;
import bbq.client.Nack;
import bbq.client.WorkOptions;
import bbq.client.testing.Outcome.Kind;
import bbq.client.testing.Outcome.Publication;
import bbq.v1.PublishRequest;
import com.google.protobuf.Timestamp;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;

/**
 * Builds a real {@link Delivery} that needs no server, and records how it is settled: {@code
 * TestDelivery.of("hello").attempt(3).run(handler)}.
 *
 * <p>The setters throw {@link IllegalStateException} once the delivery has been built.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class TestDelivery {
  private final Message message;
  private final bbq.v1.Delivery.Builder wire =
      bbq.v1.Delivery.newBuilder().setReceipt("test").setSequence(1).setAttempt(1);
  private final Recorder recorder = new Recorder();
  private String queue = "test";
  private Delivery delivery;
  private volatile Throwable failure;

  private TestDelivery(Message message) {
    this.message = message;
    publishedAt(Instant.now());
  }

  /** Starts with a message, which carries the body, the attributes and the ordering key. */
  public static TestDelivery of(Message message) {
    return new TestDelivery(message);
  }

  /** Starts with a UTF-8 body. */
  public static TestDelivery of(String body) {
    return of(Message.of(body));
  }

  /** Starts with a binary body. */
  public static TestDelivery of(byte[] body) {
    return of(Message.of(body));
  }

  /** Sets the name of the queue; {@code test} by default. */
  public TestDelivery queue(String name) {
    return set(() -> queue = name);
  }

  /** Sets the sequence number; 1 by default. */
  public TestDelivery sequence(long sequence) {
    return set(() -> wire.setSequence(sequence));
  }

  /** Sets the attempt number; 1 by default. */
  public TestDelivery attempt(int attempt) {
    return set(() -> wire.setAttempt(attempt));
  }

  /** Makes this the last attempt that the queue allows. */
  public TestDelivery lastAttempt() {
    return set(() -> wire.setLastAttempt(true));
  }

  /** Sets the time of publishing; now by default. */
  public TestDelivery publishedAt(Instant time) {
    return set(() ->
        wire.setPublishedAt(
            Timestamp.newBuilder().setSeconds(time.getEpochSecond()).setNanos(time.getNano())));
  }

  private synchronized TestDelivery set(Runnable change) {
    if (delivery != null) {
      throw new IllegalStateException(
          "the delivery is already built; set this before delivery() or run(..)");
    }
    change.run();
    return this;
  }

  /** Returns the delivery, always the same one, for calling application code directly. */
  public synchronized Delivery delivery() {
    if (delivery == null) {
      delivery = Internal.delivery(queue, wire, message, recorder);
    }
    return delivery;
  }

  /** Returns how the delivery has been settled so far. */
  public Outcome outcome() {
    return recorder.outcome(failure);
  }

  /** Returns the handler's encoded result. Empty if it has none, or if the message has no id. */
  public byte[] result() {
    return Internal.result(delivery());
  }

  /** Returns the latest encoded progress that the handler has reported. Empty if there is none. */
  public byte[] progress() {
    return Internal.progress(delivery());
  }

  /**
   * Builds the delivery and makes its {@link Delivery#isCancelRequested} true. No thread is
   * interrupted.
   */
  public TestDelivery requestCancel() {
    Internal.requestCancel(delivery());
    return this;
  }

  /** Runs a handler on this thread, and settles the delivery by the same code as a worker. */
  public Outcome run(Handler handler) {
    return run(handler, new WorkOptions());
  }

  /** Like {@link #run(Handler)}, and waits for the future that the handler returns. */
  public Outcome run(Handler.Async handler) {
    return run(handler, new WorkOptions());
  }

  /** Like {@link #run(Handler, WorkOptions)}, and waits for the future that the handler returns. */
  public Outcome run(Handler.Async handler, WorkOptions options) {
    return run((Handler) handler, options);
  }

  /** Like {@link #run(Handler)}, inside the middleware of {@code options}. */
  public Outcome run(Handler handler, WorkOptions options) {
    failure = Internal.run(delivery(), handler, options);
    return outcome();
  }

  private static final class Recorder implements Internal.Recorder {
    private final List<Publication> published = new ArrayList<>();
    private Kind kind = Kind.UNSETTLED;
    private Nack nack = Nack.withBackoff();

    @Override
    public synchronized boolean settle(Optional<Nack> how) {
      if (kind != Kind.UNSETTLED) {
        return false;
      }
      nack = how.orElse(nack);
      if (how.isEmpty()) {
        kind = Kind.ACKED;
      } else {
        kind = nack.deadLetter() ? Kind.DEAD_LETTERED : nack.snooze() ? Kind.SNOOZED : Kind.NACKED;
      }
      return true;
    }

    @Override
    public synchronized void publish(PublishRequest target, Message message) {
      published.add(
          new Publication(target.getQueue(), target.getTopic(), target.getRoutingKey(), message));
    }

    synchronized Outcome outcome(Throwable failure) {
      return new Outcome(kind, nack.reason(), nack.delay(), List.copyOf(published), failure);
    }
  }
}
