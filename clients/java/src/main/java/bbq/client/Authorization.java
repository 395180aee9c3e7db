package bbq.client;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.stub.MetadataUtils;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;

/**
 * Adds the profile's bearer token to each call.
 *
 * <p>An unusable token file is an error in the constructor. After that, the last good token stays in use.
 */
final class Authorization implements ClientInterceptor {
  static final Metadata.Key<String> HEADER =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  /** How long a token from a file is used before the file is read again. */
  private static final Duration AGE_MAX = Duration.ofSeconds(1);

  private final String file;
  private String token;
  private long readAt = System.nanoTime();

  Authorization(Profile profile) {
    file = profile.tokenFile();
    token = file == null ? profile.token() : read();
  }

  @Override
  public <Q,
      R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    Metadata headers = new Metadata();
    String current = tokenAt(System.nanoTime());
    if (current != null) {
      headers.put(HEADER, "Bearer " + current);
    }
    return MetadataUtils.newAttachHeadersInterceptor(headers).interceptCall(method, options, next);
  }

  synchronized String tokenAt(long now) {
    if (file != null && now - readAt > AGE_MAX.toNanos()) {
      readAt = now;
      try {
        token = read();
      } catch (ProfileException unusable) {
        // The file may be in the middle of being replaced; keep the previous token.
      }
    }
    return token;
  }

  private String read() {
    try {
      String text = Files.readString(Path.of(file)).strip();
      if (!text.matches("[!-~]+")) {
        throw new ProfileException("the token file " + file + " is empty or contains invalid characters");
      }
      return text;
    } catch (IOException error) {
      throw new ProfileException("cannot read the token file " + file + ": " + error);
    }
  }
}
