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
import java.net.UnknownHostException;
import java.nio.channels.ClosedChannelException;
import java.security.cert.CertPathBuilderException;
import java.security.cert.CertPathValidatorException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeoutException;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.SSLException;

/** A call failed: the server rejected it, its deadline passed, or the connection was lost. */
public final class CallException extends BbqException {
  private static final long serialVersionUID = 1L;
  /** Reasons that blame individual messages or the size of a batch, although their status code is generic. */
  private static final Set<String> MESSAGE_REASONS = Set.of(
      "PRIORITY_NOT_SUPPORTED",
      "ORDERING_KEY_NOT_SUPPORTED",
      "FAIRNESS_KEY_NOT_SUPPORTED",
      "DEDUPLICATION_DISABLED",
      "LIMIT_EXCEEDED",
      "REQUEST_TOO_LARGE",
      "TOO_MANY_DELAYED_MESSAGES",
      "TOO_MANY_DEDUPLICATION_IDS");
  /** Reasons for which a smaller request may still be stored. */
  private static final Set<String> NO_ROOM_REASONS = Set.of("QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW");
  private final Status.Code code;
  private final FailureInfo info;

  /**
   * What is known about a failure besides its code and message.
   *
   * @param unprocessed the call certainly had no effect
   */
  private record FailureInfo(String reason, Duration retryAfter, boolean unprocessed, Retry retry)
      implements Serializable {
    static final FailureInfo NONE = new FailureInfo(null, null, false, Retry.BY_STATUS);
    static final FailureInfo UNPROCESSED = new FailureInfo(null, null, true, Retry.BY_STATUS);
    static final FailureInfo PERMANENT = new FailureInfo(null, null, false, Retry.NEVER);
    static final FailureInfo UNPROCESSED_AND_PERMANENT = new FailureInfo(null, null, true, Retry.NEVER);

    FailureInfo withUnknownOutcome() {
      return new FailureInfo(reason, retryAfter, false, retry);
    }
  }

  /** Whether a retry can succeed. */
  private enum Retry {
    /** The status code and its details tell. */
    BY_STATUS,
    NEVER,
    /** Once the file with the refused credential has been renewed. */
    AFTER_RENEWAL
  }

  private CallException(Status.Code code, String message, FailureInfo info, Throwable cause) {
    super(message, cause);
    this.code = code;
    this.info = info;
  }

  CallException(Status.Code code, String message) {
    this(code, message, FailureInfo.NONE, null);
  }

  /** Converts an exception thrown by a generated stub. */
  public static CallException from(StatusRuntimeException error) {
    Status status = error.getStatus();
    if (status.getCause() instanceof CallException known) {
      return known;
    }
    boolean unsent = status.getCause() instanceof Unsent;
    Throwable cause = unsent ? status.getCause().getCause() : status.getCause();
    // grpc-java reports UNKNOWN if the connection breaks while it writes a request.
    Status.Code code = cause instanceof ClosedChannelException
        || isReset(status) ? Status.Code.UNAVAILABLE : status.getCode();
    String reason = null;
    Duration retryAfter = null;
    for (Any detail : statusDetails(error)) {
      try {
        if (detail.is(ErrorInfo.class)) {
          reason = detail.unpack(ErrorInfo.class).getReason();
        } else if (detail.is(RetryInfo.class)) {
          retryAfter = Times.duration(detail.unpack(RetryInfo.class).getRetryDelay());
        }
      } catch (InvalidProtocolBufferException broken) {
        // The code and message are still usable without this detail.
        error.addSuppressed(broken);
      }
    }
    if (unsent && code == Status.Code.DEADLINE_EXCEEDED) {
      return new CallException(code, "no connection before the deadline", FailureInfo.UNPROCESSED, error);
    }
    boolean notStarted = "DRAINING".equals(reason) || "NO_LEADER".equals(reason);
    boolean rejected = notStarted || isRejection(code, reason != null || retryAfter != null);
    Retry retry = isCertificateError(cause) ? Retry.NEVER : Retry.BY_STATUS;
    return new CallException(
        code, message(status, cause), new FailureInfo(reason, retryAfter, unsent || rejected, retry), error);
  }

  /** Converts whatever ended a connection attempt that had {@code timeout}. */
  static CallException connecting(String url, Throwable failure, Duration timeout) {
    // Netty's handshake timeout equals ours and may fire first.
    if (failure instanceof TimeoutException || String.valueOf(failure).contains("handshake timed out")) {
      return unreachable(url, timeout);
    }
    String message = "cannot connect to " + url + ": " + failure;
    return failure instanceof CallException known
        ? known : new CallException(Status.Code.UNAVAILABLE, message, FailureInfo.UNPROCESSED, failure);
  }

  static CallException unresolved(String host, UnknownHostException cause) {
    String message = "cannot resolve the name " + host + " (" + cause.getMessage() + "); check the URL";
    return new CallException(Status.Code.UNAVAILABLE, message, FailureInfo.UNPROCESSED, cause);
  }

  /** Returns the connection error that says more, else the later one. Either may be null. */
  static CallException moreTelling(CallException earlier, CallException later) {
    return later == null || (earlier != null && earlier.stage() > later.stage()) ? earlier : later;
  }

  /** How far a connection attempt got. */
  private int stage() {
    if (isCertificateError(this)) {
      return 4;
    } else if (hasCause(this, SSLException.class::isInstance)) {
      return 3;
    } else if (getMessage().contains("refused")) {
      return 2;
    }
    return getCause() instanceof UnknownHostException ? 0 : 1;
  }

  /** A full connection attempt timed out, so the server did nothing. */
  static CallException unreachable(String url, Duration attempt) {
    String message = "cannot reach " + url + ": no answer within " + attempt.toSeconds()
        + " s; is the server running there?";
    return new CallException(Status.Code.UNAVAILABLE, message, FailureInfo.UNPROCESSED, null);
  }

  /** The caller's deadline passed before a connection was established. */
  static CallException connectDeadline(String url) {
    String message = "no connection to " + url + " before the deadline";
    return new CallException(Status.Code.DEADLINE_EXCEEDED, message, FailureInfo.UNPROCESSED, null);
  }

  /** The producer's window of unconfirmed Publish calls stayed full until the deadline. */
  static CallException tooManyCalls(int max) {
    String message =
        max + " Publish calls are unconfirmed, which is the limit, and none completed before the deadline";
    return new CallException(Status.Code.DEADLINE_EXCEEDED, message, FailureInfo.UNPROCESSED, null);
  }

  /** The client or publisher was already closed, so nothing was sent. */
  static CallException closed(String what) {
    return new CallException(
        Status.Code.CANCELLED, "the " + what + " was closed", FailureInfo.UNPROCESSED_AND_PERMANENT, null);
  }

  /** The client was closed while the call was in flight. */
  static CallException closedInFlight(Throwable cause) {
    return new CallException(Status.Code.CANCELLED, "the client was closed before the response arrived",
        FailureInfo.PERMANENT, cause);
  }

  /** Returns a copy that is not marked unprocessed, because an earlier attempt may have taken effect. */
  CallException afterUnknownOutcome() {
    return new CallException(code, getMessage(), info.withUnknownOutcome(), getCause());
  }

  /** Returns a copy that is marked unprocessed, for a request that was never sent. */
  CallException unsent() {
    FailureInfo unprocessed = new FailureInfo(info.reason(), info.retryAfter(), true, info.retry());
    return new CallException(code, getMessage(), unprocessed, getCause());
  }

  /** Returns a copy that is transient, because the refused credential may be renewed. */
  CallException awaitingRenewal() {
    FailureInfo renewable =
        new FailureInfo(info.reason(), info.retryAfter(), info.unprocessed(), Retry.AFTER_RENEWAL);
    return new CallException(code, getMessage(), renewable, getCause());
  }

  /** Returns a copy whose message says whether anything was stored. For calls that publish. */
  CallException withStorageOutcome() {
    String stored =
        isUnprocessed() ? "; nothing was stored" : "; it is not known whether anything was stored";
    return new CallException(code, getMessage() + stored, info, getCause());
  }

  /** Returns the gRPC status code. */
  public Status.Code code() {
    return code;
  }

  /**
   * Returns the machine-readable reason from {@code google.rpc.ErrorInfo}, such as {@code QUEUE_NOT_FOUND}.
   */
  public Optional<String> reason() {
    return Optional.ofNullable(info.reason());
  }

  /** Returns the delay that the server requests before a retry, from {@code google.rpc.RetryInfo}. */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(info.retryAfter());
  }

  /** Whether the call certainly had no effect: the server rejected it or never received it. */
  public boolean isUnprocessed() {
    return info.unprocessed();
  }

  /**
   * Whether the same call may succeed later. This does not mean that a retry is safe: unless
   * {@link #isUnprocessed} is true, the failed call may have taken effect.
   */
  public boolean isRetryable() {
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, RESOURCE_EXHAUSTED -> true;
      default -> false;
    };
  }

  /** Whether the failure allows an automatic retry. {@code RetryPolicy} decides whether the call does. */
  boolean isTransient() {
    return isAwaitingRenewal()
        || (!isPermanent() && (code == Status.Code.UNAVAILABLE || retryAfter().isPresent()));
  }

  /** Whether a subscription whose stream ended with this error should open a new stream. */
  boolean allowsResubscribe() {
    if (isPermanent()) {
      return false;
    }
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED, INTERNAL, UNKNOWN, DATA_LOSS -> true;
      // The server always sends a reason. Without one, a proxy closed the connection.
      case RESOURCE_EXHAUSTED -> retryAfter().isPresent() || reason().isEmpty();
      default -> isAwaitingRenewal();
    };
  }

  /**
   * Whether individual messages caused the rejection, so that the rest of the batch may succeed without them.
   * After an attempt with an unknown outcome, an exhausted limit does not count: that attempt may still
   * arrive, and find room.
   */
  boolean isCausedByMessage() {
    if (code == Status.Code.RESOURCE_EXHAUSTED && !isUnprocessed()) {
      return false;
    }
    return (code == Status.Code.INVALID_ARGUMENT && !"NAMESPACE_MISMATCH".equals(info.reason()))
        || reason().map(MESSAGE_REASONS::contains).orElse(false);
  }

  /** Whether a queue, a quota or the disk had no room for the messages. */
  boolean isNoRoom() {
    return reason().map(NO_ROOM_REASONS::contains).orElse(false);
  }

  /** Whether the server rejected the last attempt. An earlier attempt may still have taken effect. */
  boolean isRejection() {
    return isRejection(code, reason().isPresent() || retryAfter().isPresent());
  }

  /** Whether a transaction failed because one of its receipts was no longer valid. */
  boolean isStaleReceipt() {
    return "STALE_RECEIPT".equals(info.reason());
  }

  boolean isAwaitingRenewal() {
    return info.retry() == Retry.AFTER_RENEWAL;
  }

  boolean isClientCertificateRefused() {
    return isCertificateAlert(this);
  }

  /** Whether a retry would fail in the same way, whatever the status code. */
  boolean isPermanent() {
    return info.retry() == Retry.NEVER;
  }

  /**
   * Detects the stream reset that a proxy sends when it loses the server. grpc-java reveals it only in the
   * description.
   */
  private static boolean isReset(Status status) {
    return (status.getCode() == Status.Code.INTERNAL || status.getCode() == Status.Code.CANCELLED)
        && String.valueOf(status.getDescription()).startsWith("RST_STREAM closed stream");
  }

  /** Whether the server uses this code only for calls that changed nothing. */
  private static boolean isRejection(Status.Code code, boolean hasDetails) {
    return switch (code) {
      case INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, PERMISSION_DENIED, UNAUTHENTICATED,
          FAILED_PRECONDITION, ABORTED, OUT_OF_RANGE,
          UNIMPLEMENTED -> true;
      // Without details, gRPC itself may have raised it because the response was too large.
      case RESOURCE_EXHAUSTED -> hasDetails;
      default -> false;
    };
  }

  private static Iterable<Any> statusDetails(StatusRuntimeException error) {
    com.google.rpc.Status status = StatusProto.fromThrowable(error);
    return status == null ? List.of() : status.getDetailsList();
  }

  /** Joins the status description, the message of the innermost cause that has one, and a remedy. */
  private static String message(Status status, Throwable cause) {
    String message = status.getDescription() == null ? status.getCode().name() : status.getDescription();
    String causeMessage = null;
    Throwable root = null;
    for (Throwable next = cause; next != null; next = next.getCause()) {
      root = next;
      causeMessage = next.getMessage() == null ? causeMessage : next.getMessage();
    }
    if (causeMessage != null) {
      // grpc-java's "io exception" says nothing, and its further lines list Netty's handlers.
      message = message.startsWith("io exception") ? causeMessage : message + ": " + causeMessage;
    }
    if (isCertificateAlert(cause)) {
      message += "; the server refused the profile's `client_certificate`: "
          + "it may be missing, expired, revoked or from another authority";
    } else if (isCertificateError(cause)) {
      message += "; the profile's `ca` (or BBQ_CA_FILE) did not sign this server's certificate, "
          + "or the certificate does not name this host";
    } else if (root instanceof ConnectException || root instanceof FileNotFoundException) {
      message += "; is the server running? start it with `bbq serve`";
    }
    return message;
  }

  /** Whether TLS rejected the server's or the client's certificate. */
  private static boolean isCertificateError(Throwable failure) {
    return hasCause(failure, cause -> cause instanceof CertificateException
        || cause instanceof CertPathBuilderException
        || cause instanceof CertPathValidatorException
        || isTlsError(cause, "certificate|unknown_ca"));
  }

  /** TLS alerts come from the server, so an alert is about the client's certificate. */
  private static boolean isCertificateAlert(Throwable failure) {
    return hasCause(failure, cause -> isTlsError(cause, "(_alert_|fatal alert).*(certificate|unknown_ca)"));
  }

  private static boolean isTlsError(Throwable error, String pattern) {
    return error instanceof SSLException
        && Pattern.compile(pattern, Pattern.CASE_INSENSITIVE).matcher(error.toString()).find();
  }

  private static boolean hasCause(Throwable failure, Predicate<Throwable> matches) {
    return Stream.iterate(failure, Objects::nonNull, Throwable::getCause).anyMatch(matches);
  }
}
