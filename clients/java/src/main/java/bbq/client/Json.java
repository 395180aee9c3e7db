package bbq.client;

import com.fasterxml.jackson.annotation.JsonAutoDetect.Visibility;
import com.google.protobuf.ByteString;
import java.lang.reflect.Type;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.StreamReadConstraints;
import tools.jackson.core.StreamWriteConstraints;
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
 * use.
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
          .addModules(new TextValues(), new Locales())
          .accessorNaming(new PropertyNames())
          .changeDefaultVisibility(visible ->
              visible
                  .withCreatorVisibility(Visibility.ANY)
                  .withScalarConstructorVisibility(Visibility.ANY))
          .disable(DateTimeFeature.WRITE_DATES_AS_TIMESTAMPS)
          .disable(DateTimeFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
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
    try (JsonGenerator generator = new FiniteNumbers(MAPPER.createGenerator(body))) {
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
      value = MAPPER.readValue(body.newInput(), MAPPER.constructType(type));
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

  /** Returns a reader that refuses an unknown field at any depth. */
  static ObjectReader strictReader(Class<?> type) {
    return MAPPER.readerFor(type).with(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
  }

  /** Rejects NaN and the infinities, which Jackson would silently write as strings. */
  private static final class FiniteNumbers extends JsonGeneratorDelegate {
    FiniteNumbers(JsonGenerator generator) {
      super(generator, false);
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
