package bbq.client;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.EnumSet;
import java.util.Set;
import java.util.regex.Pattern;

/**
 * Adds the profile's bearer token to each call, and decides whether a refused credential is worth
 * waiting for: one that comes from a file may be renewed at any moment.
 *
 * <p>An unusable token file is an error in the constructor. After that, the last good token stays
 * in use.
 */
final class Authorization implements ClientInterceptor {
  static final Metadata.Key<String> HEADER =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

  /** How long a token from a file is used before the file is read again. */
  private static final Duration AGE_MAX = Duration.ofSeconds(1);

  private static final Duration WARNING_INTERVAL = Duration.ofSeconds(30);

  /** Failures that the server reports only to a caller whom it has authenticated. */
  private static final Set<Status.Code> AUTHENTICATED =
      EnumSet.of(
          Status.Code.NOT_FOUND,
          Status.Code.ALREADY_EXISTS,
          Status.Code.PERMISSION_DENIED,
          Status.Code.FAILED_PRECONDITION);

  /** One of the server's own tokens, or a JWT. */
  private static final Pattern TOKEN = Pattern.compile("bbq_[\\w-]{40,}|(?<![\\w-])eyJ[\\w-]{8,}");

  private final Log log;
  private final String file;

  /** Null unless the client certificate comes from a file. */
  private final String certificateFile;

  private String token;
  private long readAt = System.nanoTime();
  private long warnedAt = readAt - WARNING_INTERVAL.toNanos();

  /** Until then, a refused token is more likely wrong than late. */
  private volatile boolean wasAccepted;

  Authorization(Profile profile, Log log) {
    this.log = log;
    file = profile.tokenFile();
    token = file == null ? profile.token() : read();
    if (token != null && !token.matches("[ -~]*")) {
      throw new ProfileException(
          "the profile's `token` contains characters that are not printable ASCII");
    }
    certificateFile =
        Profile.isPath(profile.clientCertificate()) ? profile.clientCertificate() : null;
  }

  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(
      MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
      @Override
      public void start(Listener<R> listener, Metadata headers) {
        String current = tokenAt(System.nanoTime());
        if (current != null) {
          headers.put(HEADER, "Bearer " + current);
        }
        super.start(wasAccepted ? listener : notingAcceptance(listener), headers);
      }
    };
  }

  private <R> ClientCall.Listener<R> notingAcceptance(ClientCall.Listener<R> listener) {
    return new SimpleForwardingClientCallListener<>(listener) {
      @Override
      public void onHeaders(Metadata headers) {
        wasAccepted = true;
        super.onHeaders(headers);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        if (AUTHENTICATED.contains(status.getCode()) && !ProxyDenials.isDenial(status, trailers)) {
          wasAccepted = true;
        }
        super.onClose(status, trailers);
      }
    };
  }

  /**
   * Whether the server identifies this client by a certificate, which only a new connection can
   * renew.
   */
  boolean dependsOnConnection() {
    return certificateFile != null;
  }

  /**
   * Returns {@code error}, marked as transient if it refuses a credential that may yet be renewed.
   */
  CallException allowingRenewal(CallException error) {
    String renewable = null;
    if (error.source() == CallException.Source.TLS_REFUSAL) {
      renewable = certificateFile;
    } else if (error.code() == Status.Code.UNAUTHENTICATED && wasAccepted) {
      renewable = token() == null ? certificateFile : file;
    }
    if (renewable == null) {
      return error;
    }
    if (isWarningDue()) {
      log.warn(
          "the server refuses the credential in "
              + renewable
              + "; retrying until that file is renewed: "
              + error.getMessage());
    }
    return error.awaitingRenewal();
  }

  private synchronized boolean isWarningDue() {
    long now = System.nanoTime();
    boolean isDue = now - warnedAt >= WARNING_INTERVAL.toNanos();
    warnedAt = isDue ? now : warnedAt;
    return isDue;
  }

  private synchronized String token() {
    return token;
  }

  synchronized String tokenAt(long now) {
    if (file != null && now - readAt > AGE_MAX.toNanos()) {
      readAt = now;
      try {
        token = read();
      } catch (ProfileException unusable) {
        // The file may be in the middle of being replaced; keep the previous token.
        if (isWarningDue()) {
          log.warn(unusable.getMessage() + "; the previous token stays in use");
        }
      }
    }
    return token;
  }

  private String read() {
    String name = "the token file " + file + " (`token_file` or BBQ_TOKEN_FILE)";
    try {
      String text = TextFile.read(Path.of(file)).strip();
      if (!text.matches("[!-~]+")) {
        throw new ProfileException(name + " is empty or contains invalid characters");
      }
      return text;
    } catch (IOException error) {
      if (TOKEN.matcher(file).find()) {
        throw new ProfileException(
            "BBQ_TOKEN_FILE or `token_file` names no readable file, and looks like a "
                + "token; put a token into BBQ_TOKEN or `token`");
      }
      throw new ProfileException("cannot read " + name + ": " + error);
    }
  }
}
