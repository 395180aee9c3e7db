package bbq.client;

import java.math.BigDecimal;
import java.math.MathContext;
import java.math.RoundingMode;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.core.exc.InputCoercionException;
import tools.jackson.core.util.JsonParserDelegate;

/**
 * A parser that never changes a number; see "Numbers" in docs/reference/tasks.md.
 *
 * <p>A declared type that cannot hold the number is an error. Without one, such a number is a
 * {@code BigDecimal}.
 */
final class ExactNumbers extends JsonParserDelegate {
  ExactNumbers(JsonParser parser) {
    super(parser);
  }

  @Override
  public double getDoubleValue() {
    if (!holdsAsDouble()) {
      throw cannotHold(double.class);
    }
    return Double.parseDouble(getString());
  }

  @Override
  public float getFloatValue() {
    float number = Float.parseFloat(getString());
    if (!holds(number, Float.toString(number))) {
      throw cannotHold(float.class);
    }
    return number;
  }

  /** Jackson would read 200 as -56. */
  @Override
  public byte getByteValue() {
    byte number = super.getByteValue();
    if (number != getIntValue()) {
      throw cannotHold(byte.class);
    }
    return number;
  }

  @Override
  public NumberTypeFP getNumberTypeFP() {
    return needsDecimal() ? NumberTypeFP.BIG_DECIMAL : super.getNumberTypeFP();
  }

  @Override
  public Number getNumberValue() {
    // Go and JavaScript write the double -0.0 so.
    if (getString().equals("-0")) {
      return -0.0;
    }
    return needsDecimal() ? getDecimalValue() : super.getNumberValue();
  }

  /**
   * Jackson buffers numbers with this, as for a polymorphic type, and later reads them unchecked.
   */
  @Override
  public Object getNumberValueDeferred() {
    return needsDecimal() ? getDecimalValue() : super.getNumberValueDeferred();
  }

  private boolean needsDecimal() {
    return hasToken(JsonToken.VALUE_NUMBER_FLOAT) && !holdsAsDouble();
  }

  private boolean holdsAsDouble() {
    double number = Double.parseDouble(getString());
    return holds(number, Double.toString(number));
  }

  /**
   * Whether the token is a way to write the number: as {@code shortest}, or rounded to as many
   * digits.
   */
  private boolean holds(double number, String shortest) {
    if (!Double.isFinite(number)) {
      return false;
    }
    if (shortest.equals(getString())) {
      return true;
    }
    BigDecimal written = getDecimalValue();
    MathContext digits = new MathContext(written.precision(), RoundingMode.HALF_EVEN);
    return written.compareTo(new BigDecimal(shortest)) == 0
        || written.compareTo(new BigDecimal(number, digits)) == 0;
  }

  private InputCoercionException cannotHold(Class<?> type) {
    String problem =
        "a " + type + " cannot hold " + getString() + "; declare a wider type, or BigDecimal";
    return new InputCoercionException(this, problem, currentToken(), type);
  }
}
