package bbq.client;

import static bbq.client.Fixtures.admin;
import static bbq.client.Fixtures.newQueue;
import static bbq.client.Fixtures.peek;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.context.Scope;
import io.opentelemetry.sdk.testing.junit5.OpenTelemetryExtension;
import io.opentelemetry.sdk.trace.data.SpanData;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;

/** Tests the spans, their attributes and their relations. */
@Timeout(300)
class TracingTest {
  private static final String TRACE = "0af7651916cd43dd8448eb211c80319c";
  private static final String SPAN = "b7ad6b7169203331";
  private static final String REMOTE_PARENT = "00-" + TRACE + "-" + SPAN + "-01";

  /** Sets {@code GlobalOpenTelemetry}, and resets it afterwards. */
  @RegisterExtension static final OpenTelemetryExtension SPANS = OpenTelemetryExtension.create();

  private final String queue = newQueue(new QueueSettings().retryBackoff(Duration.ofMinutes(1)));
  private Relay relay;
  private Client client;

  @BeforeEach
  void begin() throws Exception {
    relay = new Relay();
    client = relay.client();
  }

  @AfterEach
  void end() {
    client.close();
    relay.close();
  }

  /** Waits for the span with this name to end, and returns it. */
  private static SpanData span(String name) throws InterruptedException {
    while (true) {
      List<SpanData> found =
          SPANS.getSpans().stream().filter(span -> span.getName().equals(name)).toList();
      if (!found.isEmpty()) {
        assertEquals(1, found.size(), name);
        return found.get(0);
      }
      Thread.sleep(1);
    }
  }

  /** Formats the span as a W3C traceparent. */
  private static String header(SpanData span) {
    return "00-"
        + span.getTraceId()
        + "-"
        + span.getSpanId()
        + "-"
        + span.getSpanContext().getTraceFlags().asHex();
  }

  /** Returns a span's attributes, without those that all spans share. */
  private static Map<String, String> attributesOf(SpanData span) {
    Map<String, String> attributesOf = new TreeMap<>();
    span.getAttributes()
        .forEach((key, value) ->
            attributesOf.put(key.getKey().replace("messaging.", ""), value.toString()));
    assertEquals("bbq", attributesOf.remove("system"));
    return attributesOf;
  }

  /** Publishes a message that another process has traced; the spans so far are forgotten. */
  private static void publishTraced(String queue, String body) {
    SPANS.clearSpans();
    admin().publish(queue, Message.of(body).attribute("traceparent", REMOTE_PARENT));
  }

  private static List<String> storedContexts(String queue) {
    return peek(queue).stream()
        .map(one -> one.getMessage().getAttributesOrDefault("traceparent", "none"))
        .toList();
  }

  @Test
  void aMessageCarriesTheSpanThatSentIt() throws Exception {
    List<String> queues = List.of(newQueue(), newQueue());
    var order = GlobalOpenTelemetry.getTracer("application").spanBuilder("order").startSpan();
    try (Scope current = order.makeCurrent()) {
      client.publish(queues.get(0), Message.of("x").attribute("color", "red"));
      client.publisher(queues.get(1)).publish("y").join();
    }
    for (String name : queues) {
      SpanData send = span("send " + name);
      assertEquals(order.getSpanContext().getSpanId(), send.getParentSpanId());
      assertEquals(SpanKind.PRODUCER, send.getKind());
      Map<String, String> attributesOf = attributesOf(send);
      assertFalse(attributesOf.remove("message.id").isEmpty());
      assertEquals(
          Map.of("operation.type", "send", "operation.name", "send", "destination.name", name),
          attributesOf);
      assertEquals(List.of(header(send)), storedContexts(name));
      assertEquals(
          header(send), relay.calls("Publish").get(queues.indexOf(name)).header("traceparent"));
    }
  }

  @Test
  void aContextOfTheApplicationIsKeptAndLinked() throws Exception {
    Message full = Message.of("z");
    for (int i = 0; i < 64; i++) {
      full = full.attribute("key " + i, "");
    }
    client.publishAll(
        queue,
        List.of(Message.of("x").attribute("traceparent", REMOTE_PARENT), Message.of("y"), full));
    SpanData send = span("send " + queue);
    assertEquals(
        List.of(SPAN),
        send.getLinks().stream().map(link -> link.getSpanContext().getSpanId()).toList());
    assertEquals("3", attributesOf(send).get("batch.message_count"));
    assertEquals(List.of(REMOTE_PARENT, header(send), "none"), storedContexts(queue));
  }

  @Test
  void aHandlerWorksWithinTheTraceOfItsMessage() throws Exception {
    String next = newQueue();
    Thread working =
        new Thread(() ->
            client.work(
                queue,
                job -> {
                  if (job.text().equals("bad")) {
                    throw new IllegalStateException("no such picture");
                  }
                  job.ackAndPublish(next, "y");
                },
                new WorkOptions().stopsOnSignals(false)));
    working.start();
    publishTraced(queue, "good");
    SpanData process = span("process " + queue);
    SpanData ack = span("ack " + queue);
    SpanData send = span("send " + next);
    assertEquals(SPAN, process.getParentSpanId());
    assertEquals(SPAN, process.getLinks().get(0).getSpanContext().getSpanId());
    assertEquals(
        List.of(SpanKind.CONSUMER, SpanKind.CLIENT, SpanKind.PRODUCER),
        List.of(process.getKind(), ack.getKind(), send.getKind()));
    assertEquals(
        List.of(process.getSpanId(), process.getSpanId()),
        List.of(ack.getParentSpanId(), send.getParentSpanId()));
    assertEquals("settle", attributesOf(ack).get("operation.type"));
    assertEquals(List.of(header(send)), storedContexts(next));

    publishTraced(queue, "bad");
    SpanData failed = span("process " + queue);
    SpanData nack = span("nack " + queue);
    assertEquals("no such picture", failed.getStatus().getDescription());
    assertEquals(
        "java.lang.IllegalStateException",
        failed.getAttributes().get(AttributeKey.stringKey("error.type")));
    assertEquals(failed.getSpanId(), nack.getParentSpanId());
    working.interrupt();
    working.join();
  }

  @Test
  void manualConsumptionRecordsReceiveSpans() throws Exception {
    try (Subscription subscription = client.subscribe(queue)) {
      publishTraced(queue, "a");
      subscription.next().orElseThrow().ack();
    }
    for (String name : List.of("receive " + queue, "ack " + queue)) {
      SpanData span = span(name);
      assertEquals(TRACE, span.getTraceId());
      assertEquals(1, span.getLinks().size());
    }
  }
}
