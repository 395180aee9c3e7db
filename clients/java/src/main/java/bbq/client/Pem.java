package bbq.client;

import java.io.ByteArrayInputStream;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;

/**
 * Reads and writes the blocks of a PEM text (RFC 7468).
 *
 * <p>gRPC gets only blocks that were written here, because its parsers refuse a text that also has
 * other blocks or comments.
 */
final class Pem {
  static final String CERTIFICATE = "CERTIFICATE";
  static final String PKCS8_KEY = "PRIVATE KEY";

  private Pem() {}

  /** Decodes the blocks whose label matches the regular expression {@code label}. */
  static List<byte[]> decode(String text, String label) {
    return Pattern.compile("-----BEGIN " + label + "-----([^-]*)-----END")
        .matcher(text)
        .results()
        .map(block -> Base64.getMimeDecoder().decode(block.group(1)))
        .toList();
  }

  static InputStream encode(List<byte[]> blocks, String label) {
    StringBuilder text = new StringBuilder();
    for (byte[] block : blocks) {
      text.append("-----BEGIN " + label + "-----\n")
          .append(Base64.getMimeEncoder().encodeToString(block))
          .append("\n-----END " + label + "-----\n");
    }
    return new ByteArrayInputStream(text.toString().getBytes(StandardCharsets.US_ASCII));
  }
}
