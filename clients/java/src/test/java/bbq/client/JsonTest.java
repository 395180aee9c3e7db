package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.annotation.JsonFormat;
import java.math.BigDecimal;
import java.time.DayOfWeek;
import java.time.Duration;
import java.time.Instant;
import java.time.Month;
import java.time.OffsetDateTime;
import java.time.OffsetTime;
import java.time.Year;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.Calendar;
import java.util.Date;
import java.util.GregorianCalendar;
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

  record Zoned(
      OffsetDateTime offset,
      ZonedDateTime zoned,
      OffsetTime time,
      Calendar calendar,
      @JsonFormat(pattern = "yyyy") Calendar year) {}

  @Test
  void aTimeKeepsItsOffset() {
    ZonedDateTime berlin = ZonedDateTime.parse("2028-03-01T00:30+01:00[Europe/Berlin]");
    OffsetDateTime offset = berlin.toOffsetDateTime();
    Calendar calendar = GregorianCalendar.from(berlin);
    String body =
        """
        {"offset":"2028-03-01T00:30:00+01:00","zoned":"2028-03-01T00:30:00+01:00",\
        "time":"00:30+01:00","calendar":"2028-03-01T00:30:00.000+01:00","year":"2028"}\
        """;
    Zoned sent = new Zoned(offset, berlin, offset.toOffsetTime(), calendar, calendar);
    assertEquals(body, Message.ofJson(sent).text());
    assertEquals(body, Message.ofJson(Message.of(body).json(Zoned.class)).text());
  }

  record Numbers(
      double wide, float narrow, byte small, double[] many, BigDecimal exact, Number any) {}

  @Test
  void aNumberThatItsTypeCannotHoldIsRefused() throws Exception {
    for (String body :
        List.of(
            "{'wide':9007199254740993}",
            "{'wide':1e999}",
            "{'wide':1e-99999999999}",
            "{'narrow':16777217}",
            "{'small':200}",
            "{'many':[99999999999999.99]}")) {
      String json = body.replace('\'', '"');
      assertThrows(Permanent.class, () -> Message.of(json).json(Numbers.class), body);
      byte[] call = Message.of("{\"kwargs\":" + json + "}").body();
      assertThrows(
          KindCodec.IncompatibleCall.class,
          () -> new KindCodec<>(Numbers.class).decode(call),
          body);
    }
    String call = "{'kwargs': {'exact': 0.10000000000000001 , 'any':99999999999999.99}}";
    Numbers read =
        new KindCodec<>(Numbers.class).decode(Message.of(call.replace('\'', '"')).body());
    assertEquals(new BigDecimal("0.10000000000000001"), read.exact());
    assertEquals(new BigDecimal("99999999999999.99"), read.any());
  }

  record Counts(Map<Integer, Integer> byId) {}

  @Test
  void aNumberIsAKeyOnlyWhereATypeRestoresIt() {
    Counts counts = new Counts(Map.of(7, 19));
    assertEquals(counts, Message.ofJson(counts).json(Counts.class));
    assertEquals("{\"SMALL\":1}", Message.ofJson(Map.of(Size.SMALL, 1)).text());
    for (Object key : List.of(7, true, counts)) {
      assertThrows(IllegalArgumentException.class, () -> Message.ofJson(Map.of(key, 19)));
      assertThrows(IllegalArgumentException.class, () -> Reports.encodeProgress(Map.of(key, 19)));
    }
  }

  @Test
  void textThatUtf8CannotCarryIsRefused() {
    String half = "🔥".substring(0, 1);
    Message message = Message.of("");
    assertThrows(IllegalArgumentException.class, () -> message.id(half));
    assertThrows(IllegalArgumentException.class, () -> message.attribute("a", half));
    assertThrows(IllegalArgumentException.class, () -> Reports.encodeProgress(half));
    assertThrows(Permanent.class, () -> Message.of(new byte[] {(byte) 0xe9}).text());
  }

  @Test
  void anUnusableTypeIsNotBlamedOnTheMessage() {
    assertThrows(IllegalArgumentException.class, () -> Message.of("{}").json(Runnable.class));
  }
}
