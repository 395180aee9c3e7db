package bbq.client;

import java.util.Locale;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.cfg.MapperConfig;
import tools.jackson.databind.introspect.AccessorNamingStrategy;
import tools.jackson.databind.introspect.AnnotatedClass;
import tools.jackson.databind.introspect.AnnotatedField;
import tools.jackson.databind.introspect.AnnotatedMethod;
import tools.jackson.databind.introspect.DefaultAccessorNamingStrategy;

/**
 * Names the JSON property of a getter or setter as Jackson 2 does, with all leading capitals in
 * lower case: {@code getURL()} is {@code url}. Jackson 3 would name it {@code URL}, and has no
 * setting for that, so it would silently drop the field from a Jackson 2 program's message.
 */
final class PropertyNames extends AccessorNamingStrategy.Provider {
  private static final long serialVersionUID = 1L;

  private static final AccessorNamingStrategy.Provider STANDARD =
      new DefaultAccessorNamingStrategy.Provider().withFirstCharAcceptance(true, true);

  @Override
  public AccessorNamingStrategy forPOJO(MapperConfig<?> config, AnnotatedClass type) {
    return new LowerCase(STANDARD.forPOJO(config, type));
  }

  @Override
  public AccessorNamingStrategy forRecord(MapperConfig<?> config, AnnotatedClass type) {
    return new LowerCase(STANDARD.forRecord(config, type));
  }

  @Override
  public AccessorNamingStrategy forBuilder(
      MapperConfig<?> config, AnnotatedClass builder, BeanDescription value) {
    return new LowerCase(STANDARD.forBuilder(config, builder, value));
  }

  private static final class LowerCase extends AccessorNamingStrategy {
    private final AccessorNamingStrategy standard;

    LowerCase(AccessorNamingStrategy standard) {
      this.standard = standard;
    }

    @Override
    public String findNameForIsGetter(AnnotatedMethod method, String name) {
      return lower(name, standard.findNameForIsGetter(method, name));
    }

    @Override
    public String findNameForRegularGetter(AnnotatedMethod method, String name) {
      return lower(name, standard.findNameForRegularGetter(method, name));
    }

    @Override
    public String findNameForMutator(AnnotatedMethod method, String name) {
      return lower(name, standard.findNameForMutator(method, name));
    }

    @Override
    public String modifyFieldName(AnnotatedField field, String name) {
      return name;
    }

    private static String lower(String method, String property) {
      // A record's component has no prefix, and keeps its name.
      if (property == null || property.equals(method)) {
        return property;
      }
      int end = 0;
      while (end < property.length() && Character.isUpperCase(property.charAt(end))) {
        end++;
      }
      return property.substring(0, end).toLowerCase(Locale.ROOT) + property.substring(end);
    }
  }
}
