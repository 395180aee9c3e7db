package bbq.client;

import java.security.SecureRandom;
import java.util.HexFormat;

/** Generates unique ids: 16 random bytes in hexadecimal. */
final class RandomId {
  private static final SecureRandom RANDOM = new SecureRandom();
  private static final int BYTES = 16;

  private RandomId() {}

  static String generate() {
    byte[] id = new byte[BYTES];
    RANDOM.nextBytes(id);
    return HexFormat.of().formatHex(id);
  }
}
