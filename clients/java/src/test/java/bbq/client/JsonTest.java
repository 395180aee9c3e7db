package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.DayOfWeek;
import java.time.Duration;
import java.time.Instant;
import java.time.Month;
import java.time.Year;
import java.util.ArrayList;
import java.util.Date;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import tools.jackson.core.type.TypeReference;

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

  enum Size {
    SMALL;

    @Override
    public String toString() {
      return "s";
    }
  }

  record Formats(
      Size size, Month month, Year year, Date date, Duration pause, Locale locale, String URL) {}

  /** The expected bodies in this file are what Jackson 2.18 writes, and what queues may hold. */
  @Test
  void valuesKeepTheirWireFormat() {
    var value =
        new Formats(
            Size.SMALL,
            Month.MAY,
            Year.of(2020),
            new Date(0),
            Duration.ofMillis(1500),
            Locale.US,
            "a/é🔥");
    String body =
        """
        {"size":"SMALL","month":"MAY","year":"2020","date":"1970-01-01T00:00:00.000+00:00",\
        "pause":"PT1.5S","locale":"en_US","URL":"a/é\\uD83D\\uDD25"}\
        """;
    assertEquals(body, Message.ofJson(value).text());
    assertEquals(value, Message.of(body).json(Formats.class));
    assertEquals("\"2020-05-01\"", Message.ofJson(java.sql.Date.valueOf("2020-05-01")).text());
  }

  record Texts(Locale chosen, Map<Locale, String> all) {}

  @Test
  void everyLocaleArrivesUnchangedAsAValueAndAsAKey() {
    Locale extended = Locale.forLanguageTag("zh-Hant-TW-u-co-stroke-x-shop");
    Stream.concat(Locale.availableLocales(), Stream.of(extended))
        .forEach(locale -> {
          var texts = new Texts(locale, Map.of(locale, "x"));
          String body = "{\"chosen\":\"%s\",\"all\":{\"%1$s\":\"x\"}}".formatted(locale);
          assertEquals(body, Message.ofJson(texts).text());
          assertEquals(texts, Message.of(body).json(Texts.class));
        });
    assertEquals(extended, Message.ofJson(extended.toLanguageTag()).json(Locale.class));
    for (String body : List.of("5", "\"zh_TW_#toolong\"")) {
      assertThrows(Permanent.class, () -> Message.of(body).json(Locale.class), body);
    }
  }

  static final class Page {
    public final int views;
    private String zone = "eu";
    private String url = "none";

    private Page() {
      views = 0;
    }

    public String getZone() {
      return zone;
    }

    public String getURL() {
      return url;
    }

    public void setURL(String url) {
      this.url = url;
    }
  }

  @Test
  void aBeanKeepsTheNamesAndTheOrderOfItsProperties() {
    String body = "{\"views\":3,\"zone\":\"us\",\"url\":\"a\"}";
    assertEquals(body, Message.ofJson(Message.of(body).json(Page.class)).text());
  }

  @Test
  void anEnumIsReadOnlyByItsName() {
    for (String body :
        List.of("{'size':'s'}", "{'size':0}", "{'month':5}", "{'month':'5'}", "{'month':{}}")) {
      assertThrows(
          Permanent.class, () -> Message.of(body.replace('\'', '"')).json(Formats.class), body);
    }
  }

  @Test
  void nullIsZeroForAPrimitiveButASecondValueIsAPermanentFailure() {
    assertEquals(0, Message.of("{\"id\":null}").json(Order.class).id());
    assertThrows(Permanent.class, () -> Message.of("{}{}").json(Order.class));
  }

  @Test
  void aBodyMayNestAThousandLevels() {
    String body = "[".repeat(1000) + "]".repeat(1000);
    assertEquals(body, Message.ofJson(Message.of(body).json(List.class)).text());
    assertThrows(Permanent.class, () -> Message.of("[" + body + "]").json(List.class));
  }

  @Test
  void anUnusableTypeIsNotBlamedOnTheMessage() {
    assertThrows(IllegalArgumentException.class, () -> Message.of("{}").json(Runnable.class));
  }
}
