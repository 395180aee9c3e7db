package bbq.client;

import java.util.function.Predicate;
import tools.jackson.core.JsonGenerator;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.DatabindException;
import tools.jackson.databind.JavaType;
import tools.jackson.databind.SerializationConfig;
import tools.jackson.databind.SerializationContext;
import tools.jackson.databind.ValueSerializer;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.ser.ValueSerializerModifier;

/**
 * Refuses a key such as 7 in a map without a declared key type, where it would arrive as "7". A
 * field of the type {@code Map<Integer, V>} restores its keys.
 */
final class MapKeys extends SimpleModule {
  private static final long serialVersionUID = 1L;

  /** {@code isString} tells whether JSON writes a value as a string, as it does an enum. */
  MapKeys(Predicate<Object> isString) {
    setSerializerModifier(
        new ValueSerializerModifier() {
          private static final long serialVersionUID = 1L;

          @Override
          public ValueSerializer<?> modifyKeySerializer(
              SerializationConfig config,
              JavaType type,
              BeanDescription.Supplier description,
              ValueSerializer<?> standard) {
            return type.isJavaLangObject() ? new Undeclared(isString) : standard;
          }
        });
  }

  private static final class Undeclared extends ValueSerializer<Object> {
    private final Predicate<Object> isString;

    Undeclared(Predicate<Object> isString) {
      this.isString = isString;
    }

    @Override
    public void serialize(Object key, JsonGenerator generator, SerializationContext context) {
      if (key instanceof String name) {
        generator.writeName(name);
      } else if (isString.test(key)) {
        context.findKeySerializer(key.getClass(), null).serialize(key, generator, context);
      } else {
        throw DatabindException.from(
            generator,
            "the key "
                + key
                + " would arrive as a string; use strings, or a field that declares the keys'"
                + " type");
      }
    }
  }
}
