package bbq.client;

import io.grpc.Channel;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Supplier;

/**
 * The client's tracing hooks. This base class does nothing; {@link OpenTelemetryTracing} replaces
 * it if the OpenTelemetry API is on the class path. Background work, such as extending leases, is
 * not traced. See "Tracing" in docs/reference/protocol.md.
 */
class Tracing {
  static final Tracing OFF = new Tracing();

  /** One traced operation. This base class records nothing. */
  static class Span {
    /** Runs {@code work} with this span as the current one. */
    <T> T within(Supplier<T> work) {
      return work.get();
    }

    /** Adds this span's context to those messages that do not have one yet. */
    List<Message> injectInto(List<Message> messages) {
      return messages;
    }

    /** Records the message's sequence number. */
    void setMessageId(long sequence) {}

    /** Records the received messages and links to their send spans. */
    void recordReceived(List<Delivery> deliveries) {}

    /** Ends the span; {@code error} is null on success. */
    void end(Throwable error) {}

    /** Ends the span when the future completes. */
    void endWith(CompletableFuture<?> future) {}

    /** Runs {@code work} in this span, then ends the span. */
    final <T> T during(Supplier<T> work) {
      try {
        T result = within(work);
        end(null);
        return result;
      } catch (RuntimeException error) {
        end(error);
        throw error;
      }
    }
  }

  static final Span NONE = new Span();

  /** Returns the tracing of a client that was given no OpenTelemetry instance. */
  static Tracing global(Log log) {
    try {
      Class.forName(
          "io.opentelemetry.api.GlobalOpenTelemetry", false, Tracing.class.getClassLoader());
    } catch (ClassNotFoundException noOpenTelemetry) {
      return OFF;
    }
    return OpenTelemetryTracing.ofGlobal(log);
  }

  /**
   * Starts a send span. {@code isBatch} is true for the batch methods, even with a single message.
   */
  Span send(String destination, List<Message> messages, boolean isBatch) {
    return NONE;
  }

  /** Starts the span of a Receive call. */
  Span receive(String queue) {
    return NONE;
  }

  /** Records that a subscription returned a message to the application. */
  void recordDelivery(Delivery delivery) {}

  /** Starts the span of a worker's handler. */
  Span process(Delivery delivery) {
    return NONE;
  }

  /** Adds an attempt to the histogram {@code messaging.process.duration}. */
  void measure(Delivery delivery, Duration duration, String outcome) {}

  /** Starts a settle span; {@code how} is "ack" or "nack". */
  Span settle(String how, Delivery delivery) {
    return NONE;
  }

  /** Starts the span of settling a list of receipts. */
  Span settleAll(String how, String queue, int count) {
    return NONE;
  }

  /**
   * Returns the message's own trace context. A batched call belongs to the trace of its first
   * message.
   */
  Span of(Message message) {
    return NONE;
  }

  /** Returns an executor whose tasks run in the context that is current now. */
  Executor withCurrentContext(Executor executor) {
    return executor;
  }

  /** Returns a channel that adds the current context to call headers. */
  Channel propagating(Channel channel) {
    return channel;
  }
}
