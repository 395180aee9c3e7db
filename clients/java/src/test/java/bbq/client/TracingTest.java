package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import bbq.v1.SubscribeResponse;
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
import java.util.stream.Collectors;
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
  @RegisterExtension
  static final OpenTelemetryExtension SPANS = OpenTelemetryExtension.create();

  private Server server;
  private Client client;

  @BeforeEach
  void begin() throws Exception {
    server = Server.scripted();
    client = server.client();
  }

  @AfterEach
  void end() {
    client.close();
    server.close();
  }

  /** Waits for the span with this name to end, and returns it. */
  private static SpanData span(String name) throws InterruptedException {
    while (true) {
      List<SpanData> found = SPANS.getSpans().stream().filter(span -> span.getName().equals(name)).toList();
      if (!found.isEmpty()) {
        assertEquals(1, found.size(), name);
        return found.get(0);
      }
      Thread.sleep(1);
    }
  }

  /** Formats the span as a W3C traceparent. */
  private static String header(SpanData span) {
    return "00-" + span.getTraceId() + "-" + span.getSpanId() + "-"
        + span.getSpanContext().getTraceFlags().asHex();
  }

  /** Returns a span's attributes, without those that all spans share. */
  private static Map<String, String> attributesOf(SpanData span) {
    Map<String, String> attributesOf = new TreeMap<>();
    span.getAttributes()
        .forEach((key, value) -> attributesOf.put(key.getKey().replace("messaging.", ""), value.toString()));
    assertEquals("bbq", attributesOf.remove("system"));
    return attributesOf;
  }

  private static void deliver(Server.ServerStream stream, String receipt) {
    bbq.v1.Delivery delivery = Server.delivery(receipt, Duration.ofMinutes(10)).toBuilder()
        .setMessage(Message.of(receipt).attribute("traceparent", REMOTE_PARENT).wire())
        .build();
    stream.answer().onNext(SubscribeResponse.newBuilder().addDeliveries(delivery).build());
  }

  @Test
  void aMessageCarriesTheSpanThatSentIt() throws Exception {
    var order = GlobalOpenTelemetry.getTracer("application").spanBuilder("order").startSpan();
    try (Scope current = order.makeCurrent()) {
      client.publish("one", Message.of("x").attribute("color", "red"));
      client.publisher("many").publish("y").join();
    }
    for (String queue : List.of("one", "many")) {
      SpanData send = span("send " + queue);
      assertEquals(order.getSpanContext().getSpanId(), send.getParentSpanId());
      assertEquals(SpanKind.PRODUCER, send.getKind());
      Map<String, String> attributesOf = attributesOf(send);
      assertFalse(attributesOf.remove("message.id").isEmpty());
      assertEquals(Map.of("operation.type", "send", "operation.name", "send", "destination.name", queue),
          attributesOf);
      assertEquals(header(send), server.messages.remove().getAttributesOrThrow("traceparent"));
      assertEquals(header(send), server.traces.remove());
    }
  }

  @Test
  void aContextOfTheApplicationIsKeptAndLinked() throws Exception {
    Message full = Message.of("z");
    for (int i = 0; i < 64; i++) {
      full = full.attribute("key " + i, "");
    }
    client.publishAll(
        "q", List.of(Message.of("x").attribute("traceparent", REMOTE_PARENT), Message.of("y"), full));
    SpanData send = span("send q");
    assertEquals(
        List.of(SPAN), send.getLinks().stream().map(link -> link.getSpanContext().getSpanId()).toList());
    assertEquals("3", attributesOf(send).get("batch.message_count"));
    String carried = server.messages.stream().map(
        message -> message.getAttributesOrDefault("traceparent", "none")).collect(Collectors.joining(" "));
    assertEquals(REMOTE_PARENT + " " + header(send) + " none", carried);
  }

  @Test
  void aHandlerWorksWithinTheTraceOfItsMessage() throws Exception {
    Thread working = new Thread(() -> client.work("q", job -> {
      if (job.text().equals("bad")) {
        throw new IllegalStateException("no such picture");
      }
      job.ackAndPublish("next", "y");
    }, new WorkOptions().stopsOnSignals(false)));
    working.start();
    Server.ServerStream stream = Server.takeNext(server.streams);
    deliver(stream, "good");
    SpanData process = span("process q");
    SpanData ack = span("ack q");
    SpanData send = span("send next");
    assertEquals(SPAN, process.getParentSpanId());
    assertEquals(SPAN, process.getLinks().get(0).getSpanContext().getSpanId());
    assertEquals(List.of(SpanKind.CONSUMER, SpanKind.CLIENT, SpanKind.PRODUCER),
        List.of(process.getKind(), ack.getKind(), send.getKind()));
    assertEquals(List.of(process.getSpanId(), process.getSpanId()),
        List.of(ack.getParentSpanId(), send.getParentSpanId()));
    assertEquals("settle", attributesOf(ack).get("operation.type"));
    assertEquals(header(send),
        server.transactions.remove().getPublishes(0).getMessages(0).getAttributesOrThrow("traceparent"));

    SPANS.clearSpans();
    deliver(stream, "bad");
    SpanData failed = span("process q");
    SpanData nack = span("nack q");
    assertEquals("no such picture", failed.getStatus().getDescription());
    assertEquals(
        "java.lang.IllegalStateException", failed.getAttributes().get(AttributeKey.stringKey("error.type")));
    assertEquals(failed.getSpanId(), nack.getParentSpanId());
    working.interrupt();
    working.join();
  }

  @Test
  void manualConsumptionRecordsReceiveSpans() throws Exception {
    try (Subscription subscription = client.subscribe("q")) {
      deliver(Server.takeNext(server.streams), "a");
      subscription.next().orElseThrow().ack();
    }
    for (String name : List.of("receive q", "ack q")) {
      SpanData span = span(name);
      assertEquals(TRACE, span.getTraceId());
      assertEquals(1, span.getLinks().size());
    }
  }
}
