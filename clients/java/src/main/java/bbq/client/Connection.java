package bbq.client;

import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptors;
import io.grpc.ConnectivityState;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.grpc.stub.ClientCalls;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * The connection to a server or cluster. Reconnects when it is lost, and applies deadlines and retries to
 * unary calls.
 *
 * <p>Invariant: a call that is not idempotent is retried only if the server certainly did not process it.
 */
final class Connection {
  /** Which failures allow a call to be retried. */
  enum RetryPolicy {
    /** The call is idempotent. */
    IDEMPOTENT(null),
    /** The server deduplicates a sequenced publish for 10 minutes; one minute is left for transit. */
    PUBLISH(Duration.ofMinutes(9)),
    /** The server deduplicates a transaction id for an hour. */
    TRANSACTION(Duration.ofMinutes(55)),
    /** Like TRANSACTION, but rejections are not retried: a queue may never have space for the whole batch. */
    BATCHED_TRANSACTION(TRANSACTION.deduplicationWindow),
    /** The call is not idempotent, so it is retried only if the server certainly did not process it. */
    UNPROCESSED(null);

    private final Duration deduplicationWindow;

    RetryPolicy(Duration deduplicationWindow) {
      this.deduplicationWindow = deduplicationWindow;
    }

    /** Derives the policy from the method's {@code idempotency_level} in proto/. */
    static RetryPolicy of(MethodDescriptor<?, ?> method) {
      IdempotencyLevel level = method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
          ? schema.getMethodDescriptor().getOptions().getIdempotencyLevel()
          : IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
      return level == IdempotencyLevel.IDEMPOTENCY_UNKNOWN ? UNPROCESSED : IDEMPOTENT;
    }

    boolean allows(CallException error) {
      if (this == BATCHED_TRANSACTION && error.isRejection()) {
        return false;
      }
      return error.isTransient() && (error.isUnprocessed() || this != UNPROCESSED);
    }

    /**
     * Whether a retry is still deduplicated, {@code time} after the first attempt with an unknown outcome.
     */
    boolean allowsAfter(Duration time) {
      return deduplicationWindow == null || time.compareTo(deduplicationWindow) < 0;
    }
  }

  private static final int PORT = 6789;
  /** The largest accepted response. The server stays below 4 MiB unless a single message is larger. */
  private static final int RESPONSE_MAX = 64 * 1024 * 1024;
  /** The keep-alive interval; grpc-java allows no shorter one. */
  private static final long PING_S = 10;
  private static final long PING_TIMEOUT_S = 7;
  /** The timeout of one connection attempt to a single server. */
  private static final Duration CONNECT = Duration.ofSeconds(10);
  /**
   * The timeout of the TCP handshake. The kernel's retransmissions soon get further apart than the 3 s for
   * which the server waits for a session, whereas a new attempt starts at once.
   */
  private static final int TCP_CONNECT_MS = 3_000;
  /** A liveness probe. It needs no token, and any response counts as success. */
  static final MethodDescriptor<byte[], byte[]> PROBE = MethodDescriptor.<byte[], byte[]>newBuilder()
      .setType(MethodDescriptor.MethodType.UNARY)
      .setFullMethodName("grpc.health.v1.Health/Check")
      .setRequestMarshaller(new Bytes())
      .setResponseMarshaller(new Bytes())
      .build();

  final String url;
  /** The channel for generated stubs. It adds the token and the trace context to each call. */
  final Channel channel;
  /**
   * Runs background calls: settlements, lease extensions and batched publishes. After shutdown, a task runs
   * on the submitting thread, where its call fails.
   */
  final ExecutorService calls = new ThreadPoolExecutor(
      0, Integer.MAX_VALUE, 60, TimeUnit.SECONDS, new SynchronousQueue<>(), daemon("bbq-call"),
          (call, pool) -> call.run());
  final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor(daemon("bbq-timer"));
  final Nodes nodes;
  /** The timeout of one connection attempt. */
  private final Duration attemptMax;
  private volatile boolean closed;

  Connection(Profile profile) {
    url = profile.url();
    Authorization authorization = new Authorization(profile);
    Certificates certificates = new Certificates(profile);
    // Validate every URL before building any channel, because a built channel must be closed.
    List<Nodes.Target> targets = profile.perUrl().map(one -> target(one, certificates)).toList();
    attemptMax = targets.size() == 1 ? CONNECT : Nodes.SEARCH_TIMEOUT;
    nodes = new Nodes(targets, address -> target(profile.withUrl("https://" + address), certificates));
    nodes.watch(timer);
    channel = Tracing.TRACING.propagating(ClientInterceptors.intercept(nodes, authorization));
  }

  /** Makes one connection attempt unless connected; throws if it fails within {@code timeout}. */
  void connect(Duration timeout) {
    tryConnect(timeout).ifPresent(error -> {
      throw error;
    });
  }

  /** Connects, retrying for up to {@code wait} because the server may still be starting. */
  void connectWithRetry(Duration wait) {
    long end = System.nanoTime() + wait.toNanos();
    Backoff backoff = new Backoff();
    while (true) {
      CallException error = tryConnect(CONNECT).orElse(null);
      if (error == null) {
        return;
      }
      Optional<Duration> delay = backoff.within(left(end), error);
      if (!RetryPolicy.UNPROCESSED.allows(error) || delay.isEmpty()) {
        throw error;
      }
      sleep(delay.get());
    }
  }

  /** Makes a unary call, with the retry policy that proto/ implies for the method. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, Duration deadline) {
    return unary(method, request, RetryPolicy.of(method), deadline);
  }

  /** Makes a unary call, retrying as {@code policy} allows until {@code deadline} has passed. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, RetryPolicy policy, Duration deadline) {
    long end = System.nanoTime() + deadline.toNanos();
    Backoff backoff = new Backoff();
    // The start time of the first failed attempt that may have taken effect.
    Long firstUnknownAt = null;
    while (true) {
      long started = System.nanoTime();
      CallException error = tryConnect(left(end)).orElse(null);
      if (error == null) {
        try {
          CallOptions options =
              CallOptions.DEFAULT.withDeadlineAfter(left(end).toNanos(), TimeUnit.NANOSECONDS);
          return ClientCalls.blockingUnaryCall(channel, method, options, request);
        } catch (StatusRuntimeException failed) {
          error = error(failed);
        }
      }
      Optional<Duration> delay = backoff.within(left(end), error);
      if (firstUnknownAt == null && !error.isUnprocessed()) {
        firstUnknownAt = started;
      }
      Duration since =
          firstUnknownAt == null ? Duration.ZERO : Duration.ofNanos(System.nanoTime() - firstUnknownAt);
      if (!policy.allows(error) || delay.isEmpty() || !policy.allowsAfter(since.plus(delay.get()))) {
        throw firstUnknownAt == null ? error : error.afterUnknownOutcome();
      }
      sleep(delay.get());
    }
  }

  static Duration left(long end) {
    return Duration.ofNanos(Math.max(end - System.nanoTime(), 1));
  }

  /**
   * Makes one connection attempt of at most {@code timeout} unless connected. Returns the failure, if any.
   */
  private Optional<CallException> tryConnect(Duration timeout) {
    if (closed) {
      return Optional.of(CallException.closed("client"));
    }
    long end = System.nanoTime() + timeout.toNanos();
    Client.awaitQuietly(timeout, nodes.choose());
    ManagedChannel node = nodes.currentChannel();
    if (node.getState(false) == ConnectivityState.READY) {
      return Optional.empty();
    }
    Nodes.reconnect(node);
    boolean hasTime = timeout.compareTo(attemptMax) >= 0;
    Duration left = left(end);
    Duration attempt = left.compareTo(attemptMax) > 0 ? attemptMax : left;
    try {
      CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(attempt.toNanos(), TimeUnit.NANOSECONDS);
      ClientCalls.blockingUnaryCall(node, PROBE, options, new byte[0]);
      return Optional.empty();
    } catch (StatusRuntimeException failed) {
      return closed ? Optional.of(CallException.closed("client")) : probeFailure(
          node, CallException.from(failed), hasTime);
    }
  }

  /**
   * Maps a failed probe to a connection error, if it is one. {@code hadTime} means that the caller's deadline
   * did not shorten the attempt.
   */
  private Optional<CallException> probeFailure(ManagedChannel node, CallException error, boolean hadTime) {
    if (error.code() == Status.Code.DEADLINE_EXCEEDED) {
      if (!hadTime) {
        return Optional.of(CallException.connectDeadline(url));
      }
      if (node.getState(false) == ConnectivityState.CONNECTING) {
        // Abort the stalled attempt, so that the next retry starts a new one.
        node.enterIdle();
      }
      return Optional.of(CallException.unreachable(url, attemptMax));
    }
    // Netty's handshake timeout equals ours and may fire first.
    if (error.isConnectFailure() && error.getMessage().contains("handshake timed out")) {
      return Optional.of(CallException.unreachable(url, attemptMax));
    }
    // Any other status is a response, or an error that the real call will report. CANCELLED is an interrupt.
    return error.isConnectFailure()
        || error.code() == Status.Code.CANCELLED ? Optional.of(error) : Optional.empty();
  }

  /** Starts a call and requests its first response. The caller requests further ones and cancels the call. */
  static <Q, R> void start(ClientCall<Q, R> call, Q request, ClientCall.Listener<R> listener) {
    call.start(listener, new Metadata());
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  CallException error(StatusRuntimeException failed) {
    CallException error = CallException.from(failed);
    if (!closed) {
      return error;
    }
    return error.isUnprocessed() ? CallException.closed("client") : CallException.closedInFlight(failed);
  }

  boolean isClosed() {
    return closed;
  }

  /** Cancels all calls and closes the channels, waiting up to a second for them to terminate. */
  void close() {
    closed = true;
    timer.shutdownNow();
    calls.shutdown();
    nodes.close();
  }

  private static void sleep(Duration delay) {
    try {
      Thread.sleep(delay.toMillis());
    } catch (InterruptedException interrupted) {
      throw interrupted();
    }
  }

  /** Restores the thread's interrupt flag and returns the exception for an interrupted call. */
  static CallException interrupted() {
    Thread.currentThread().interrupt();
    return new CallException(Status.Code.CANCELLED, "the thread was interrupted");
  }

  /** Passes bytes through unchanged. */
  private static final class Bytes implements MethodDescriptor.Marshaller<byte[]> {
    @Override
    public InputStream stream(byte[] value) {
      return new ByteArrayInputStream(value);
    }

    @Override
    public byte[] parse(InputStream stream) {
      try {
        return stream.readAllBytes();
      } catch (IOException broken) {
        throw new UncheckedIOException(broken);
      }
    }
  }

  private static ThreadFactory daemon(String name) {
    return work -> {
      Thread thread = new Thread(work, name);
      thread.setDaemon(true);
      return thread;
    };
  }

  /** Validates a profile that has a single URL, and configures a channel for it. */
  private static Nodes.Target target(Profile profile, Certificates certificates) {
    if ("http3".equals(profile.transport())) {
      throw invalidProfile(profile, "grpc-java has no HTTP/3; use transport = \"auto\" or \"http2\"");
    }
    if ((profile.clientCertificate() == null) != (profile.clientKey() == null)) {
      throw invalidProfile(profile, "`client_certificate` and `client_key` must be set together");
    }
    String url = profile.url();
    if (url.startsWith("unix:")) {
      String path = url.replaceFirst("^unix:(//)?", "");
      return target(null, Grpc.newChannelBuilder("unix:" + path, InsecureChannelCredentials.create())
          .overrideAuthority("localhost"));
    }
    URI uri = parse(profile);
    int port = uri.getPort() == -1 ? PORT : uri.getPort();
    String host = uri.getHost();
    if (uri.getScheme().equals("https")) {
      return target(
          host + ":" + port, Grpc.newChannelBuilderForAddress(host, port, certificates.credentials()));
    }
    if (!host.matches("localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]")) {
      throw invalidProfile(profile, "http would send everything in the clear; it is for loopback only");
    }
    return target(null, Grpc.newChannelBuilderForAddress(host, port, InsecureChannelCredentials.create()));
  }

  private static Nodes.Target target(String address, ManagedChannelBuilder<?> channel) {
    channel
        .maxInboundMessageSize(RESPONSE_MAX)
        .keepAliveTime(PING_S, TimeUnit.SECONDS)
        .keepAliveTimeout(PING_TIMEOUT_S, TimeUnit.SECONDS)
        .keepAliveWithoutCalls(true)
        .intercept(new Unsent.Interceptor());
    if (channel instanceof NettyChannelBuilder netty) {
      netty.withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, TCP_CONNECT_MS);
    }
    return new Nodes.Target(address, channel);
  }

  private static URI parse(Profile profile) {
    try {
      URI uri = URI.create(profile.url());
      if (uri.getHost() != null && ("https".equals(uri.getScheme()) || "http".equals(uri.getScheme()))) {
        return uri;
      }
    } catch (IllegalArgumentException malformed) {
      // Reported below.
    }
    throw invalidProfile(profile, "`url` must be https://host:port, http://127.0.0.1:port or unix:/path");
  }

  private static ProfileException invalidProfile(Profile profile, String problem) {
    return new ProfileException("the profile for " + profile.url() + ": " + problem);
  }
}
