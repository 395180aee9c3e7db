package bbq.client;

import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.next;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.ContextPropagators;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests an application that has its own logger and OpenTelemetry instance, and no global ones. */
@Timeout(300)
class OwnTelemetryTest {
  private static final String TRACE = "0af7651916cd43dd8448eb211c80319c";

  private final String queue = newQueue();
  private final RecordingLogger logger = new RecordingLogger();
  private final ClientOptions options = new ClientOptions().logger(logger);
  private final OpenTelemetry own =
      OpenTelemetry.propagating(ContextPropagators.create(W3CTraceContextPropagator.getInstance()));
  private final Span request =
      Span.wrap(
          SpanContext.create(
              TRACE, "b7ad6b7169203331", TraceFlags.getSampled(), TraceState.getDefault()));

  @Test
  void theTraceReachesTheHandlerAndItsFailureReachesTheLogger() throws Exception {
    BlockingQueue<String> traces = new LinkedBlockingQueue<>();
    try (Client client = Client.connect(Fixtures.server().profile(), options.openTelemetry(own))) {
      try (Scope current = request.makeCurrent()) {
        client.publish(queue, "x");
      }
      Handler handler =
          job -> {
            traces.add(Span.current().getSpanContext().getTraceId());
            throw new Permanent("no address");
          };
      Threads.run(() -> client.work(queue, handler));
      assertEquals(TRACE, next(traces));
      assertTrue(next(logger.lines).startsWith("ERROR queue=" + queue));
    }
    assertFalse(GlobalOpenTelemetry.isSet());
  }

  @Test
  void aTraceThatEndsAtTheQueueIsLoggedOnce() throws Exception {
    try (Client client = Client.connect(Fixtures.server().profile(), options)) {
      client.publish(queue, "outside a trace");
      assertEquals(List.of(), List.copyOf(logger.lines));
      try (Scope current = request.makeCurrent()) {
        client.publish(queue, "x");
        client.publish(queue, "y");
      }
    }
    assertEquals(1, logger.lines.size());
    assertTrue(next(logger.lines).contains("ClientOptions.openTelemetry"));
  }
}
