package bbq.client;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.StringJoiner;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.databind.ObjectReader;
import tools.jackson.databind.exc.UnrecognizedPropertyException;
import tools.jackson.databind.node.StringNode;

/**
 * Converts between a kind's argument and a message's body; see "Wire format" in
 * docs/reference/tasks.md.
 *
 * <p>Invariants: a worker takes the whole call or none of it, except for unknown zeros. A body that
 * the same version of the kind cannot read fails the enqueue. Values wait as text, which keeps
 * every digit of a number.
 */
final class KindCodec<T> {
  private static final ByteString NO_ARGUMENTS = ByteString.copyFromUtf8("{\"args\":[]}");
  private static final ByteString BEFORE_ARGUMENT = ByteString.copyFromUtf8("{\"args\":[");
  private static final ByteString AFTER_ARGUMENT = ByteString.copyFromUtf8("]}");

  /** A well-formed call that only another version of the kind can take. */
  static final class IncompatibleCall extends Exception {
    private static final long serialVersionUID = 1L;

    IncompatibleCall(String problem) {
      super(problem);
    }

    IncompatibleCall(JacksonException mismatch) {
      super(mismatch.getOriginalMessage(), mismatch);
    }

    /** Describes the problem without the job's values, which Jackson's messages quote. */
    String summary() {
      return switch (getCause()) {
        case null -> getMessage();
        case UnrecognizedPropertyException unknown ->
            "unknown field \"" + unknown.getPropertyName() + "\"";
        default -> "the arguments do not fit; see the worker's log";
      };
    }
  }

  /** {@code names} are the positional parameters of a caller in Python. */
  private record Call(List<String> args, Map<String, String> kwargs, List<String> names) {}

  /** What the call of a {@code Void} kind must fit. */
  private record NoArgument() {}

  private final Class<T> type;
  private final boolean hasArgument;
  private final ObjectReader strictReader;

  /** Skips an unknown field whose value is zero. */
  private final ObjectReader reader;

  KindCodec(Class<T> type) {
    this.type = type;
    boolean isEmptyRecord = type.isRecord() && type.getRecordComponents().length == 0;
    hasArgument = type != Void.class && !isEmptyRecord;
    strictReader = Json.strictReader(type == Void.class ? NoArgument.class : type);
    reader = strictReader.withHandler(new Zeros());
  }

  ByteString encode(T argument) {
    if (!hasArgument) {
      return NO_ARGUMENTS;
    }
    if (argument == null) {
      throw new IllegalArgumentException("the argument is null; pass a " + type.getName());
    }
    ByteString json = Json.encode(argument);
    try {
      Json.read(strictReader, json.toStringUtf8());
    } catch (JacksonException unreadable) {
      // For example, Jackson writes a field for a method such as isValid(), and cannot read it.
      throw new IllegalArgumentException(
          "a worker could not read this "
              + type.getName()
              + " from its JSON: "
              + unreadable.getOriginalMessage()
              + "; give the class a constructor for its fields, and put @JsonIgnore on other"
              + " getters",
          unreadable);
    }
    return BEFORE_ARGUMENT.concat(json).concat(AFTER_ARGUMENT);
  }

  /** Returns null only for {@code Void}. Throws {@link Permanent} if the body is not a call. */
  T decode(byte[] body) throws IncompatibleCall {
    Call call = parse(body);
    try {
      T argument = bindIgnoringSurplusZeros(call);
      if (argument == null && hasArgument) {
        throw new IncompatibleCall("the argument is null, not a " + type.getName());
      }
      return type == Void.class ? null : argument;
    } catch (JacksonException mismatch) {
      throw new IncompatibleCall(mismatch);
    }
  }

  private T bindIgnoringSurplusZeros(Call call) throws IncompatibleCall {
    if (!hasArgument && areZero(call.args()) && areZero(call.kwargs().values())) {
      return Json.read(reader, "{}");
    }
    try {
      return bind(call);
    } catch (IncompatibleCall | JacksonException misfit) {
      List<String> args = call.args();
      if (args.size() + call.kwargs().size() < 2
          || args.isEmpty()
          || !areZero(args.subList(1, args.size()))
          || !areZero(call.kwargs().values())) {
        throw misfit;
      }
      return Json.read(reader, args.getFirst());
    }
  }

  private boolean areZero(Collection<String> values) {
    for (String value : values) {
      try (JsonParser parser = reader.createParser(value)) {
        parser.nextToken();
        if (!Zeros.skipIfZero(parser)) {
          return false;
        }
      }
    }
    return true;
  }

  private T bind(Call call) throws IncompatibleCall {
    if (call.args().size() == 1 && call.kwargs().isEmpty()) {
      String only = call.args().get(0);
      // An object is never tried as a field: a newer version's argument could fit there by chance.
      boolean mayBeField = !call.names().isEmpty() && !only.startsWith("{");
      if (!mayBeField) {
        return Json.read(reader, only);
      }
      try {
        T argument = Json.read(reader, only);
        if (argument != null) {
          return argument;
        }
      } catch (JacksonException notTheArgument) {
        // Python's welcome.enqueue(7) means {"user_id": 7}.
      }
    }
    return Json.read(reader, asObject(call));
  }

  /** Returns one object with a field for each argument. */
  private static String asObject(Call call) throws IncompatibleCall {
    if (call.args().size() > call.names().size()) {
      int count = call.args().size() + (call.kwargs().isEmpty() ? 0 : 1);
      throw new IncompatibleCall("the call has " + count + " arguments, and a kind takes one");
    }
    Map<String, String> fields = new LinkedHashMap<>(call.kwargs());
    for (int i = 0; i < call.args().size(); i++) {
      if (fields.put(call.names().get(i), call.args().get(i)) != null) {
        throw new IncompatibleCall("the call has two values for " + call.names().get(i));
      }
    }
    StringJoiner object = new StringJoiner(",", "{", "}");
    fields.forEach((name, value) -> object.add(StringNode.valueOf(name) + ":" + value));
    return object.toString();
  }

  private Call parse(byte[] body) {
    Call call = new Call(new ArrayList<>(), new LinkedHashMap<>(), new ArrayList<>());
    if (body.length == 0) {
      return call;
    }
    String json = Json.textOf(ByteString.copyFrom(body));
    try (JsonParser parser = reader.createParser(json.toCharArray())) {
      requireCall(parser.nextToken() == JsonToken.START_OBJECT);
      boolean hasArguments = false;
      boolean hasOtherKeys = false;
      for (String key = parser.nextName(); key != null; key = parser.nextName()) {
        boolean isArguments = key.equals("args") || key.equals("kwargs");
        hasArguments |= isArguments;
        hasOtherKeys |= !isArguments;
        parseValue(key, parser, json, call);
      }
      requireCall((hasArguments || !hasOtherKeys) && parser.nextToken() == null);
      return call;
    } catch (JacksonException malformed) {
      throw new Permanent("the body of a job is not JSON: " + malformed.getOriginalMessage());
    }
  }

  /** Reads the value of one of the body's keys into {@code call}. */
  private static void parseValue(String key, JsonParser parser, String json, Call call) {
    JsonToken start = parser.nextToken();
    if (key.equals("args") && start != JsonToken.VALUE_NULL) {
      requireCall(start == JsonToken.START_ARRAY);
      while (parser.nextToken() != JsonToken.END_ARRAY) {
        call.args().add(cutValue(parser, json));
      }
    } else if (key.equals("kwargs") && start != JsonToken.VALUE_NULL) {
      requireCall(start == JsonToken.START_OBJECT);
      for (String name = parser.nextName(); name != null; name = parser.nextName()) {
        parser.nextToken();
        call.kwargs().put(name, cutValue(parser, json));
      }
    } else if (key.equals("names") && start == JsonToken.START_ARRAY) {
      while (parser.nextToken() != JsonToken.END_ARRAY) {
        call.names().add(parser.getString());
        parser.skipChildren();
      }
    } else {
      parser.skipChildren();
    }
  }

  /** Returns the part of {@code json} with the value at which its parser stands. */
  private static String cutValue(JsonParser parser, String json) {
    int start = (int) parser.currentTokenLocation().getCharOffset();
    parser.skipChildren();
    parser.finishToken();
    return json.substring(start, (int) parser.currentLocation().getCharOffset());
  }

  private static void requireCall(boolean isCall) {
    if (!isCall) {
      throw new Permanent(
          "the body of a job must be empty, or like {\"args\": [{\"id\": 7}]}; build it with"
              + " Kind.message");
    }
  }
}
