package bbq.client;

import com.fasterxml.jackson.annotation.JsonFormat;
import java.time.Month;
import java.time.Year;
import tools.jackson.core.JsonParser;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.SerializationConfig;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.ValueSerializer;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.ser.ValueSerializerModifier;
import tools.jackson.databind.ser.std.ToStringSerializer;

/**
 * Writes three types as the strings that Jackson 2 writes, which {@code configureForJackson2} does
 * not do: {@code Month} as "MAY", {@code Year} as "2020" and {@code java.sql.Date} as "2020-05-01".
 */
final class TextValues extends SimpleModule {
  private static final long serialVersionUID = 1L;

  TextValues() {
    addSerializer(Month.class, ToStringSerializer.instance);
    addDeserializer(Month.class, new MonthByName());
    setSerializerModifier(new SqlDate());
  }

  @Override
  public void setupModule(SetupContext context) {
    super.setupModule(context);
    context
        .configOverride(Year.class)
        .setFormat(JsonFormat.Value.forShape(JsonFormat.Shape.STRING));
  }

  /** Refuses a number, like any other enum. Jackson 3 would read 5 as June. */
  private static final class MonthByName extends ValueDeserializer<Month> {
    @Override
    public Month deserialize(JsonParser parser, DeserializationContext context) {
      String name = parser.getString();
      try {
        return Month.valueOf(name);
      } catch (IllegalArgumentException unknown) {
        throw context.weirdStringException(name, Month.class, "not the name of a month");
      }
    }
  }

  /** Finds the class by its name, because a runtime may lack the module java.sql. */
  private static final class SqlDate extends ValueSerializerModifier {
    private static final long serialVersionUID = 1L;

    @Override
    public ValueSerializer<?> modifySerializer(
        SerializationConfig config, BeanDescription.Supplier type, ValueSerializer<?> standard) {
      boolean isDate = type.getBeanClass().getName().equals("java.sql.Date");
      return isDate ? ToStringSerializer.instance : standard;
    }
  }
}
