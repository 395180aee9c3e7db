package bbq.client;

import java.util.regex.Pattern;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.deser.DeserializationProblemHandler;

/**
 * Lets a reader skip an unknown field whose value is zero; see "Jobs of another version" in
 * docs/reference/tasks.md.
 */
final class Zeros extends DeserializationProblemHandler {
  /** The zero of Go's {@code time.Time}. */
  private static final String ZERO_TIME = "0001-01-01T00:00:00Z";

  private static final Pattern ZERO_NUMBER = Pattern.compile("-?[0.]+([eE].*)?");

  @Override
  public boolean handleUnknownProperty(
      DeserializationContext context,
      JsonParser parser,
      ValueDeserializer<?> deserializer,
      Object bean,
      String name) {
    return skipIfZero(parser);
  }

  /** Returns whether the current value is zero. Only then is the parser at the value's end. */
  static boolean skipIfZero(JsonParser parser) {
    return switch (parser.currentToken()) {
      case VALUE_NULL, VALUE_FALSE -> true;
      case VALUE_NUMBER_INT, VALUE_NUMBER_FLOAT ->
          ZERO_NUMBER.matcher(parser.getString()).matches();
      case VALUE_STRING -> parser.getString().isEmpty() || parser.getString().equals(ZERO_TIME);
      case START_ARRAY -> parser.nextToken() == JsonToken.END_ARRAY;
      case START_OBJECT -> skipFieldsIfZero(parser);
      default -> false;
    };
  }

  private static boolean skipFieldsIfZero(JsonParser parser) {
    while (parser.nextName() != null) {
      parser.nextToken();
      if (!skipIfZero(parser)) {
        return false;
      }
    }
    return true;
  }
}
