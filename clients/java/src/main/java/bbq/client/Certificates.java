package bbq.client;

import io.grpc.ChannelCredentials;
import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.grpc.netty.NettySslContextChannelCredentials;
import io.grpc.netty.shaded.io.netty.buffer.ByteBufAllocator;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContextBuilder;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.PrivateKey;
import java.security.Signature;
import java.security.cert.X509Certificate;
import java.util.List;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLSessionContext;

/**
 * A TLS context that rereads the profile's certificate files for each new connection. Changed files get a new
 * delegate context, because the old one could resume a session and so present the old certificate.
 *
 * <p>Unusable files are an error in {@link #credentials}. After that, the last good ones stay in use.
 */
final class Certificates extends SslContext {
  private record PemFiles(String ca, String chain, String key) {}

  private final Profile profile;
  private PemFiles pems;
  private volatile SslContext context;

  Certificates(Profile profile) {
    this.profile = profile;
  }

  ChannelCredentials credentials() {
    current();
    return NettySslContextChannelCredentials.create(this);
  }

  private synchronized SslContext current() {
    try {
      PemFiles now = new PemFiles(Profile.pem(profile.ca()), Profile.pem(profile.clientCertificate()),
          Profile.pem(profile.clientKey()));
      if (!now.equals(pems)) {
        context = build(now);
        pems = now;
      }
    } catch (ProfileException unusable) {
      if (context == null) {
        throw unusable;
      }
    }
    return context;
  }

  private static SslContext build(PemFiles pems) {
    try {
      SslContextBuilder tls = GrpcSslContexts.forClient();
      if (pems.ca() != null) {
        tls.trustManager(stream(pems.ca()));
      }
      if (pems.chain() != null) {
        X509Certificate[] chain = toX509Certificates(stream(pems.chain()));
        PrivateKey key = toPrivateKey(stream(pems.key()), null);
        if (!matches(key, chain[0])) {
          throw new ProfileException("`client_key` is not the key of `client_certificate`");
        }
        tls.keyManager(key, chain);
      }
      return tls.build();
    } catch (IOException | GeneralSecurityException | IllegalArgumentException error) {
      throw new ProfileException("a certificate or key of the profile cannot be used: " + error.getMessage());
    }
  }

  private static boolean matches(PrivateKey key, X509Certificate certificate)
      throws GeneralSecurityException {
    Signature signature = Signature.getInstance(switch (key.getAlgorithm()) {
      case "RSA" -> "SHA256withRSA";
      case "EC", "ECDSA" -> "SHA256withECDSA";
      default -> key.getAlgorithm();
    });
    signature.initSign(key);
    byte[] signed = signature.sign();
    signature.initVerify(certificate.getPublicKey());
    return signature.verify(signed);
  }

  private static InputStream stream(String pem) {
    return new ByteArrayInputStream(pem.getBytes(StandardCharsets.UTF_8));
  }

  @Override
  public SSLEngine newEngine(ByteBufAllocator allocator) {
    return current().newEngine(allocator);
  }

  @Override
  public SSLEngine newEngine(ByteBufAllocator allocator, String host, int port) {
    return current().newEngine(allocator, host, port);
  }

  @Override
  public boolean isClient() {
    return true;
  }

  @Override
  public List<String> cipherSuites() {
    return context.cipherSuites();
  }

  @Override
  @SuppressWarnings("deprecation")
  public io.grpc.netty.shaded.io.netty.handler.ssl.ApplicationProtocolNegotiator
      applicationProtocolNegotiator() {
    return context.applicationProtocolNegotiator();
  }

  @Override
  public SSLSessionContext sessionContext() {
    return context.sessionContext();
  }
}
