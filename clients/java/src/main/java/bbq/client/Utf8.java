package bbq.client;

import com.google.protobuf.ByteString;
import java.util.function.Function;

/**
 * Converts between text and UTF-8.
 *
 * <p>Invariant: nothing is replaced. Java and protobuf would write a lone surrogate as "?", and
 * read an invalid byte as U+FFFD.
 */
final class Utf8 {
  private Utf8() {}

  /** Returns the text. Throws IllegalArgumentException, which calls it {@code name}. */
  static String check(String name, String text) {
    int index = 0;
    while (index < text.length()) {
      int point = text.codePointAt(index);
      if (point >= Character.MIN_SURROGATE && point <= Character.MAX_SURROGATE) {
        throw new IllegalArgumentException(
            name
                + " has a lone surrogate at index "
                + index
                + ", which UTF-8 cannot encode; cut strings only between code points");
      }
      index += Character.charCount(point);
    }
    return text;
  }

  static ByteString encode(String name, String text) {
    return ByteString.copyFromUtf8(check(name, text));
  }

  /** Throws what {@code failure} makes of its message, unless the bytes are UTF-8. */
  static String decode(String name, ByteString bytes, Function<String, RuntimeException> failure) {
    if (!bytes.isValidUtf8()) {
      throw failure.apply(name + " is not UTF-8; send it in UTF-8, or decode its bytes yourself");
    }
    return bytes.toStringUtf8();
  }
}
