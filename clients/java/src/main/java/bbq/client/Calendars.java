package bbq.client;

import com.fasterxml.jackson.annotation.JsonFormat;
import java.time.OffsetDateTime;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeParseException;
import java.util.Calendar;
import java.util.TimeZone;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.BeanProperty;
import tools.jackson.databind.DeserializationConfig;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.SerializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.ValueSerializer;
import tools.jackson.databind.deser.ValueDeserializerModifier;
import tools.jackson.databind.deser.std.DelegatingDeserializer;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.ser.jdk.JavaUtilCalendarSerializer;
import tools.jackson.databind.ser.std.StdScalarSerializer;

/** Keeps the offset of a {@code Calendar}, which Jackson would move to UTC. */
final class Calendars extends SimpleModule {
  private static final long serialVersionUID = 1L;
  private static final DateTimeFormatter FORMAT =
      DateTimeFormatter.ofPattern("uuuu-MM-dd'T'HH:mm:ss.SSSxxxxx");

  Calendars() {
    addSerializer(Calendar.class, new Writer());
    setDeserializerModifier(new Readers());
  }

  private static final class Writer extends StdScalarSerializer<Calendar> {
    Writer() {
      super(Calendar.class);
    }

    /** The application's {@code @JsonFormat} wins. */
    @Override
    public ValueSerializer<?> createContextual(
        SerializationContext context, BeanProperty property) {
      boolean hasFormat = property != null && property.getAnnotation(JsonFormat.class) != null;
      return hasFormat
          ? new JavaUtilCalendarSerializer().createContextual(context, property)
          : this;
    }

    @Override
    public void serialize(Calendar time, JsonGenerator generator, SerializationContext context) {
      generator.writeString(FORMAT.format(time.toInstant().atZone(time.getTimeZone().toZoneId())));
    }
  }

  private static final class Readers extends ValueDeserializerModifier {
    private static final long serialVersionUID = 1L;

    @Override
    public ValueDeserializer<?> modifyDeserializer(
        DeserializationConfig config,
        BeanDescription.Supplier type,
        ValueDeserializer<?> standard) {
      return Calendar.class.isAssignableFrom(type.getBeanClass()) ? new Reader(standard) : standard;
    }
  }

  private static final class Reader extends DelegatingDeserializer {
    Reader(ValueDeserializer<?> standard) {
      super(standard);
    }

    @Override
    protected ValueDeserializer<?> newDelegatingInstance(ValueDeserializer<?> standard) {
      return new Reader(standard);
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) {
      String text = parser.getString();
      Calendar time = (Calendar) super.deserialize(parser, context);
      try {
        OffsetDateTime written = OffsetDateTime.parse(text);
        time.setTimeZone(TimeZone.getTimeZone(written.getOffset()));
        time.setTimeInMillis(written.toInstant().toEpochMilli());
      } catch (DateTimeParseException _) {
        // A number, or the application's own format.
      }
      return time;
    }
  }
}
