package bbq.client;

import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.PublishResult;
import bbq.v1.TransactRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.Optional;

/**
 * Gives {@code bbq.client.testing} access to this package. It is not API, and may change in any
 * release.
 *
 * @hidden
 */
public final class Internal {
  /** Gets the calls of a delivery that has no server. */
  public interface Recorder {
    /**
     * Records an ack if {@code how} is empty, else a nack. Returns false if the message is settled.
     */
    boolean settle(Optional<Nack> how);

    /**
     * Records a message; of {@code target}, only the queue, topic and routing key are of interest.
     */
    void publish(PublishRequest target, Message message);
  }

  private Internal() {}

  /** Builds a delivery of {@code message} whose calls go to {@code recorder}. */
  public static Delivery delivery(
      String queue, bbq.v1.Delivery.Builder wire, Message message, Recorder recorder) {
    return new Delivery(wire.setMessage(message.wire()).build(), new Recording(queue, recorder));
  }

  /**
   * Runs a handler and settles its message as a worker does. Returns what it has thrown, or null.
   */
  public static Throwable run(Delivery delivery, Handler handler, WorkOptions options) {
    long startedAtNanos = System.nanoTime();
    Throwable failure = Endings.run(Endings.wrap(handler, options.middleware()), delivery);
    Thread.interrupted();
    Endings.finish(delivery, failure, Duration.ofNanos(System.nanoTime() - startedAtNanos));
    return failure;
  }

  /** Returns the encoded result that an ack of the delivery carries. */
  public static byte[] result(Delivery delivery) {
    return delivery.result().toByteArray();
  }

  /** Returns the latest encoded progress of the delivery. */
  public static byte[] progress(Delivery delivery) {
    return delivery.progress().toByteArray();
  }

  /** Makes {@link Delivery#isCancelRequested} true. */
  public static void requestCancel(Delivery delivery) {
    delivery.requestCancel();
  }

  private record Recording(String queue, Recorder recorder) implements Origin {
    @Override
    public Log log() {
      return Log.DEFAULT;
    }

    @Override
    public Tracing tracing() {
      return Tracing.OFF;
    }

    @Override
    public void settle(Settlement settlement) {
      recorder.settle(settlement.nack());
      settlement.complete(null);
    }

    @Override
    public PublishResponse transact(TransactRequest request) {
      if (!recorder.settle(Optional.empty())) {
        throw new CallException(
            Status.Code.ABORTED, "the message is already settled; nothing was stored");
      }
      PublishRequest publish = request.getPublishes(0);
      recorder.publish(publish, Message.of(publish.getMessages(0)));
      return PublishResponse.newBuilder()
          .addResults(PublishResult.newBuilder().setSequence(publish.hasTopic() ? 0 : 1))
          .build();
    }

    @Override
    public ExtendResponse extend(ExtendRequest request) {
      return ExtendResponse.getDefaultInstance();
    }
  }
}
