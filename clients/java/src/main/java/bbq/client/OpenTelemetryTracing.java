package bbq.client;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Supplier;

/**
 * Records OpenTelemetry spans once the application has set {@code GlobalOpenTelemetry}. The client
 * never initializes the global itself, because it can be set only once.
 */
final class OpenTelemetryTracing extends Tracing {
  /** The server's limits on a message's attributes. */
  private static final int ATTRIBUTES_MAX = 64;

  private static final int ATTRIBUTE_BYTES_MAX = 64 * 1024;

  private static final TextMapGetter<Map<String, String>> ATTRIBUTES =
      new TextMapGetter<>() {
        @Override
        public Iterable<String> keys(Map<String, String> attributes) {
          return attributes.keySet();
        }

        @Override
        public String get(Map<String, String> attributes, String key) {
          return attributes.get(key);
        }
      };

  OpenTelemetryTracing() {
    // Throws a LinkageError if the API is missing or too old.
    GlobalOpenTelemetry.isSet();
  }

  /** A span, held as the context in which it is current. */
  private static final class Traced extends Span {
    private final Context context;

    Traced(Context context) {
      this.context = context;
    }

    @Override
    <T> T within(Supplier<T> work) {
      try (Scope current = context.makeCurrent()) {
        return work.get();
      }
    }

    @Override
    List<Message> injectInto(List<Message> messages) {
      Map<String, String> carrier = new HashMap<>();
      propagator().inject(context, carrier, Map::put);
      return carrier.isEmpty()
          ? messages
          : messages.stream().map(message -> withContext(message, carrier)).toList();
    }

    @Override
    void setMessageId(long sequence) {
      span().setAttribute("messaging.message.id", Long.toString(sequence));
    }

    @Override
    void recordReceived(List<Delivery> deliveries) {
      span().setAttribute("messaging.batch.message_count", deliveries.size());
      deliveries.stream()
          .map(delivery -> creationContext(delivery.attributes()))
          .filter(SpanContext::isValid)
          .forEach(span()::addLink);
    }

    @Override
    void end(Throwable error) {
      if (error != null) {
        String reason =
            error instanceof CallException failed
                ? failed.reason().orElse(failed.code().name())
                : error.getClass().getName();
        span().setAttribute("error.type", reason);
        span().setStatus(StatusCode.ERROR, Failures.message(error));
      }
      span().end();
    }

    @Override
    void endWith(CompletableFuture<?> future) {
      future.whenComplete(
          (result, error) -> {
            if (result instanceof Published published) {
              setMessageId(published.sequence());
            }
            end(error);
          });
    }

    private io.opentelemetry.api.trace.Span span() {
      return io.opentelemetry.api.trace.Span.fromContext(context);
    }
  }

  @Override
  Span send(String destination, List<Message> messages, boolean isBatch) {
    if (!GlobalOpenTelemetry.isSet()) {
      return super.send(destination, messages, isBatch);
    }
    List<SpanContext> own =
        messages.stream()
            .map(message -> creationContext(message.attributes()))
            .filter(SpanContext::isValid)
            .toList();
    boolean isAllOwn = !own.isEmpty() && own.size() == messages.size();
    SpanBuilder span =
        span(isAllOwn ? SpanKind.CLIENT : SpanKind.PRODUCER, "send", "send", destination);
    own.forEach(span::addLink);
    if (isBatch) {
      span.setAttribute("messaging.batch.message_count", messages.size());
    } else if (messages.size() == 1) {
      setMessageKind(span, messages.get(0).kind());
    }
    return begin(span, Context.current());
  }

  @Override
  Span receive(String queue) {
    return GlobalOpenTelemetry.isSet()
        ? begin(span(SpanKind.CLIENT, "receive", "receive", queue), Context.current())
        : super.receive(queue);
  }

  @Override
  void recordDelivery(Delivery delivery) {
    if (GlobalOpenTelemetry.isSet()) {
      deliverySpan(SpanKind.CLIENT, "receive", "receive", delivery).end(null);
    }
  }

  @Override
  Span process(Delivery delivery) {
    return GlobalOpenTelemetry.isSet()
        ? deliverySpan(SpanKind.CONSUMER, "process", "process", delivery)
        : super.process(delivery);
  }

  @Override
  Span settle(String how, Delivery delivery) {
    return GlobalOpenTelemetry.isSet()
        ? deliverySpan(SpanKind.CLIENT, "settle", how, delivery)
        : super.settle(how, delivery);
  }

  @Override
  Span settleAll(String how, String queue, int count) {
    if (!GlobalOpenTelemetry.isSet()) {
      return super.settleAll(how, queue, count);
    }
    SpanBuilder span =
        span(SpanKind.CLIENT, "settle", how, queue)
            .setAttribute("messaging.batch.message_count", count);
    return begin(span, Context.current());
  }

  @Override
  Span of(Message message) {
    return GlobalOpenTelemetry.isSet()
        ? new Traced(context(Context.root(), message.attributes()))
        : super.of(message);
  }

  @Override
  Executor withCurrentContext(Executor executor) {
    return Context.current().wrap(executor);
  }

  @Override
  Channel propagating(Channel channel) {
    return ClientInterceptors.intercept(channel, new ContextInterceptor());
  }

  /**
   * Starts a span for one delivery, linked to the message's send span. Its parent is the current
   * span if there is one, else the send span.
   */
  private static Span deliverySpan(
      SpanKind kind, String operation, String name, Delivery delivery) {
    SpanBuilder span =
        span(kind, operation, name, delivery.queue())
            .setAttribute("messaging.message.id", Long.toString(delivery.sequence()));
    setMessageKind(span, delivery.kind());
    SpanContext created = creationContext(delivery.attributes());
    if (created.isValid()) {
      span.addLink(created);
    }
    Context current = Context.current();
    boolean isWithin =
        io.opentelemetry.api.trace.Span.fromContext(current).getSpanContext().isValid();
    return begin(span, isWithin ? current : context(current, delivery.attributes()));
  }

  private static void setMessageKind(SpanBuilder span, String kind) {
    if (!kind.isEmpty()) {
      span.setAttribute("messaging.bbq.message.kind", kind);
    }
  }

  private static SpanBuilder span(
      SpanKind kind, String operation, String name, String destination) {
    return GlobalOpenTelemetry.getOrNoop()
        .getTracer("bbq-client")
        .spanBuilder(name + " " + destination)
        .setSpanKind(kind)
        .setAttribute("messaging.system", "bbq")
        .setAttribute("messaging.operation.type", operation)
        .setAttribute("messaging.operation.name", name)
        .setAttribute("messaging.destination.name", destination);
  }

  private static Span begin(SpanBuilder span, Context parent) {
    return new Traced(span.setParent(parent).startSpan().storeInContext(parent));
  }

  private static TextMapPropagator propagator() {
    return GlobalOpenTelemetry.getOrNoop().getPropagators().getTextMapPropagator();
  }

  private static Context context(Context within, Map<String, String> attributes) {
    return attributes.isEmpty() ? within : propagator().extract(within, attributes, ATTRIBUTES);
  }

  /** Extracts the message's creation context: the span that sent it. */
  private static SpanContext creationContext(Map<String, String> attributes) {
    return io.opentelemetry.api.trace.Span.fromContext(context(Context.root(), attributes))
        .getSpanContext();
  }

  /**
   * Adds the trace context to a message, unless it has one or would exceed the attribute limits.
   */
  private static Message withContext(Message message, Map<String, String> carrier) {
    if (creationContext(message.attributes()).isValid()) {
      return message;
    }
    Map<String, String> both = new HashMap<>(carrier);
    both.putAll(message.attributes());
    long bytes =
        both.entrySet().stream()
            .mapToLong(one -> bytes(one.getKey()) + bytes(one.getValue()))
            .sum();
    if (both.size() > ATTRIBUTES_MAX || bytes > ATTRIBUTE_BYTES_MAX) {
      return message;
    }
    return Message.of(message.wire().toBuilder().putAllAttributes(both).build());
  }

  private static long bytes(String text) {
    return text.getBytes(StandardCharsets.UTF_8).length;
  }

  /**
   * Adds the current trace context to the headers of unary calls. Streams outlive the span that
   * opens them.
   */
  private static final class ContextInterceptor implements ClientInterceptor {
    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(
        MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      ClientCall<Q, R> call = next.newCall(method, options);
      if (method.getType() != MethodDescriptor.MethodType.UNARY || !GlobalOpenTelemetry.isSet()) {
        return call;
      }
      return new SimpleForwardingClientCall<>(call) {
        @Override
        public void start(Listener<R> listener, Metadata headers) {
          propagator()
              .inject(
                  Context.current(),
                  headers,
                  (carrier, key, value) ->
                      carrier.put(Metadata.Key.of(key, Metadata.ASCII_STRING_MARSHALLER), value));
          super.start(listener, headers);
        }
      };
    }
  }
}
