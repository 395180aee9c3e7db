package bbq.client;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;

/**
 * The profile's certificates, whose files are read again for each new channel.
 *
 * <p>Unusable files are an error in the constructor. After that, the last good ones stay in use.
 */
final class Certificates {
  private final Profile profile;
  private ChannelCredentials credentials;

  Certificates(Profile profile) {
    this.profile = profile;
    credentials = read();
  }

  synchronized ChannelCredentials current() {
    try {
      credentials = read();
    } catch (ProfileException unusable) {
      // A file may be in the middle of being replaced.
    }
    return credentials;
  }

  /**
   * gRPC would parse the files only when it builds a channel, and never compares the key with its
   * chain.
   */
  private ChannelCredentials read() {
    try {
      TlsChannelCredentials.Builder tls = TlsChannelCredentials.newBuilder();
      if (profile.ca() != null) {
        String ca = Profile.pem(profile.ca());
        certificates("`ca`", ca);
        tls.trustManager(stream(ca));
      }
      if (profile.clientCertificate() != null) {
        String chain = Profile.pem(profile.clientCertificate());
        String key = Profile.pem(profile.clientKey());
        checkKey(key, certificates("`client_certificate`", chain).get(0).getPublicKey());
        tls.keyManager(stream(chain), stream(key));
      }
      return tls.build();
    } catch (IOException | GeneralSecurityException | IllegalArgumentException error) {
      throw new ProfileException(
          "a certificate or key of the profile cannot be used: " + error.getMessage());
    }
  }

  private static List<Certificate> certificates(String field, String pem)
      throws GeneralSecurityException {
    List<Certificate> all = new ArrayList<>();
    for (byte[] block : blocks(field, pem, "CERTIFICATE")) {
      all.add(
          CertificateFactory.getInstance("X.509")
              .generateCertificate(new ByteArrayInputStream(block)));
    }
    return all;
  }

  private static void checkKey(String pem, PublicKey publicKey) throws GeneralSecurityException {
    PKCS8EncodedKeySpec encoded =
        new PKCS8EncodedKeySpec(blocks("`client_key`", pem, "PRIVATE KEY").get(0));
    Signature signature =
        Signature.getInstance(
            switch (publicKey.getAlgorithm()) {
              case "RSA" -> "SHA256withRSA";
              case "EC", "ECDSA" -> "SHA256withECDSA";
              default -> publicKey.getAlgorithm();
            });
    signature.initSign(KeyFactory.getInstance(publicKey.getAlgorithm()).generatePrivate(encoded));
    byte[] signed = signature.sign();
    signature.initVerify(publicKey);
    if (!signature.verify(signed)) {
      throw new ProfileException("`client_key` is not the key of `client_certificate`");
    }
  }

  /** Decodes the PEM blocks with this label (RFC 7468). There must be at least one. */
  private static List<byte[]> blocks(String field, String pem, String label) {
    List<byte[]> blocks =
        Pattern.compile("-----BEGIN " + label + "-----([^-]*)-----END")
            .matcher(pem)
            .results()
            .map(block -> Base64.getMimeDecoder().decode(block.group(1)))
            .toList();
    if (blocks.isEmpty()) {
      throw new IllegalArgumentException(
          field + " has no complete block -----BEGIN " + label + "-----");
    }
    return blocks;
  }

  private static InputStream stream(String pem) {
    return new ByteArrayInputStream(pem.getBytes(StandardCharsets.UTF_8));
  }
}
