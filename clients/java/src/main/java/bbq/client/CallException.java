package bbq.client;

import bbq.v1.PublishError;
import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Status;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.io.Serializable;
import java.net.ConnectException;
import java.security.GeneralSecurityException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import javax.net.ssl.SSLException;

/**
 * A call failed: the server rejected it, its deadline passed, or the connection was lost.
 *
 * <p>An error is the server's only if it has a {@link #reason}. Whatever a proxy or the network
 * makes of a call is reported as {@code UNAVAILABLE}, except that a proxy's denial is {@code
 * PERMISSION_DENIED}.
 */
public sealed class CallException extends BbqException
    permits MessageNotFoundException, PublisherStoppedException {
  private static final long serialVersionUID = 1L;
  private static final String DOMAIN = "bbq.v1";
  private static final String PREVIOUS_ERROR = "previous error: ";
  static final String EARLIER_MESSAGE_REFUSED = "EARLIER_MESSAGE_REFUSED";

  /**
   * The codes that gRPC gives to a broken connection, a reset stream, and HTTP's 429 and 502 to
   * 504.
   */
  private static final Set<Code> DOWN_CODES =
      Set.of(Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL, Code.DEADLINE_EXCEEDED);

  /** Where a failure comes from. */
  enum Source {
    /** The server's answer. */
    SERVER,
    /** A proxy's policy forbids the call. */
    PROXY_DENIAL,
    /** The caller's deadline or cancellation, or a closed client. */
    CALLER,
    /** A transport failure that can end by itself. */
    OUTAGE,
    /**
     * A transport failure that probably needs a person: an untrusted certificate, a 404, no gRPC.
     */
    MISCONFIGURATION,
    /**
     * The server has broken off the TLS handshake, as it does when it refuses a client certificate.
     */
    TLS_REFUSAL,
    /** The server refuses a credential whose file may yet be renewed. */
    STALE_CREDENTIAL
  }

  /** The server's details of a failure. {@code retryAfter} may be null. */
  private record Answer(String reason, Duration retryAfter) implements Serializable {}

  private enum Effect {
    NONE,
    UNKNOWN
  }

  private final Code code;
  private final Source source;

  /** Null unless the server has answered. */
  private final Answer answer;

  private final Effect effect;

  private CallException(
      Code code, String message, Source source, Answer answer, Effect effect, Throwable cause) {
    super(message, cause);
    this.code = code;
    this.source = source;
    this.answer = answer;
    this.effect = effect;
  }

  /** A final error with an unknown outcome. */
  CallException(Code code, String message) {
    this(code, message, Source.CALLER, null, Effect.UNKNOWN, null);
  }

  /** A copy, for a subclass. */
  CallException(CallException error) {
    this(
        error.code, error.getMessage(), error.source, error.answer, error.effect, error.getCause());
  }

  /** Converts an exception thrown by a generated stub. */
  public static CallException from(StatusRuntimeException error) {
    Status status = error.getStatus();
    if (status.getCause() instanceof CallException known) {
      return known;
    }
    Optional<ErrorInfo> info =
        detail(error, ErrorInfo.class).filter(one -> one.getDomain().equals(DOMAIN));
    if (info.isEmpty() && status.getCode() == Code.PERMISSION_DENIED) {
      return new CallException(
          status.getCode(), describe(status), Source.PROXY_DENIAL, null, Effect.UNKNOWN, error);
    }
    if (info.isEmpty()) {
      // grpc-java may report a connection that breaks during a write as UNKNOWN.
      boolean isDown = DOWN_CODES.contains(status.getCode()) || hasCause(error, IOException.class);
      String message = "no answer from BBQ: " + describe(status) + " (" + status.getCode() + ")";
      Source source = isDown ? Source.OUTAGE : Source.MISCONFIGURATION;
      return new CallException(Code.UNAVAILABLE, message, source, null, Effect.UNKNOWN, error);
    }
    Duration retryAfter =
        detail(error, RetryInfo.class)
            .map(retry -> Times.duration(retry.getRetryDelay()))
            .orElse(null);
    Answer answer = new Answer(info.get().getReason(), retryAfter);
    Effect effect =
        "no".equals(info.get().getMetadataMap().get("applied")) ? Effect.NONE : Effect.UNKNOWN;
    return new CallException(
        status.getCode(), describe(status), Source.SERVER, answer, effect, error);
  }

  /** The error of a message that an independent publish has refused. */
  static CallException refused(PublishError error) {
    Code code = Status.fromCodeValue(error.getCode()).getCode();
    Answer answer = new Answer(error.getReason(), null);
    return new CallException(code, error.getMessage(), Source.SERVER, answer, Effect.NONE, null);
  }

  /** The error of a message that a stopped publisher has not sent. */
  static CallException earlierMessageFailed() {
    return new CallException(
        Code.FAILED_PRECONDITION,
        "an earlier message of this publisher has failed, so this message was not sent",
        Source.CALLER,
        new Answer(EARLIER_MESSAGE_REFUSED, null),
        Effect.NONE,
        null);
  }

  /** Converts the status of a channel that could not connect. */
  static CallException connecting(String url, Status status) {
    Throwable cause = status.getCause();
    Source source = Source.OUTAGE;
    String remedy = "";
    if (hasCause(cause, GeneralSecurityException.class)) {
      source = Source.MISCONFIGURATION;
      remedy =
          "; the profile's `ca` (or BBQ_CA_FILE) did not sign this server's certificate, "
              + "or the certificate does not name this host";
    } else if (hasCause(cause, SSLException.class)) {
      source = Source.TLS_REFUSAL;
      remedy =
          "; if the server speaks TLS, it has refused the profile's `client_certificate`, "
              + "which may be missing, expired, revoked or from another authority";
    } else if (hasCause(cause, ConnectException.class)
        || hasCause(cause, FileNotFoundException.class)) {
      remedy = "; is the server running? start it with `bbq serve`";
    }
    String message = "cannot reach " + url + ": " + describe(status) + remedy;
    return new CallException(Code.UNAVAILABLE, message, source, null, Effect.NONE, cause);
  }

  /** A transport failure that the client itself has noticed. */
  static CallException outage(String message) {
    return new CallException(Code.UNAVAILABLE, message, Source.OUTAGE, null, Effect.UNKNOWN, null);
  }

  static CallException deadlineExceeded() {
    return new CallException(Code.DEADLINE_EXCEEDED, "no response before the deadline");
  }

  /** Sets the thread's interrupt flag, and returns the error of an interrupted call. */
  static CallException interrupted() {
    Thread.currentThread().interrupt();
    return new CallException(Code.CANCELLED, "the thread was interrupted");
  }

  /** The client or publisher was already closed, so nothing was sent. */
  static CallException closed(String what) {
    return new CallException(Code.CANCELLED, "the " + what + " was closed").unsent();
  }

  /** Returns a copy that is not marked unprocessed, because an attempt may have taken effect. */
  CallException withUnknownOutcome() {
    return new CallException(code, getMessage(), source, answer, Effect.UNKNOWN, getCause());
  }

  /** Returns a copy that is marked unprocessed, for a request that was never sent. */
  CallException unsent() {
    return new CallException(code, getMessage(), source, answer, Effect.NONE, getCause());
  }

  /** Returns a copy that is transient, because the refused credential may be renewed. */
  CallException awaitingRenewal() {
    return new CallException(
        code, getMessage(), Source.STALE_CREDENTIAL, answer, effect, getCause());
  }

  /** Returns a copy whose message says whether anything was stored. For calls that publish. */
  CallException withStorageOutcome() {
    return withNote(
        isUnprocessed() ? "nothing was stored" : "it is not known whether anything was stored");
  }

  /** Explains a timeout by the error of an earlier attempt, unless {@code previous} is null. */
  CallException after(CallException previous) {
    if (code != Code.DEADLINE_EXCEEDED
        || previous == null
        || getMessage().contains(PREVIOUS_ERROR)) {
      return this;
    }
    return withNote(PREVIOUS_ERROR + previous.getMessage());
  }

  /** Returns a copy whose message ends with {@code note}. */
  CallException withNote(String note) {
    return new CallException(code, getMessage() + "; " + note, source, answer, effect, getCause());
  }

  /** Returns the gRPC status code. */
  public Code code() {
    return code;
  }

  /**
   * Returns the machine-readable reason from {@code google.rpc.ErrorInfo}, such as {@code
   * QUEUE_NOT_FOUND}.
   */
  public Optional<String> reason() {
    return Optional.ofNullable(answer).map(Answer::reason);
  }

  /**
   * Returns the delay that the server requests before a retry, from {@code google.rpc.RetryInfo}.
   */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(answer).map(Answer::retryAfter);
  }

  /** Whether the call certainly had no effect: the server rejected it or never received it. */
  public boolean isUnprocessed() {
    return effect == Effect.NONE;
  }

  /**
   * Whether the same call may succeed later. This does not mean that a retry is safe: unless {@link
   * #isUnprocessed} is true, the failed call may have taken effect.
   */
  public boolean isRetryable() {
    return switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, RESOURCE_EXHAUSTED -> true;
      default -> retryAfter().isPresent();
    };
  }

  Source source() {
    return source;
  }

  boolean hasReason(String reason) {
    return answer != null && answer.reason().equals(reason);
  }

  boolean isTransportFailure() {
    return source == Source.OUTAGE || needsPerson();
  }

  /** Whether this is a transport failure that waiting is unlikely to cure. */
  boolean needsPerson() {
    return source == Source.MISCONFIGURATION || source == Source.TLS_REFUSAL;
  }

  /** Whether the call is worth repeating, if that is safe. */
  boolean isTransient() {
    return isTransportFailure() || source == Source.STALE_CREDENTIAL || retryAfter().isPresent();
  }

  private static <T extends com.google.protobuf.Message> Optional<T> detail(
      StatusRuntimeException error, Class<T> type) {
    try {
      com.google.rpc.Status status = StatusProto.fromThrowable(error);
      for (Any detail : status == null ? List.<Any>of() : status.getDetailsList()) {
        if (detail.is(type)) {
          return Optional.of(detail.unpack(type));
        }
      }
    } catch (InvalidProtocolBufferException | IllegalArgumentException malformed) {
      // Such details are not the server's.
    }
    return Optional.empty();
  }

  /** Returns the status's description and its innermost cause, in one line. */
  private static String describe(Status status) {
    String description =
        Objects.requireNonNullElse(status.getDescription(), status.getCode().name());
    if (status.getCause() == null) {
      return description.replace('\n', ' ');
    }
    List<Throwable> causes = Failures.chain(status.getCause());
    Throwable innermost = causes.get(causes.size() - 1);
    // With a cause, further lines of the description only list Netty's handlers.
    return description.lines().findFirst().orElse("") + ": " + Failures.headline(innermost);
  }

  private static boolean hasCause(Throwable failure, Class<? extends Throwable> type) {
    return Failures.chain(failure).stream().anyMatch(type::isInstance);
  }
}
