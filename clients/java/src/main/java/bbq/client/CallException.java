package bbq.client;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.io.FileNotFoundException;
import java.io.Serializable;
import java.net.ConnectException;
import java.nio.channels.ClosedChannelException;
import java.security.cert.CertPathBuilderException;
import java.security.cert.CertPathValidatorException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.Set;

/** A call failed: the server refused it, it came too late, or the connection was lost. */
public final class CallException extends BbqException {
  private static final long serialVersionUID = 1L;
  /** Refusals that are about some messages of a publish, or about how large it is, under a code that may be about anything. */
  private static final Set<String> OF_ONE_MESSAGE = Set.of(
      "PRIORITY_NOT_SUPPORTED",
      "ORDERING_KEY_NOT_SUPPORTED",
      "DEDUPLICATION_DISABLED",
      "LIMIT_EXCEEDED",
      "REQUEST_TOO_LARGE",
      "TOO_MANY_DELAYED_MESSAGES",
      "TOO_MANY_DEDUPLICATION_IDS");
  private final Status.Code code;
  private final Facts facts;

  /**
   * What an exception says besides its code and message.
   *
   * @param unprocessed it is certain that the call had no effect
   * @param unreached there was no connection
   * @param isFinal another try would come to the same, whatever the code says
   */
  private record Facts(String reason, Duration retryAfter, boolean unprocessed, boolean unreached, boolean isFinal)
      implements Serializable {
    static final Facts NONE = new Facts(null, null, false, false, false);
    static final Facts UNPROCESSED = new Facts(null, null, true, false, false);
    static final Facts UNREACHED = new Facts(null, null, true, true, false);
    static final Facts FINAL = new Facts(null, null, false, false, true);
    static final Facts UNPROCESSED_AND_FINAL = new Facts(null, null, true, false, true);

    Facts withoutCertainty() {
      return new Facts(reason, retryAfter, false, unreached, isFinal);
    }
  }

  private CallException(Status.Code code, String message, Facts facts, Throwable cause) {
    super(message, cause);
    this.code = code;
    this.facts = facts;
  }

  CallException(Status.Code code, String message) {
    this(code, message, Facts.NONE, null);
  }

  /** The exception that a call of the generated stubs ended with, as one of these. */
  public static CallException from(StatusRuntimeException error) {
    Status status = error.getStatus();
    if (status.getCause() instanceof CallException known) {
      return known;
    }
    boolean unsent = status.getCause() instanceof Unsent;
    Throwable cause = unsent ? status.getCause().getCause() : status.getCause();
    // grpc-java calls it UNKNOWN when the connection breaks while a call is written.
    Status.Code code = cause instanceof ClosedChannelException || isReset(status) ? Status.Code.UNAVAILABLE : status.getCode();
    String reason = null;
    Duration retryAfter = null;
    for (Any detail : details(error)) {
      try {
        if (detail.is(ErrorInfo.class)) {
          reason = detail.unpack(ErrorInfo.class).getReason();
        } else if (detail.is(RetryInfo.class)) {
          retryAfter = Times.duration(detail.unpack(RetryInfo.class).getRetryDelay());
        }
      } catch (InvalidProtocolBufferException broken) {
        // The code and the message stand without it.
        error.addSuppressed(broken);
      }
    }
    if (unsent && code == Status.Code.DEADLINE_EXCEEDED) {
      return new CallException(code, "no connection before the deadline", Facts.UNPROCESSED, error);
    }
    boolean unreached = unsent && code == Status.Code.UNAVAILABLE;
    boolean notBegun = "DRAINING".equals(reason) || "NO_LEADER".equals(reason);
    boolean refused = notBegun || isRefusal(code, reason != null || retryAfter != null);
    Facts facts = new Facts(reason, retryAfter, unsent || refused, unreached, isOfCertificate(cause));
    return new CallException(code, message(status, cause, facts), facts, error);
  }

  /** No connection could be made in the time that an attempt has; the server did nothing. */
  static CallException unreachable(String url, Duration attempt) {
    String message = "cannot reach " + url + ": no answer within " + attempt.toSeconds() + " s; is the server running there?";
    return new CallException(Status.Code.UNAVAILABLE, message, Facts.UNREACHED, null);
  }

  /** The caller's time was over before there was a connection. */
  static CallException unconnected(String url) {
    String message = "no connection to " + url + " before the deadline";
    return new CallException(Status.Code.DEADLINE_EXCEEDED, message, Facts.UNPROCESSED, null);
  }

  /** There was no room for another Publish call before the deadline. */
  static CallException tooManyCalls(int max) {
    String message = max + " Publish calls are open, which is as many as may be; none was answered before the deadline";
    return new CallException(Status.Code.DEADLINE_EXCEEDED, message, Facts.UNPROCESSED, null);
  }

  /** Nothing is taken any more; nothing was sent. */
  static CallException closed(String what) {
    return new CallException(Status.Code.CANCELLED, "the " + what + " was closed", Facts.UNPROCESSED_AND_FINAL, null);
  }

  /** The client was closed while the call was under way. */
  static CallException cutByClosing(Throwable cause) {
    return new CallException(Status.Code.CANCELLED, "the client was closed before the answer came", Facts.FINAL, cause);
  }

  /** The same after an earlier try whose outcome nobody knows. */
  CallException afterUnknownOutcome() {
    return new CallException(code, getMessage(), facts.withoutCertainty(), getCause());
  }

  /** The same of a call that publishes: says whether anything was stored. */
  CallException ofPublishing() {
    String stored = isUnprocessed() ? "; nothing was stored" : "; it is not known whether anything was stored";
    return new CallException(code, getMessage() + stored, facts, getCause());
  }

  /** gRPC's code. */
  public Status.Code code() {
    return code;
  }

  /** A word for programs, from {@code google.rpc.ErrorInfo}: {@code QUEUE_NOT_FOUND}, for example. */
  public Optional<String> reason() {
    return Optional.ofNullable(facts.reason());
  }

  /** How long the server asks to wait before another try, from {@code google.rpc.RetryInfo}. */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(facts.retryAfter());
  }

  /** Whether it is certain that the call had no effect: the server refused it, or never got it. */
  public boolean isUnprocessed() {
    return facts.unprocessed();
  }

  /**
   * Whether the same call may succeed later. It says nothing about whether repeating it is safe: a publish that failed so may have
   * happened.
   */
  public boolean isRetryable() {
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, RESOURCE_EXHAUSTED -> true;
      default -> false;
    };
  }

  /** Whether the client may try again by itself, as far as the failure goes. */
  boolean isTransient() {
    return !isFinal() && (code == Status.Code.UNAVAILABLE || retryAfter().isPresent());
  }

  /** Whether a stream that ended so may be opened again: unless the server, or a certificate, says what is wrong with it. */
  boolean isWorthAnotherStream() {
    if (isFinal()) {
      return false;
    }
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED, INTERNAL, UNKNOWN, DATA_LOSS -> true;
      // Without a reason it is not from the server: a proxy ended the connection.
      case RESOURCE_EXHAUSTED -> retryAfter().isPresent() || reason().isEmpty();
      default -> false;
    };
  }

  /** Whether what was refused is one message, or are some, rather than the whole call, so that the others may be sent without it. */
  boolean isOfOneMessage() {
    return code == Status.Code.INVALID_ARGUMENT || reason().map(OF_ONE_MESSAGE::contains).orElse(false);
  }

  /** Whether the server refused the last try. An earlier one may have had its effect. */
  boolean isRefusal() {
    return isRefusal(code, reason().isPresent() || retryAfter().isPresent());
  }

  /** Whether a receipt of a transaction settled nothing. */
  boolean isOfStaleReceipt() {
    return "STALE_RECEIPT".equals(facts.reason());
  }

  /** Whether there was no connection. */
  boolean isUnreached() {
    return facts.unreached();
  }

  /** Whether another try would come to the same, whatever the code says. */
  boolean isFinal() {
    return facts.isFinal();
  }

  /** A proxy resets its streams when it loses the server. Only grpc-java's description tells that from a status of the server. */
  private static boolean isReset(Status status) {
    return (status.getCode() == Status.Code.INTERNAL || status.getCode() == Status.Code.CANCELLED)
        && String.valueOf(status.getDescription()).startsWith("RST_STREAM closed stream");
  }

  /** Whether the server answers so only where it has changed nothing. */
  private static boolean isRefusal(Status.Code code, boolean hasDetails) {
    return switch (code) {
      case INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, PERMISSION_DENIED, UNAUTHENTICATED, FAILED_PRECONDITION, ABORTED, OUT_OF_RANGE,
          UNIMPLEMENTED -> true;
      // Without details it may be gRPC's, about an answer that is too large.
      case RESOURCE_EXHAUSTED -> hasDetails;
      default -> false;
    };
  }

  private static Iterable<Any> details(StatusRuntimeException error) {
    com.google.rpc.Status status = StatusProto.fromThrowable(error);
    return status == null ? List.of() : status.getDetailsList();
  }

  /** What the server or gRPC says, and the first cause that says anything, which is the one that names the trouble, with the way out. */
  private static String message(Status status, Throwable cause, Facts facts) {
    String message = status.getDescription() == null ? status.getCode().name() : status.getDescription();
    String why = null;
    Throwable root = null;
    for (Throwable next = cause; next != null; next = next.getCause()) {
      root = next;
      why = next.getMessage() == null ? why : next.getMessage();
    }
    if (why != null) {
      message += ": " + why;
    }
    // An alert comes from the server, so it is about the client's certificate.
    if (facts.isFinal() && why != null && (why.contains("_ALERT_") || why.contains("Received fatal alert"))) {
      message += "; the server refused the profile's `client_certificate`: it may be missing, expired, revoked or from another authority";
    } else if (facts.isFinal()) {
      message += "; the profile's `ca` is not what signed this server's certificate, or the host is not in it";
    } else if (root instanceof ConnectException || root instanceof FileNotFoundException) {
      message += "; is the server running? start it with `bbq serve`";
    }
    return message;
  }

  /** Whether the server's certificate, or the client's own, was not accepted: nor will it be the next time. */
  private static boolean isOfCertificate(Throwable failure) {
    for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
      if (cause instanceof CertificateException
          || cause instanceof CertPathBuilderException
          || cause instanceof CertPathValidatorException
          || String.valueOf(cause.getMessage()).toLowerCase(Locale.ROOT).contains("certificate")) {
        return true;
      }
    }
    return false;
  }
}
