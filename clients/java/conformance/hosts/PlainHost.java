import bbq.client.Client;
import bbq.client.ClientOptions;
import bbq.client.Message;
import bbq.client.Profile;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.propagation.ContextPropagators;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A program of conformance/oldest: publishes to {@code jobs} within a trace, and works on the job.
 */
class PlainHost {
  private static final String TRACE = "0af7651916cd43dd8448eb211c80319c";

  record Order(long id) {}

  record NextOrder(long id, boolean giftWrap) {}

  public static void main(String[] args) {
    if (Message.ofJson(new Order(7)).json(NextOrder.class).id() != 7) {
      throw new AssertionError("the order has changed");
    }
    // Without an instance, the client warns if the API is too old for the global one.
    Client.connectLazily(Profile.find()).close();

    var own =
        OpenTelemetry.propagating(
            ContextPropagators.create(W3CTraceContextPropagator.getInstance()));
    var request =
        Span.wrap(
            SpanContext.create(
                TRACE, "b7ad6b7169203331", TraceFlags.getSampled(), TraceState.getDefault()));
    var handlerTrace = new AtomicReference<String>();
    Thread working = Thread.currentThread();
    try (var client = Client.connect(Profile.find(), new ClientOptions().openTelemetry(own))) {
      try (var current = request.makeCurrent()) {
        client.publish("jobs", "hello");
      }
      client.work(
          "jobs",
          job -> {
            System.out.println(job.text());
            handlerTrace.set(Span.current().getSpanContext().getTraceId());
            working.interrupt();
          });
    }
    if (!TRACE.equals(handlerTrace.get())) {
      throw new AssertionError("the handler ran in the trace " + handlerTrace.get());
    }
  }
}
