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
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.common.AttributesBuilder;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

/**
 * Records OpenTelemetry spans with the application's instance, or else with {@code
 * GlobalOpenTelemetry} once that is set. The client never initializes the global itself, because it
 * can be set only once. If a trace is lost for lack of an instance, the client logs that once.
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

  /** The upper bounds of the histogram's buckets, in seconds. */
  private static final List<Double> BUCKETS =
      List.of(
          0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0);

  private static final String REMEDY =
      "; pass your instance, or OpenTelemetry.noop(), to ClientOptions.openTelemetry";

  /** Null means the global instance. */
  private final OpenTelemetry supplied;

  /** Null if the client has its own instance. */
  private final Log log;

  private final AtomicBoolean hasWarned = new AtomicBoolean();

  /** Null until an attempt has ended while there is an instance. */
  private volatile DoubleHistogram durations;

  private OpenTelemetryTracing(OpenTelemetry supplied, Log log) {
    this.supplied = supplied;
    this.log = log;
  }

  static Tracing of(OpenTelemetry instance) {
    return new OpenTelemetryTracing(instance, null);
  }

  static Tracing ofGlobal(Log log) {
    try {
      GlobalOpenTelemetry.isSet();
    } catch (NoSuchMethodError tooOld) {
      // `GlobalOpenTelemetry.get` would make the application's later `set` throw.
      log.warn(
          "tracing is off, because this version of opentelemetry-api has no"
              + " GlobalOpenTelemetry.isSet"
              + REMEDY);
      return OFF;
    }
    return new OpenTelemetryTracing(null, log);
  }

  private boolean isEnabled() {
    return supplied != null || GlobalOpenTelemetry.isSet();
  }

  private OpenTelemetry instance() {
    return supplied != null ? supplied : GlobalOpenTelemetry.getOrNoop();
  }

  /** A framework such as Spring Boot records spans, but sets no global instance. */
  private void warnIfTraceEnds() {
    if (!hasWarned.get()
        && io.opentelemetry.api.trace.Span.current().getSpanContext().isValid()
        && hasWarned.compareAndSet(false, true)) {
      log.warn(
          "the current trace ends at the queue, because GlobalOpenTelemetry is not set" + REMEDY);
    }
  }

  /** A span, held as the context in which it is current. */
  private final class Traced extends Span {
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
      future.whenComplete((result, error) -> {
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
    if (!isEnabled()) {
      warnIfTraceEnds();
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
    return isEnabled()
        ? begin(span(SpanKind.CLIENT, "receive", "receive", queue), Context.current())
        : super.receive(queue);
  }

  @Override
  void recordDelivery(Delivery delivery) {
    if (isEnabled()) {
      deliverySpan(SpanKind.CLIENT, "receive", "receive", delivery).end(null);
    }
  }

  @Override
  Span process(Delivery delivery) {
    return isEnabled()
        ? deliverySpan(SpanKind.CONSUMER, "process", "process", delivery)
        : super.process(delivery);
  }

  @Override
  Span settle(String how, Delivery delivery) {
    return isEnabled()
        ? deliverySpan(SpanKind.CLIENT, "settle", how, delivery)
        : super.settle(how, delivery);
  }

  @Override
  Span settleAll(String how, String queue, int count) {
    if (!isEnabled()) {
      return super.settleAll(how, queue, count);
    }
    SpanBuilder span =
        span(SpanKind.CLIENT, "settle", how, queue)
            .setAttribute("messaging.batch.message_count", count);
    return begin(span, Context.current());
  }

  @Override
  Span of(Message message) {
    return isEnabled()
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
  private Span deliverySpan(SpanKind kind, String operation, String name, Delivery delivery) {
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

  @Override
  void measure(Delivery delivery, Duration duration, String outcome) {
    if (!isEnabled()) {
      return;
    }
    if (durations == null) {
      durations =
          instance()
              .getMeter("bbq-client")
              .histogramBuilder("messaging.process.duration")
              .setUnit("s")
              .setDescription("Duration of an attempt.")
              .setExplicitBucketBoundariesAdvice(BUCKETS)
              .build();
    }
    AttributesBuilder attributes =
        Attributes.builder()
            .put("messaging.system", "bbq")
            .put("messaging.operation.name", "process")
            .put("messaging.destination.name", delivery.queue())
            .put("messaging.bbq.outcome", outcome);
    if (!delivery.kind().isEmpty()) {
      attributes.put("messaging.bbq.message.kind", delivery.kind());
    }
    durations.record(duration.toNanos() / 1e9, attributes.build());
  }

  private static void setMessageKind(SpanBuilder span, String kind) {
    if (!kind.isEmpty()) {
      span.setAttribute("messaging.bbq.message.kind", kind);
    }
  }

  private SpanBuilder span(SpanKind kind, String operation, String name, String destination) {
    return instance()
        .getTracer("bbq-client")
        .spanBuilder(name + " " + destination)
        .setSpanKind(kind)
        .setAttribute("messaging.system", "bbq")
        .setAttribute("messaging.operation.type", operation)
        .setAttribute("messaging.operation.name", name)
        .setAttribute("messaging.destination.name", destination);
  }

  private Span begin(SpanBuilder span, Context parent) {
    return new Traced(span.setParent(parent).startSpan().storeInContext(parent));
  }

  private TextMapPropagator propagator() {
    return instance().getPropagators().getTextMapPropagator();
  }

  private Context context(Context within, Map<String, String> attributes) {
    return attributes.isEmpty() ? within : propagator().extract(within, attributes, ATTRIBUTES);
  }

  /** Extracts the message's creation context: the span that sent it. */
  private SpanContext creationContext(Map<String, String> attributes) {
    return io.opentelemetry.api.trace.Span.fromContext(context(Context.root(), attributes))
        .getSpanContext();
  }

  /**
   * Adds the trace context to a message, unless it has one or would exceed the attribute limits.
   */
  private Message withContext(Message message, Map<String, String> carrier) {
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
  private final class ContextInterceptor implements ClientInterceptor {
    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(
        MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      ClientCall<Q, R> call = next.newCall(method, options);
      if (method.getType() != MethodDescriptor.MethodType.UNARY || !isEnabled()) {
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
