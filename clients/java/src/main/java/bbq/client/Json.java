package bbq.client;

import com.fasterxml.jackson.annotation.JsonAutoDetect.Visibility;
import com.google.protobuf.ByteString;
import java.lang.reflect.Type;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.core.StreamReadConstraints;
import tools.jackson.core.StreamWriteConstraints;
import tools.jackson.core.exc.StreamReadException;
import tools.jackson.core.exc.StreamWriteException;
import tools.jackson.core.json.JsonFactory;
import tools.jackson.core.util.JsonGeneratorDelegate;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.MapperFeature;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.ObjectReader;
import tools.jackson.databind.cfg.CoercionAction;
import tools.jackson.databind.cfg.CoercionInputShape;
import tools.jackson.databind.cfg.DateTimeFeature;
import tools.jackson.databind.cfg.EnumFeature;
import tools.jackson.databind.exc.InvalidDefinitionException;
import tools.jackson.databind.json.JsonMapper;
import tools.jackson.databind.type.LogicalType;

/**
 * Encodes and decodes JSON bodies with Jackson, in the form that the clients of other languages
 * use; see "Values" in docs/reference/tasks.md.
 */
final class Json {
  private static final int DEPTH_MAX = 1000;

  // Queues hold bodies that Jackson 2 has written, and Jackson 3's defaults give another format.
  private static final ObjectMapper MAPPER =
      JsonMapper.builder(
              JsonFactory.builderWithJackson2Defaults()
                  .streamReadConstraints(
                      StreamReadConstraints.builder().maxNestingDepth(DEPTH_MAX).build())
                  .streamWriteConstraints(
                      StreamWriteConstraints.builder().maxNestingDepth(DEPTH_MAX).build())
                  .build())
          .configureForJackson2()
          .addModules(new TextValues(), new Locales(), new Calendars(), new MapKeys(Json::isString))
          .accessorNaming(new PropertyNames())
          .changeDefaultVisibility(visible ->
              visible
                  .withCreatorVisibility(Visibility.ANY)
                  .withScalarConstructorVisibility(Visibility.ANY))
          .disable(DateTimeFeature.WRITE_DATES_AS_TIMESTAMPS)
          .disable(DateTimeFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
          // Either would move a time to UTC, and so to another date.
          .disable(DateTimeFeature.WRITE_DATES_WITH_CONTEXT_TIME_ZONE)
          .disable(DateTimeFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
          // A consumer may gain a field before its producers. Jackson reads a missing one as null.
          .disable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
          // A producer may add a field before its consumers know it.
          .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
          .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
          .disable(MapperFeature.ALLOW_COERCION_OF_SCALARS)
          // That feature does not cover strings and enums.
          .withCoercionConfig(
              LogicalType.Textual,
              text ->
                  text.setCoercion(CoercionInputShape.Integer, CoercionAction.Fail)
                      .setCoercion(CoercionInputShape.Float, CoercionAction.Fail)
                      .setCoercion(CoercionInputShape.Boolean, CoercionAction.Fail))
          .enable(EnumFeature.FAIL_ON_NUMBERS_FOR_ENUMS)
          .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
          .build();

  private Json() {}

  static ByteString encode(Object value) {
    ByteString.Output body = ByteString.newOutput();
    try (JsonGenerator generator = new ExactValues(MAPPER.createGenerator(body))) {
      MAPPER.writeValue(generator, value);
    } catch (JacksonException | StackOverflowError invalid) {
      String why =
          invalid instanceof JacksonException known ? known.getOriginalMessage() : "a cycle";
      throw new IllegalArgumentException(
          "cannot encode a " + value.getClass().getName() + " as JSON: " + why, invalid);
    }
    return body.toByteString();
  }

  static <T> T decode(ByteString body, Type type) {
    T value;
    try {
      value = read(MAPPER.readerFor(MAPPER.constructType(type)), textOf(body));
    } catch (InvalidDefinitionException unusable) {
      // The program is at fault and the message is not, so it must survive until the program is
      // fixed.
      throw new IllegalArgumentException(
          "Jackson cannot create a " + type.getTypeName() + ": " + unusable.getOriginalMessage(),
          unusable);
    } catch (JacksonException invalid) {
      throw new Permanent(
          "the body is not JSON for a " + type.getTypeName() + ": " + invalid.getMessage());
    }
    if (value == null) {
      throw new Permanent("the body is the JSON value null, not a " + type.getTypeName());
    }
    return value;
  }

  /**
   * Returns a body without its byte order mark. Jackson would take some bytes that are not UTF-8.
   *
   * @throws Permanent if the body is not UTF-8
   */
  static String textOf(ByteString body) {
    String text = Utf8.decode("the body", body, Permanent::new);
    return text.startsWith("\uFEFF") ? text.substring(1) : text;
  }

  /** Reads one value, whose numbers must fit their types. */
  static <T> T read(ObjectReader reader, String json) {
    try (JsonParser parser = new ExactNumbers(reader.createParser(json))) {
      return reader.readValue(parser);
    } catch (NumberFormatException outOfRange) {
      throw new StreamReadException(null, "a number is out of range", outOfRange);
    }
  }

  private static boolean isString(Object value) {
    return MAPPER.valueToTree(value).isString();
  }

  /** Returns a reader that refuses an unknown field at any depth. */
  static ObjectReader strictReader(Class<?> type) {
    return MAPPER.readerFor(type).with(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
  }

  /**
   * Rejects NaN and the infinities, which Jackson would silently write as strings, and lone
   * surrogates.
   */
  private static final class ExactValues extends JsonGeneratorDelegate {
    ExactValues(JsonGenerator generator) {
      super(generator, false);
    }

    @Override
    public JsonGenerator writeName(String name) {
      super.writeName(Utf8.check("a key", name));
      return this;
    }

    @Override
    public JsonGenerator writeString(String text) {
      super.writeString(text == null ? null : Utf8.check("a string", text));
      return this;
    }

    @Override
    public JsonGenerator writeString(char[] text, int offset, int length) {
      return writeString(new String(text, offset, length));
    }

    @Override
    public JsonGenerator writeNumber(double number) {
      check(number);
      super.writeNumber(number);
      return this;
    }

    @Override
    public JsonGenerator writeNumber(float number) {
      check(number);
      super.writeNumber(number);
      return this;
    }

    @Override
    public JsonGenerator writeArray(double[] numbers, int offset, int length) {
      for (int i = offset; i < offset + length; i++) {
        check(numbers[i]);
      }
      super.writeArray(numbers, offset, length);
      return this;
    }

    private void check(double number) {
      if (!Double.isFinite(number)) {
        throw new StreamWriteException(this, "JSON has no " + number);
      }
    }
  }
}
