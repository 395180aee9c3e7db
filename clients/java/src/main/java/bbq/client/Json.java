package bbq.client;

import com.fasterxml.jackson.core.JsonGenerationException;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.MapperFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.cfg.CoercionAction;
import com.fasterxml.jackson.databind.cfg.CoercionInputShape;
import com.fasterxml.jackson.databind.exc.InvalidDefinitionException;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.type.LogicalType;
import com.fasterxml.jackson.datatype.jdk8.Jdk8Module;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import com.google.protobuf.ByteString;
import java.io.IOException;
import java.lang.reflect.Type;

/**
 * Encodes and decodes JSON bodies with Jackson, in the form that the clients of other languages
 * use.
 */
final class Json {
  private static final ObjectMapper MAPPER =
      JsonMapper.builder()
          .addModules(new JavaTimeModule(), new Jdk8Module())
          .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
          .disable(SerializationFeature.WRITE_DURATIONS_AS_TIMESTAMPS)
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
          .enable(DeserializationFeature.FAIL_ON_NUMBERS_FOR_ENUMS)
          .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
          .build();

  private Json() {}

  static ByteString encode(Object value) {
    ByteString.Output body = ByteString.newOutput();
    try (JsonGenerator generator = new FiniteNumbers(MAPPER.createGenerator(body))) {
      MAPPER.writeValue(generator, value);
    } catch (IOException | StackOverflowError invalid) {
      String why =
          invalid instanceof JsonProcessingException known ? known.getOriginalMessage() : "a cycle";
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
    } catch (IOException invalid) {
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
    public void writeNumber(double number) throws IOException {
      check(number);
      super.writeNumber(number);
    }

    @Override
    public void writeNumber(float number) throws IOException {
      check(number);
      super.writeNumber(number);
    }

    @Override
    public void writeArray(double[] numbers, int offset, int length) throws IOException {
      for (int i = offset; i < offset + length; i++) {
        check(numbers[i]);
      }
      super.writeArray(numbers, offset, length);
    }

    private void check(double number) throws IOException {
      if (!Double.isFinite(number)) {
        throw new JsonGenerationException("JSON has no " + number, this);
      }
    }
  }
}
