package bbq.client;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.security.GeneralSecurityException;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.List;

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
        tls.trustManager(new ServerTrust(certificates("`ca`", profile.ca())));
      }
      if (profile.clientCertificate() != null) {
        List<Certificate> chain = certificates("`client_certificate`", profile.clientCertificate());
        byte[] key =
            ClientKey.read(Profile.pem(profile.clientKey()), chain.getFirst().getPublicKey());
        List<byte[]> blocks = new ArrayList<>();
        for (Certificate certificate : chain) {
          blocks.add(certificate.getEncoded());
        }
        tls.keyManager(
            Pem.encode(blocks, Pem.CERTIFICATE), Pem.encode(List.of(key), Pem.PKCS8_KEY));
      }
      return tls.build();
    } catch (IOException | GeneralSecurityException | IllegalArgumentException error) {
      throw new ProfileException(
          "a certificate or key of the profile cannot be used: " + error.getMessage());
    }
  }

  /** Reads the certificates of a profile's field. There must be at least one. */
  private static List<Certificate> certificates(String field, String value)
      throws GeneralSecurityException {
    List<Certificate> all = new ArrayList<>();
    for (byte[] block : Pem.decode(Profile.pem(value), Pem.CERTIFICATE)) {
      all.add(
          CertificateFactory.getInstance("X.509")
              .generateCertificate(new ByteArrayInputStream(block)));
    }
    if (all.isEmpty()) {
      throw new IllegalArgumentException(
          field + " has no complete block -----BEGIN CERTIFICATE-----");
    }
    return all;
  }
}
