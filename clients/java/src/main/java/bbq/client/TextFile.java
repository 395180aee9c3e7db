package bbq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.file.Files;
import java.nio.file.Path;

/** The reader of the text files that people write: profiles, tokens, certificates and keys. */
final class TextFile {
  static final String BYTE_ORDER_MARK = "\uFEFF";

  /** The limit also stops a read from a device that has no end. */
  private static final int BYTES_MAX = 16 << 20;

  private static final String NOT_TEXT =
      " is not UTF-8 text; save it as UTF-8 (PowerShell's > writes UTF-16), or convert DER to PEM";

  private TextFile() {}

  /** Returns the UTF-8 text of a file, without its byte order mark. Errors name the file. */
  static String read(Path path) throws IOException {
    try (InputStream file = Files.newInputStream(path)) {
      byte[] content = file.readNBytes(BYTES_MAX + 1);
      if (content.length > BYTES_MAX) {
        throw new IOException(
            path
                + " is larger than "
                + (BYTES_MAX >> 20)
                + " MiB; check that it is the right file");
      }
      String text = UTF_8.newDecoder().decode(ByteBuffer.wrap(content)).toString();
      // UTF-16 without a byte order mark is often valid UTF-8.
      if (text.indexOf(0) >= 0) {
        throw new IOException(path + NOT_TEXT);
      }
      return text.startsWith(BYTE_ORDER_MARK) ? text.substring(1) : text;
    } catch (CharacterCodingException error) {
      throw new IOException(path + NOT_TEXT, error);
    }
  }
}
