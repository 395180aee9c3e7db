package bbq.client;

import com.google.protobuf.ByteString;
import java.util.Map;

/**
 * Encodes what a handler reports about a message with an id: its result and its progress.
 *
 * <p>Invariant: no result can fail the ack of finished work.
 */
final class Reports {
  /** The server's limits. */
  private static final int RESULT_BYTES_MAX = 16 * 1024;

  private static final int PROGRESS_BYTES_MAX = 1024;

  private Reports() {}

  /** Returns the bytes to send with the ack, and logs a warning if the result will not be kept. */
  static ByteString encodeResult(Delivery delivery, Object value) {
    ByteString result;
    try {
      result = encode(value);
    } catch (RuntimeException | Error unencodable) {
      // Jackson runs the application's getters, and lets their errors through.
      Endings.log(delivery, "has a result that cannot be encoded, and is dropped", unencodable);
      return ByteString.EMPTY;
    }
    if (result.size() <= RESULT_BYTES_MAX) {
      return result;
    }
    Endings.log(
        delivery,
        "has a result of "
            + result.size()
            + " bytes, which is dropped; the limit is "
            + RESULT_BYTES_MAX
            + ", so store it elsewhere and return a reference",
        null);
    // One byte too many makes the outcome say that it was dropped. The copy releases the rest.
    return ByteString.copyFrom(result.substring(0, RESULT_BYTES_MAX + 1).toByteArray());
  }

  /** Cuts a long progress between two UTF-8 characters. */
  static ByteString encodeProgress(Object value) {
    ByteString progress = encode(value);
    int end = Math.min(progress.size(), PROGRESS_BYTES_MAX);
    // A UTF-8 character has up to three continuation bytes.
    while (end < progress.size()
        && end > PROGRESS_BYTES_MAX - 3
        && (progress.byteAt(end) & 0xc0) == 0x80) {
      end--;
    }
    return progress.substring(0, end);
  }

  /** Returns the entry for a request's map, or none if the report is empty. */
  static Map<String, ByteString> byReceipt(String receipt, ByteString report) {
    return report.isEmpty() ? Map.of() : Map.of(receipt, report);
  }

  private static ByteString encode(Object value) {
    if (value == null) {
      return ByteString.EMPTY;
    } else if (value instanceof byte[] bytes) {
      return ByteString.copyFrom(bytes);
    } else if (value instanceof String text) {
      return Utf8.encode("the text", text);
    }
    return Json.encode(value);
  }
}
