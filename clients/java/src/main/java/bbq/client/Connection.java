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
 * The connection to a server, or to a node of a cluster, which is made again when it is lost, and the way that every call is made: its
 * deadline, and after which failures it is repeated.
 *
 * <p>Always true: a call that would do its work twice is repeated only if the server certainly did nothing.
 */
final class Connection {
  /** Which failures allow a call to be made again. */
  enum Repeat {
    /** Doing it twice is doing it once. */
    ANYTIME(null),
    /** The server knows a numbered publish again for 10 minutes. A try may take a while to get there. */
    PUBLISH(Duration.ofMinutes(9)),
    /** It knows a transaction with an id for an hour. */
    TRANSACTION(Duration.ofMinutes(55)),
    /** The same, but it doesn't wait for room: a queue may never have room for all its messages at once. */
    SHARED_TRANSACTION(TRANSACTION.known),
    /** Doing it twice does it twice: only if the server certainly did nothing. */
    UNPROCESSED(null);

    private final Duration known;

    Repeat(Duration known) {
      this.known = known;
    }

    /** What proto/ says of the call. */
    static Repeat of(MethodDescriptor<?, ?> method) {
      IdempotencyLevel level = method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
          ? schema.getMethodDescriptor().getOptions().getIdempotencyLevel()
          : IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
      return level == IdempotencyLevel.IDEMPOTENCY_UNKNOWN ? UNPROCESSED : ANYTIME;
    }

    /** Whether a call that failed so may be made again. */
    boolean allows(CallException error) {
      if (this == SHARED_TRANSACTION && error.isRefusal()) {
        return false;
      }
      return error.isTransient() && (error.isUnprocessed() || this != UNPROCESSED);
    }

    /** Whether another try may come so long after the first one that may have had its effect. */
    boolean allowsAfter(Duration time) {
      return known == null || time.compareTo(known) < 0;
    }
  }

  private static final int PORT = 6789;
  /** The largest answer that is read: the server's stay below 4 MiB unless a single message is larger. */
  private static final int RESPONSE_MAX = 64 * 1024 * 1024;
  /** A silent connection is checked so often (grpc-java allows no less), and lost if the answer takes longer than the second. */
  private static final long PING_S = 10;
  private static final long PING_TIMEOUT_S = 7;
  /** How long one attempt to connect may take. */
  private static final Duration CONNECT = Duration.ofSeconds(10);
  /** Asks whether anybody answers: everybody may, and any answer will do. */
  static final MethodDescriptor<byte[], byte[]> PROBE = MethodDescriptor.<byte[], byte[]>newBuilder()
      .setType(MethodDescriptor.MethodType.UNARY)
      .setFullMethodName("grpc.health.v1.Health/Check")
      .setRequestMarshaller(new Bytes())
      .setResponseMarshaller(new Bytes())
      .build();

  final String url;
  /** For the generated stubs: every call says who is asking. */
  final Channel channel;
  /** Where settlements, extensions and publishers make their calls; once it is closed they fail where they are made. */
  final ExecutorService calls = new ThreadPoolExecutor(
      0, Integer.MAX_VALUE, 60, TimeUnit.SECONDS, new SynchronousQueue<>(), daemon("bbq-call"), (call, pool) -> call.run());
  final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor(daemon("bbq-timer"));
  final Nodes nodes;
  /** How long one attempt to connect may take. */
  private final Duration attemptMax;
  private volatile boolean closed;

  Connection(Profile profile) {
    url = profile.url();
    Authorization authorization = new Authorization(profile);
    Certificates certificates = new Certificates(profile);
    // Checked before the first is built, because each that is built has to be closed.
    List<Nodes.Target> targets = profile.each().map(one -> target(one, certificates)).toList();
    attemptMax = targets.size() == 1 ? CONNECT : Nodes.SEARCH;
    nodes = new Nodes(targets, address -> target(profile.at("https://" + address), certificates));
    nodes.watch(timer);
    channel = Tracing.TRACING.signed(ClientInterceptors.intercept(nodes, authorization));
  }

  /** Connects, if there is no connection, within {@code patience}; throws if nobody answers. */
  void connect(Duration patience) {
    unconnected(patience).ifPresent(error -> {
      throw error;
    });
  }

  /** Connects, and begins another attempt for {@code wait}, if need be: the server may only be starting. */
  void reach(Duration wait) {
    long end = System.nanoTime() + wait.toNanos();
    Backoff backoff = new Backoff();
    while (true) {
      CallException error = unconnected(CONNECT).orElse(null);
      if (error == null) {
        return;
      }
      Optional<Duration> delay = backoff.within(left(end), error);
      if (!Repeat.UNPROCESSED.allows(error) || delay.isEmpty()) {
        throw error;
      }
      sleep(delay.get());
    }
  }

  /** Makes a call, again where proto/ allows it, within {@code deadline}. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, Duration deadline) {
    return unary(method, request, Repeat.of(method), deadline);
  }

  /** Makes a call, again where {@code repeat} allows it, until {@code deadline} is over. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, Repeat repeat, Duration deadline) {
    long end = System.nanoTime() + deadline.toNanos();
    Backoff backoff = new Backoff();
    // When the first try began that may have had its effect, although it failed.
    Long unknown = null;
    while (true) {
      long begun = System.nanoTime();
      CallException error = unconnected(left(end)).orElse(null);
      if (error == null) {
        try {
          CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(left(end).toNanos(), TimeUnit.NANOSECONDS);
          return ClientCalls.blockingUnaryCall(channel, method, options, request);
        } catch (StatusRuntimeException failed) {
          error = error(failed);
        }
      }
      Optional<Duration> delay = backoff.within(left(end), error);
      if (unknown == null && !error.isUnprocessed()) {
        unknown = begun;
      }
      Duration since = unknown == null ? Duration.ZERO : Duration.ofNanos(System.nanoTime() - unknown);
      if (!repeat.allows(error) || delay.isEmpty() || !repeat.allowsAfter(since.plus(delay.get()))) {
        throw unknown == null ? error : error.afterUnknownOutcome();
      }
      sleep(delay.get());
    }
  }

  static Duration left(long end) {
    return Duration.ofNanos(Math.max(end - System.nanoTime(), 1));
  }

  /** Connects, if there is no connection, in one attempt that lasts no longer than {@code patience}; why not, or none. */
  private Optional<CallException> unconnected(Duration patience) {
    if (closed) {
      return Optional.of(CallException.closed("client"));
    }
    long end = System.nanoTime() + patience.toNanos();
    Client.within(patience, nodes.choose());
    ManagedChannel node = nodes.inUse();
    if (node.getState(false) == ConnectivityState.READY) {
      return Optional.empty();
    }
    reconnect();
    boolean hasTime = patience.compareTo(attemptMax) >= 0;
    Duration left = left(end);
    Duration attempt = left.compareTo(attemptMax) > 0 ? attemptMax : left;
    try {
      CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(attempt.toNanos(), TimeUnit.NANOSECONDS);
      ClientCalls.blockingUnaryCall(node, PROBE, options, new byte[0]);
      return Optional.empty();
    } catch (StatusRuntimeException failed) {
      return closed ? Optional.of(CallException.closed("client")) : unanswered(node, CallException.from(failed), hasTime);
    }
  }

  /** What a probe that failed says of the connection; {@code hadTime} if it was a whole attempt. */
  private Optional<CallException> unanswered(ManagedChannel node, CallException error, boolean hadTime) {
    if (error.code() == Status.Code.DEADLINE_EXCEEDED) {
      if (!hadTime) {
        return Optional.of(CallException.unconnected(url));
      }
      if (node.getState(false) == ConnectivityState.CONNECTING) {
        // The next try is an attempt of its own.
        node.enterIdle();
      }
      return Optional.of(CallException.unreachable(url, attemptMax));
    }
    // Netty gives up a handshake after the same time as this client, and may be first.
    if (error.isUnreached() && error.getMessage().contains("handshake timed out")) {
      return Optional.of(CallException.unreachable(url, attemptMax));
    }
    // All else is an answer, or the call itself will meet it; an interrupt ends both.
    return error.isUnreached() || error.code() == Status.Code.CANCELLED ? Optional.of(error) : Optional.empty();
  }

  /** Begins a call whose answers go to {@code listener}, and asks for the first; the caller asks for the others, and cancels it. */
  static <Q, R> void start(ClientCall<Q, R> call, Q request, ClientCall.Listener<R> listener) {
    call.start(listener, new Metadata());
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  /** Lets the next call connect, however often that has failed: how long to wait is decided here. */
  void reconnect() {
    Nodes.reconnect(nodes.inUse());
  }

  CallException error(StatusRuntimeException failed) {
    CallException error = CallException.from(failed);
    if (!closed) {
      return error;
    }
    return error.isUnprocessed() ? CallException.closed("client") : CallException.cutByClosing(failed);
  }

  boolean isClosed() {
    return closed;
  }

  /** Cancels every call and closes; waits, for a second at most, until the server knows. */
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

  /** What a call that waits ends with when its thread is interrupted. */
  static CallException interrupted() {
    Thread.currentThread().interrupt();
    return new CallException(Status.Code.CANCELLED, "the thread was interrupted");
  }

  /** What is sent as it is. */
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

  /** What a profile with one URL means, checked. */
  private static Nodes.Target target(Profile profile, Certificates certificates) {
    if ("http3".equals(profile.transport())) {
      throw wrong(profile, "grpc-java has no HTTP/3; use transport = \"auto\" or \"http2\"");
    }
    if ((profile.clientCertificate() == null) != (profile.clientKey() == null)) {
      throw wrong(profile, "`client_certificate` and `client_key` go together");
    }
    String url = profile.url();
    if (url.startsWith("unix:")) {
      String path = url.replaceFirst("^unix:(//)?", "");
      return target(null, Grpc.newChannelBuilder("unix:" + path, InsecureChannelCredentials.create()).overrideAuthority("localhost"));
    }
    URI uri = parse(profile);
    int port = uri.getPort() == -1 ? PORT : uri.getPort();
    String host = uri.getHost();
    if (uri.getScheme().equals("https")) {
      return target(host + ":" + port, Grpc.newChannelBuilderForAddress(host, port, certificates.credentials()));
    }
    if (!host.matches("localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]")) {
      throw wrong(profile, "http would send everything in the clear; it is for loopback only");
    }
    return target(null, Grpc.newChannelBuilderForAddress(host, port, InsecureChannelCredentials.create()));
  }

  private static Nodes.Target target(String address, ManagedChannelBuilder<?> channel) {
    channel
        .maxInboundMessageSize(RESPONSE_MAX)
        .keepAliveTime(PING_S, TimeUnit.SECONDS)
        .keepAliveTimeout(PING_TIMEOUT_S, TimeUnit.SECONDS)
        .keepAliveWithoutCalls(true)
        .intercept(new Unsent.Marks());
    return new Nodes.Target(address, channel);
  }

  private static URI parse(Profile profile) {
    try {
      URI uri = URI.create(profile.url());
      if (uri.getHost() != null && ("https".equals(uri.getScheme()) || "http".equals(uri.getScheme()))) {
        return uri;
      }
    } catch (IllegalArgumentException notOne) {
      // Said below.
    }
    throw wrong(profile, "`url` must be https://host:port, http://127.0.0.1:port or unix:/path");
  }

  private static ProfileException wrong(Profile profile, String why) {
    return new ProfileException("the profile for " + profile.url() + ": " + why);
  }
}
