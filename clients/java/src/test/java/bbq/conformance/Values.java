package bbq.conformance;

import bbq.client.Kind;
import bbq.client.KindHandler;
import bbq.client.Message;
import bbq.client.Permanent;
import bbq.client.Router;
import bbq.client.testing.TestDelivery;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.OffsetDateTime;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Answers the requests of clients/conformance/values.md for one declared type. */
final class Values<T> {
  private final Class<T> type;
  private final Kind<T> kind;
  private final Router router;
  private final AtomicReference<String> handled = new AtomicReference<>();

  private Values(Class<T> type) {
    this.type = type;
    kind = Kind.of("values", type);
    KindHandler<T> handler = (_, argument) -> handled.set("ok " + describe(argument));
    router = new Router().on(kind, handler);
  }

  static void serve(Host host) {
    Map<String, Values<?>> types =
        Map.of(
            "any", new Values<>(Object.class),
            "int", new Values<>(Long.class),
            "float", new Values<>(Double.class),
            "float32", new Values<>(Float.class),
            "time", new Values<>(OffsetDateTime.class));
    for (String line : host.lines().toList()) {
      Iterator<String> words = List.of(line.split(" ", -1)).iterator();
      boolean isSend = words.next().equals("send");
      String way = words.next();
      Values<?> values = types.get(words.next());
      host.say(isSend ? values.send(way, build(words)) : values.read(way, words.next()));
    }
  }

  private String send(String way, Object value) {
    try {
      Message message =
          switch (way) {
            case "argument" -> kind.message(type.cast(value));
            case "body" -> Message.ofJson(value);
            default -> Message.of((String) value);
          };
      return "ok " + HexFormat.of().formatHex(message.body());
    } catch (IllegalArgumentException _) {
      return "refused";
    }
  }

  private String read(String way, String hex) {
    TestDelivery job = TestDelivery.of(Message.of(HexFormat.of().parseHex(hex)).kind(kind.name()));
    if (way.equals("argument")) {
      handled.set("refused");
      job.run(router);
      return handled.get();
    }
    try {
      return "ok "
          + describe(way.equals("body") ? job.delivery().json(type) : job.delivery().text());
    } catch (Permanent _) {
      return "refused";
    }
  }

  private static Object build(Iterator<String> words) {
    String[] word = words.next().split(":", 2);
    String rest = word[1];
    return switch (word[0]) {
      case "null" -> null;
      case "bool" -> Boolean.valueOf(rest);
      case "int" ->
          new BigInteger(rest).bitLength() < Long.SIZE ? Long.valueOf(rest) : new BigInteger(rest);
      case "float" -> Double.valueOf(rest);
      case "decimal" -> new BigDecimal(rest);
      case "time" -> OffsetDateTime.parse(rest);
      case "text" ->
          Stream.of(rest.split(","))
              .filter(point -> !point.isEmpty())
              .map(point -> Character.toString(Integer.parseInt(point)))
              .collect(Collectors.joining());
      case "list" -> {
        List<Object> items = new ArrayList<>();
        for (int i = 0; i < Integer.parseInt(rest); i++) {
          items.add(build(words));
        }
        yield items;
      }
      default -> {
        Map<Object, Object> members = new LinkedHashMap<>();
        for (int i = 0; i < Integer.parseInt(rest); i++) {
          members.put(build(words), build(words));
        }
        yield members;
      }
    };
  }

  private static String describe(Object value) {
    return switch (value) {
      case null -> "null:";
      case Boolean _ -> "bool:" + value;
      case Integer _, Long _, BigInteger _ -> "int:" + value;
      case Float _, Double _ -> "float:" + ((Number) value).doubleValue();
      case BigDecimal _ -> "decimal:" + value;
      case OffsetDateTime _ -> "time:" + value;
      case String text ->
          "text:" + text.codePoints().mapToObj(Integer::toString).collect(Collectors.joining(","));
      case List<?> items -> "list:" + items.size() + describeAll(items.stream());
      case Map<?, ?> members ->
          "map:"
              + members.size()
              + describeAll(
                  members.entrySet().stream()
                      .flatMap(member -> Stream.of(member.getKey(), member.getValue())));
      default -> throw new AssertionError(value.getClass());
    };
  }

  private static String describeAll(Stream<?> values) {
    return values.map(value -> " " + describe(value)).collect(Collectors.joining());
  }
}
