package bbq.client;

import java.io.ByteArrayOutputStream;
import java.math.BigInteger;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.interfaces.ECPublicKey;
import java.security.interfaces.RSAPublicKey;
import java.security.spec.ECFieldFp;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.regex.Pattern;

/**
 * Reads the profile's {@code client_key}, and compares it with its certificate.
 *
 * <p>Java reads only PKCS #8 (RFC 5208), whereas cert-manager and Vault write PKCS #1 or SEC1 by
 * default. Those are the innermost field of PKCS #8, so they are wrapped.
 */
final class ClientKey {
  private static final Pattern ENCRYPTED =
      Pattern.compile("BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED");
  private static final int RSA_BITS_MIN = 2048;
  private static final Set<Integer> CURVE_BITS = Set.of(256, 384);

  private static final int DER_OCTET_STRING = 0x04;
  private static final int DER_SEQUENCE = 0x30;
  private static final int DER_LONG_LENGTH = 0x80;
  private static final byte[] PKCS8_VERSION = {0x02, 0x01, 0x00};

  private ClientKey() {}

  /** Returns the key of a PEM text in PKCS #8. {@code publicKey} is that of its certificate. */
  static byte[] read(String pem, PublicKey publicKey) throws GeneralSecurityException {
    if (ENCRYPTED.matcher(pem).find()) {
      throw new ProfileException(
          "the profile's `client_key` is encrypted; "
              + "decrypt it with `openssl pkey -in KEY -out NEW_KEY`");
    }
    // TLS would leave out a certificate with another kind of key, and the server would miss a
    // token.
    if (!isSupported(publicKey)) {
      throw new ProfileException(
          "the profile's `client_key` must be ECDSA P-256 or P-384, or RSA of 2048 to 4096 bits; "
              + "get a certificate for a new key from "
              + "`openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NEW_KEY`");
    }
    byte[] key = decode(pem, publicKey);
    if (!isPair(key, publicKey)) {
      throw new ProfileException("`client_key` is not the key of `client_certificate`");
    }
    return key;
  }

  /** The server also verifies Ed25519, but grpc-java cannot sign with it. */
  private static boolean isSupported(PublicKey key) {
    return switch (key) {
      case RSAPublicKey rsa ->
          rsa.getAlgorithm().equals("RSA") && rsa.getModulus().bitLength() >= RSA_BITS_MIN;
      // The NIST curves have a = -3, which tells them from secp256k1 and Brainpool.
      case ECPublicKey ec ->
          CURVE_BITS.contains(ec.getParams().getOrder().bitLength())
              && ec.getParams().getCurve().getField() instanceof ECFieldFp field
              && field
                  .getP()
                  .subtract(ec.getParams().getCurve().getA())
                  .equals(BigInteger.valueOf(3));
      default -> false;
    };
  }

  private static byte[] decode(String pem, PublicKey publicKey) {
    List<byte[]> keys = Pem.decode(pem, Pem.PKCS8_KEY);
    if (!keys.isEmpty()) {
      return keys.getFirst();
    }
    List<byte[]> bare = Pem.decode(pem, "(?:RSA|EC) PRIVATE KEY");
    if (bare.isEmpty()) {
      throw new ProfileException("the profile's `client_key` contains no private key");
    }
    return element(
        DER_SEQUENCE,
        PKCS8_VERSION,
        algorithm(publicKey),
        element(DER_OCTET_STRING, bare.getFirst()));
  }

  /** Returns the AlgorithmIdentifier with which a SubjectPublicKeyInfo begins. */
  private static byte[] algorithm(PublicKey key) {
    byte[] info = key.getEncoded();
    int start = 2 + Math.max(Byte.toUnsignedInt(info[1]) - DER_LONG_LENGTH, 0);
    // The identifiers of the supported keys are short enough for a length of one byte.
    return Arrays.copyOfRange(info, start, start + 2 + info[start + 1]);
  }

  /** Encodes a DER element. */
  private static byte[] element(int tag, byte[]... contents) {
    int length = Arrays.stream(contents).mapToInt(part -> part.length).sum();
    ByteArrayOutputStream der = new ByteArrayOutputStream();
    der.write(tag);
    if (length < DER_LONG_LENGTH) {
      der.write(length);
    } else {
      int lengthBytes =
          Math.ceilDiv(Integer.SIZE - Integer.numberOfLeadingZeros(length), Byte.SIZE);
      der.write(DER_LONG_LENGTH + lengthBytes);
      for (int index = lengthBytes - 1; index >= 0; index--) {
        der.write(length >> (Byte.SIZE * index));
      }
    }
    for (byte[] part : contents) {
      der.writeBytes(part);
    }
    return der.toByteArray();
  }

  private static boolean isPair(byte[] key, PublicKey publicKey) throws GeneralSecurityException {
    Signature signature =
        Signature.getInstance(
            publicKey instanceof RSAPublicKey ? "SHA256withRSA" : "SHA256withECDSA");
    KeyFactory factory = KeyFactory.getInstance(publicKey.getAlgorithm());
    signature.initSign(factory.generatePrivate(new PKCS8EncodedKeySpec(key)));
    byte[] signed = signature.sign();
    signature.initVerify(publicKey);
    return signature.verify(signed);
  }
}
