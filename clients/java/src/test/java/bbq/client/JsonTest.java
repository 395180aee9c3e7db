package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.core.type.TypeReference;
import java.time.DayOfWeek;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Tests JSON bodies. */
class JsonTest {
  record Order(int id, Instant at, Optional<String> note) {}

  @Test
  void aGenericValueWithATimeSurvivesTheRoundTrip() {
    List<Order> orders = List.of(new Order(1, Instant.EPOCH, Optional.of("🔥")));
    Message message = Message.ofJson(orders);
    assertEquals(orders, message.json(new TypeReference<List<Order>>() {}));
    assertEquals("1970-01-01T00:00:00Z", ((Map<?, ?>) message.json(List.class).get(0)).get("at"));
  }

  @Test
  void whatJsonCannotRepresentIsRejected() {
    List<Object> cycle = new ArrayList<>();
    cycle.add(cycle);
    for (Object value :
        List.of(
            Double.NaN,
            Map.of("a", Float.POSITIVE_INFINITY),
            new double[] {Double.NaN},
            new float[] {Float.NaN},
            cycle,
            new Object())) {
      assertThrows(IllegalArgumentException.class, () -> Message.ofJson(value));
    }
  }

  @Test
  void aBodyThatDoesNotDecodeIsAPermanentFailureButAnUnknownFieldIsNot() {
    for (String body : List.of("", "null", "{", "[]", "{\"id\":1} x", "{\"id\":1.5}")) {
      assertThrows(Permanent.class, () -> Message.of(body).json(Order.class), body);
    }
    assertEquals(1, Message.of("{\"id\":1,\"new\":2}").json(Order.class).id());
  }

  record NextOrder(int id, boolean giftWrap, double tip, String coupon, Optional<String> gift) {}

  @Test
  void aRecordThatHasGainedFieldsStillDecodes() {
    Message old = Message.ofJson(new Order(1, Instant.EPOCH, Optional.empty()));
    assertEquals(new NextOrder(1, false, 0, null, Optional.empty()), old.json(NextOrder.class));
  }

  record Line(String sku, int qty, Double price, Boolean gift, DayOfWeek day) {
    Line {
      Objects.requireNonNull(sku, "sku");
    }
  }

  @Test
  void aScalarOfTheWrongTypeAndAValueThatTheConstructorRejectsArePermanentFailures() {
    for (String fields :
        List.of(
            "'sku':'a','qty':'2'",
            "'sku':5,'qty':2",
            "'sku':1.5,'qty':2",
            "'sku':true,'qty':2",
            "'sku':'a','qty':2,'price':'3'",
            "'sku':'a','qty':2,'gift':1",
            "'sku':'a','qty':2,'day':1",
            "'qty':2")) {
      assertThrows(Permanent.class, () -> line(fields), fields);
    }
    assertEquals(new Line("a", 2, 3.0, null, null), line("'sku':'a','qty':2,'price':3"));
  }

  private static Line line(String fields) {
    return Message.of("{" + fields.replace('\'', '"') + "}").json(Line.class);
  }

  @Test
  void anUnusableTypeIsNotBlamedOnTheMessage() {
    assertThrows(IllegalArgumentException.class, () -> Message.of("{}").json(Runnable.class));
  }
}
