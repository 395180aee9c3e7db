package bbq.client;

import java.util.IllformedLocaleException;
import java.util.Locale;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.KeyDeserializer;
import tools.jackson.databind.SerializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.ValueSerializer;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.ser.std.ToStringSerializer;

/**
 * Writes and reads a {@code Locale}, as a value and as a map's key, in the form of {@link
 * Locale#toString}, which bodies in queues have. Jackson 3 would write a language tag, and would
 * take the script of "zh_TW_#Hant" for a variant.
 */
final class Locales extends SimpleModule {
  private static final long serialVersionUID = 1L;

  Locales() {
    addSerializer(Locale.class, ToStringSerializer.instance);
    addDeserializer(Locale.class, new ValueReader());
    addKeySerializer(Locale.class, new KeyWriter());
    addKeyDeserializer(Locale.class, new KeyReader());
  }

  /** Also accepts a language tag, such as "zh-Hant-TW", which other languages send. */
  private static Locale parse(String text, DeserializationContext context) {
    if (text.contains("-") && !text.contains("_")) {
      return Locale.forLanguageTag(text);
    }
    String[] halves = text.split("_#", 2);
    String[] parts = halves[0].split("_", 3);
    Locale base =
        Locale.of(parts[0], parts.length > 1 ? parts[1] : "", parts.length > 2 ? parts[2] : "");
    // ja_JP_JP and th_TH_TH imply their extensions.
    if (halves.length == 1 || base.toString().equals(text)) {
      return base;
    }
    try {
      Locale.Builder builder = new Locale.Builder().setLocale(base);
      for (String part : halves[1].split("_")) {
        if (part.contains("-")) {
          Locale extended = new Locale.Builder().setLanguageTag("und-" + part).build();
          for (char key : extended.getExtensionKeys()) {
            builder.setExtension(key, extended.getExtension(key));
          }
        } else {
          builder.setScript(part);
        }
      }
      return builder.build();
    } catch (IllformedLocaleException invalid) {
      throw context.weirdStringException(text, Locale.class, invalid.getMessage());
    }
  }

  private static final class ValueReader extends ValueDeserializer<Locale> {
    @Override
    public Locale deserialize(JsonParser parser, DeserializationContext context) {
      return parser.hasToken(JsonToken.VALUE_STRING)
          ? parse(parser.getString(), context)
          : (Locale) context.handleUnexpectedToken(Locale.class, parser);
    }
  }

  private static final class KeyWriter extends ValueSerializer<Locale> {
    @Override
    public void serialize(Locale key, JsonGenerator generator, SerializationContext context) {
      generator.writeName(key.toString());
    }
  }

  private static final class KeyReader extends KeyDeserializer {
    @Override
    public Locale deserializeKey(String key, DeserializationContext context) {
      return parse(key, context);
    }
  }
}
