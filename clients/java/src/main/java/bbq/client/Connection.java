package bbq.client;

import bbq.client.CallException.Source;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.QueueServiceGrpc;
import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Deadline;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.io.InputStream;
import java.lang.ref.Cleaner;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * Makes calls to the server, with deadlines and retries. {@link Channels} chooses where they go.
 *
 * <p>A failed call is repeated until its deadline if the server asks for that, or after a transport
 * failure. Invariant: a call that may have had an effect is repeated only if it is idempotent.
 */
final class Connection {
  /** The calls that the server deduplicates by their producer's sequence number. */
  private static final Set<MethodDescriptor<?, ?>> NUMBERED =
      Set.of(QueueServiceGrpc.getPublishMethod(), QueueServiceGrpc.getTransactMethod());

  /** The server does so for 10 minutes. The margin covers transit. */
  private static final Duration NUMBERED_WINDOW = Duration.ofMinutes(9);

  /** The calls that are idempotent if NOT_FOUND from a repeat counts as success. */
  private static final Set<MethodDescriptor<?, ?>> DELETES =
      Set.of(
          AdminServiceGrpc.getDeleteQueueMethod(),
          AdminServiceGrpc.getDeleteTopicMethod(),
          AdminServiceGrpc.getDeleteBindingMethod(),
          AdminServiceGrpc.getDeleteScheduleMethod(),
          AdminServiceGrpc.getRevokeTokenMethod());

  /** Lets the server refuse an attempt that arrives after a later one. */
  private static final Metadata.Key<String> ATTEMPT_HEADER =
      Metadata.Key.of("bbq-attempt", Metadata.ASCII_STRING_MARSHALLER);

  /** With less time left than this, a deadline counts as passed. */
  private static final Duration ATTEMPT_MIN = Duration.ofMillis(20);

  private static final Namespaces NAMESPACES = new Namespaces();
  private static final ProxyDenials DENIALS = new ProxyDenials();
  private static final Cleaner CLEANER = Cleaner.create();

  private final String url;
  private final Log log;
  private final Tracing tracing;
  private final Authorization authorization;
  private final Channels channels;
  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private volatile boolean hasAnswered;

  /** The latest transient failure of any call; null once a call has had a response. */
  private volatile CallException latestFailure;

  /** Throws {@link ProfileException} if the profile is unusable. */
  Connection(Profile profile, ClientOptions options) {
    log = options.log();
    tracing = options.tracing();
    url = profile.url();
    List<Endpoint> endpoints = Endpoint.parseAll(profile);
    if (profile.transport() != null
        && Profile.checkedTransport(profile.transport()).equals("http3")) {
      throw Endpoint.invalid(
          url, "grpc-java has no HTTP/3; set `transport` or BBQ_TRANSPORT to auto or http2");
    }
    if ((profile.clientCertificate() == null) != (profile.clientKey() == null)) {
      throw Endpoint.invalid(url, "`client_certificate` and `client_key` must be set together");
    }
    authorization = new Authorization(profile, log);
    channels = new Channels(profile, endpoints);
    whenDropped(channels::shutDown);
  }

  /** Runs {@code action}, which must not refer to this connection, once that is unreachable. */
  void whenDropped(Runnable action) {
    CLEANER.register(this, action);
  }

  String url() {
    return url;
  }

  Log log() {
    return log;
  }

  Tracing tracing() {
    return tracing;
  }

  /** Connects, with retries until the deadline, because the server may still be starting. */
  void waitUntilConnected(Deadline deadline) {
    Backoff backoff = new Backoff();
    while (true) {
      try {
        // The last attempt runs to its end, so that its error is known.
        connect(Waits.NEVER);
        return;
      } catch (CallException error) {
        if (!shouldRepeat(error) || deadline.isExpired()) {
          throw error;
        }
        Waits.untilDone(closed, Waits.deadline(backoff.next(error)).minimum(deadline));
      }
    }
  }

  /**
   * Returns a connected channel. Throws if one attempt on each address fails, or at the deadline.
   */
  ManagedChannel connect(Deadline deadline) {
    throwIfCancelled();
    ManagedChannel ready = channels.ready();
    if (ready != null) {
      return ready;
    }
    CompletableFuture<ManagedChannel> connecting = channels.connect();
    Deadline inherited = Context.current().getDeadline();
    boolean isDone =
        Waits.untilDone(connecting, inherited == null ? deadline : deadline.minimum(inherited));
    throwIfCancelled();
    if (!isDone) {
      throw unsentAtDeadline("there was no connection to " + url);
    }
    try {
      return Waits.result(connecting, deadline);
    } catch (CallException error) {
      // A copy, because all callers share the failure.
      throw authorization.allowingRenewal(error.unsent());
    }
  }

  /** The error of a request whose deadline has passed before it was sent. */
  CallException unsentAtDeadline(String why) {
    return channels
        .failure()
        .orElseGet(
            () -> new CallException(Status.Code.DEADLINE_EXCEEDED, why + " before the deadline"))
        .after(latestFailure)
        .unsent();
  }

  /** The error of a caller whose deadline has passed while another thread repeats its request. */
  CallException unansweredAtDeadline() {
    return CallException.deadlineExceeded().after(channels.failure().orElse(latestFailure));
  }

  /** Makes a unary call, and repeats it until the deadline where that is safe. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
    Backoff backoff = new Backoff();
    Deadline until = deadline;
    boolean mayBeApplied = false;
    CallException unavailable = null;
    CallException previous = null;
    String id = needsAttemptHeader(method) ? RandomId.generate() : null;
    for (long attempt = 1; ; attempt++) {
      Metadata headers = new Metadata();
      if (id != null) {
        headers.put(ATTEMPT_HEADER, id + "." + attempt);
      }
      Deadline repeatable = repeatableUntil(method);
      try {
        return send(connect(until), method, request, headers, until);
      } catch (CallException error) {
        if (mayBeApplied && error.code() == Status.Code.NOT_FOUND && DELETES.contains(method)) {
          return method.parseResponse(InputStream.nullInputStream());
        }
        if (!error.isUnprocessed()) {
          mayBeApplied = true;
          until = until.minimum(repeatable);
        }
        Duration requested = error.retryAfter().orElse(Duration.ZERO);
        Duration spare = Waits.left(until).minus(ATTEMPT_MIN).minus(requested);
        if (!shouldRepeat(error) || spare.isNegative()) {
          // NO_LEADER or DRAINING says more than the timeout of the attempt that followed it.
          boolean isTimeout = error.code() == Status.Code.DEADLINE_EXCEEDED;
          CallException reported =
              isTimeout && unavailable != null ? unavailable : error.after(previous);
          throw mayBeApplied ? reported.withUnknownOutcome() : reported;
        }
        previous = error;
        if (isNodeUnavailable(error)) {
          unavailable = error;
        }
        // Shortened near the deadline, so that there is time for another attempt.
        Deadline latest = Waits.deadline(requested.plus(spare.dividedBy(2)));
        Waits.untilDone(closed, Waits.deadline(backoff.next(error)).minimum(latest));
      }
    }
  }

  /**
   * Makes one attempt of a call that tests the connection: without an answer in time, it is left.
   */
  <Q, R> R probe(MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
    ManagedChannel channel = connect(deadline);
    try {
      return send(channel, method, request, new Metadata(), deadline);
    } catch (CallException error) {
      if (error.code() == Status.Code.DEADLINE_EXCEEDED) {
        channels.abandon(channel);
      }
      throw error;
    }
  }

  /** Returns a channel that adds the token, the namespace and the trace context to each call. */
  Channel withHeaders(ManagedChannel channel) {
    return tracing.propagating(
        ClientInterceptors.intercept(channel, DENIALS, authorization, NAMESPACES));
  }

  /** Records that a call or a stream has had a response. */
  void answered() {
    hasAnswered = true;
    latestFailure = null;
  }

  /**
   * Converts the status of a failed attempt, and leaves the channel if another one may do better.
   */
  CallException failed(ManagedChannel channel, StatusRuntimeException status, Deadline deadline) {
    Threads.reportFatalCause(status);
    CallException error = authorization.allowingRenewal(CallException.from(status));
    if (error.isTransportFailure()) {
      Optional<CallException> cancelled = cancellation();
      if (cancelled.isPresent()) {
        return cancelled.get();
      }
      if (Waits.left(deadline).compareTo(ATTEMPT_MIN) < 0) {
        return CallException.deadlineExceeded();
      }
    }
    if (error.isTransient()) {
      latestFailure = error;
    }
    if (error.source() == Source.STALE_CREDENTIAL && authorization.dependsOnConnection()) {
      channels.abandon(channel);
    } else if (error.isTransportFailure() || isNodeUnavailable(error)) {
      channels.moveOn(channel);
    }
    return error;
  }

  /** Leaves a channel that has not answered in time, if there is another address to go to. */
  void moveOn(ManagedChannel channel) {
    channels.moveOn(channel);
  }

  /** Waits for this long, or until the connection is closed. */
  void pause(Duration time) {
    Waits.untilDone(closed, Waits.deadline(time));
  }

  boolean isClosed() {
    return closed.isDone();
  }

  /** Cancels all calls and closes the sockets. */
  void close() {
    closed.complete(null);
    channels.shutDown().forEach(ManagedChannel::shutdownNow);
  }

  /** Returns why the calls of this thread have to end, if they do. */
  Optional<CallException> cancellation() {
    if (isClosed()) {
      return Optional.of(new CallException(Status.Code.CANCELLED, "the client was closed"));
    }
    if (Thread.currentThread().isInterrupted()) {
      return Optional.of(CallException.interrupted());
    }
    return Optional.ofNullable(Contexts.statusFromCancelled(Context.current()))
        .map(status -> new CallException(status.getCode(), "the caller's gRPC context has ended"));
  }

  /** Throws an error that is marked unprocessed if there is a {@link #cancellation}. */
  void throwIfCancelled() {
    Optional<CallException> cancelled = cancellation();
    if (cancelled.isPresent()) {
      throw cancelled.get().unsent();
    }
  }

  private <Q, R> R send(
      ManagedChannel channel,
      MethodDescriptor<Q, R> method,
      Q request,
      Metadata headers,
      Deadline deadline) {
    try {
      CallOptions options = CallOptions.DEFAULT.withDeadline(deadline);
      Channel sender =
          ClientInterceptors.intercept(
              withHeaders(channel), MetadataUtils.newAttachHeadersInterceptor(headers));
      R response = ClientCalls.blockingUnaryCall(sender, method, options, request);
      answered();
      return response;
    } catch (StatusRuntimeException status) {
      throw failed(channel, status, deadline);
    }
  }

  /** See "Late attempts" in docs/reference/protocol.md for the calls that need it. */
  private static boolean needsAttemptHeader(MethodDescriptor<?, ?> method) {
    return !QueueServiceGrpc.SERVICE_NAME.equals(method.getServiceName())
        || method.equals(QueueServiceGrpc.getCancelMessageMethod());
  }

  private static boolean isNodeUnavailable(CallException error) {
    return error.hasReason("NO_LEADER") || error.hasReason("DRAINING");
  }

  /** A certificate that has never worked is not waited for. */
  private boolean shouldRepeat(CallException error) {
    boolean isRefusedHandshake = error.needsPerson() && error.isUnprocessed();
    return error.isTransient() && (hasAnswered || !isRefusedHandshake);
  }

  /** Until when a call may be repeated, if an attempt that starts now has an unknown outcome. */
  private static Deadline repeatableUntil(MethodDescriptor<?, ?> method) {
    if (NUMBERED.contains(method)) {
      return Waits.deadline(NUMBERED_WINDOW);
    }
    boolean isIdempotent =
        method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
            && schema.getMethodDescriptor().getOptions().getIdempotencyLevel()
                != IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
    return isIdempotent || DELETES.contains(method) ? Waits.NEVER : Waits.deadline(Duration.ZERO);
  }
}
