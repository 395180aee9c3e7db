package bbq.client;

import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.MetadataUtils;
import java.net.SocketAddress;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BiConsumer;

/**
 * One HTTP/2 connection to one address. It probes its peer and reports silence; {@link Nodes} decides what
 * follows. A lost transport is replaced, never reconnected.
 *
 * <p>Silence is counted in ticks rather than by the clock, so that time for which this process was frozen
 * is not blamed on the peer.
 */
final class Transport extends Channel {
  static final Duration TICK = Duration.ofMillis(200);

  /** How often to probe, and how long a probe may meet silence on a fast link. */
  record ProbePolicy(Duration interval, Duration timeout) {
    static final ProbePolicy STANDALONE = new ProbePolicy(Duration.ofSeconds(2), Duration.ofSeconds(7));
    /** Stricter, because another node can take over. */
    static final ProbePolicy CLUSTER = new ProbePolicy(Duration.ofMillis(400), Duration.ofSeconds(1));
  }

  /** The most that a slow link adds to a probe's timeout. */
  private static final Duration SLOW_LINK_MAX = Duration.ofSeconds(10);
  /** How long a retired transport may be silent. It cannot probe, but the server pings every 3 s. */
  private static final Duration RETIRED_TIMEOUT = Duration.ofSeconds(17);
  /** A liveness probe. It needs no token, and any response counts as success. */
  private static final MethodDescriptor<Empty, Empty> PROBE = MethodDescriptor.<Empty, Empty>newBuilder()
      .setType(MethodDescriptor.MethodType.UNARY)
      .setFullMethodName("grpc.health.v1.Health/Check")
      .setRequestMarshaller(ProtoUtils.marshaller(Empty.getDefaultInstance()))
      .setResponseMarshaller(ProtoUtils.marshaller(Empty.getDefaultInstance()))
      .build();
  /**
   * Tells a probe from a health check. A proxy in front of several clusters answers it itself, so that one
   * cluster which hangs does not make the connection to all of them look silent.
   */
  private static final Metadata.Key<String> PROBE_HEADER =
      Metadata.Key.of("bbq-probe", Metadata.ASCII_STRING_MARSHALLER);

  private final Endpoint endpoint;
  private final Traffic traffic = new Traffic();
  private final ManagedChannel channel;
  private final BiConsumer<Transport, Metadata> onHeaders;
  private final AtomicInteger calls = new AtomicInteger();
  private volatile boolean isProbing;
  /** Until its first response, a node may be waiting for a leader to forward the probe to. */
  private volatile boolean hasAnswered;
  private volatile boolean hasTimedOut;
  /** The last sign of life as of the last tick. */
  private volatile long aliveAt;
  private int ticksSinceProbe;
  private int silentTicks;
  /** The ticks for which the latest probe, and the one before it, waited behind other traffic. */
  private int queuedTicks;
  private int queuedTicksBefore;

  /** {@code onHeaders} gets the headers and trailers of responses. */
  Transport(
      Sockets sockets, Endpoint endpoint, SocketAddress address, BiConsumer<Transport, Metadata> onHeaders) {
    this.endpoint = endpoint;
    this.onHeaders = onHeaders;
    channel = sockets.channel(endpoint, address, traffic);
  }

  Endpoint endpoint() {
    return endpoint;
  }

  /** Completes when the server's HTTP/2 preface has arrived, or fails with a {@link CallException}. */
  CompletableFuture<Void> connect() {
    CompletableFuture<Void> connected = new CompletableFuture<>();
    // Only a call reveals why gRPC could not connect. Its headers are ignored: leaving a node without a
    // leader before any real call has reached it would hide that error from the caller.
    probe((transport, headers) -> {}).thenAccept(status -> {
      if (status.getCause() instanceof Unsent) {
        connected.completeExceptionally(CallException.from(
            Status.UNAVAILABLE.withDescription(status.getDescription()).withCause(status.getCause())
                .asRuntimeException()));
      } else {
        connected.complete(null);
      }
    });
    completeWhenReady(connected);
    return connected;
  }

  private void completeWhenReady(CompletableFuture<Void> connected) {
    ConnectivityState state = channel.getState(false);
    if (state == ConnectivityState.READY) {
      connected.complete(null);
    } else if (state != ConnectivityState.SHUTDOWN && !connected.isDone()) {
      channel.notifyWhenStateChanged(state, () -> completeWhenReady(connected));
    }
  }

  private CompletableFuture<Status> probe(BiConsumer<Transport, Metadata> headersListener) {
    CompletableFuture<Status> ended = new CompletableFuture<>();
    isProbing = true;
    Metadata marked = new Metadata();
    marked.put(PROBE_HEADER, "1");
    ClientCall<Empty, Empty> call =
        MetadataUtils.newAttachHeadersInterceptor(marked).interceptCall(PROBE, CallOptions.DEFAULT, channel);
    Connection.start(call, Empty.getDefaultInstance(), new ClientCall.Listener<>() {
      @Override
      public void onHeaders(Metadata headers) {
        headersListener.accept(Transport.this, headers);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        hasAnswered = true;
        isProbing = false;
        ended.complete(status);
      }
    });
    return ended;
  }

  /** Measures silence and sends a probe if one is due. One thread calls this every {@link #TICK}. */
  void tick(ProbePolicy policy) {
    traffic.sample(TICK);
    long latest = traffic.aliveAt();
    boolean isAlive = latest != aliveAt;
    silentTicks = isAlive ? 0 : silentTicks + 1;
    ticksSinceProbe++;
    if (channel.isShutdown()) {
      if (hasPassed(silentTicks, RETIRED_TIMEOUT)) {
        abandon();
      }
    } else if (isProbing) {
      queuedTicks += isAlive && ticksSinceProbe > 1 ? 1 : 0;
    } else if (isConnected() && hasPassed(ticksSinceProbe, policy.interval())) {
      queuedTicksBefore = queuedTicks;
      queuedTicks = 0;
      ticksSinceProbe = 0;
      silentTicks = 0;
      probe(onHeaders);
    }
    hasTimedOut = isProbing && hasPassed(silentTicks, timeout(policy));
    aliveAt = latest;
  }

  private Duration timeout(ProbePolicy policy) {
    // Retransmissions show that packets are lost, not that the server is slow, and TCP backs off for long.
    ProbePolicy applied =
        traffic.isRetransmitting() ? ProbePolicy.CLUSTER : hasAnswered ? policy : ProbePolicy.STANDALONE;
    Duration queued = TICK.multipliedBy(Math.max(queuedTicks, queuedTicksBefore));
    Duration slowLink = traffic.roundTrip().plus(queued).multipliedBy(4);
    return applied.timeout().plus(slowLink.compareTo(SLOW_LINK_MAX) < 0 ? slowLink : SLOW_LINK_MAX);
  }

  private static boolean hasPassed(int ticks, Duration time) {
    return TICK.multipliedBy(ticks).compareTo(time) >= 0;
  }

  boolean isConnected() {
    return channel.getState(false) == ConnectivityState.READY;
  }

  /** Whether a probe has timed out, and there has been no sign of life since. */
  boolean isSilent() {
    return aliveAt == traffic.aliveAt() && hasTimedOut;
  }

  /** Whether a call other than a probe is in flight. */
  boolean hasCalls() {
    return calls.get() > 0;
  }

  /** See {@link Traffic#movedAt}. */
  long movedAt() {
    return traffic.movedAt();
  }

  /** Closes the connection once its calls have ended. */
  void retire() {
    channel.shutdown();
  }

  /** Like {@link #close}, but its calls first get the responses that have arrived, which gRPC would drop. */
  void abandon() {
    if (traffic.closeSocket()) {
      retire();
    } else {
      close();
    }
  }

  /** Runs {@code listener}, which must not block, when the socket closes. The result unregisters it. */
  Runnable onSocketClosed(Runnable listener) {
    traffic.closeListeners.add(listener);
    return () -> traffic.closeListeners.remove(listener);
  }

  /** Closes the connection now. Its calls fail with {@code UNAVAILABLE}. */
  void close() {
    channel.shutdownNow();
  }

  boolean isTerminated() {
    return channel.isTerminated();
  }

  void awaitTermination(Duration timeout) throws InterruptedException {
    channel.awaitTermination(timeout.toNanos(), TimeUnit.NANOSECONDS);
  }

  @Override
  public String authority() {
    return channel.authority();
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    return new SimpleForwardingClientCall<>(channel.newCall(method, options)) {
      @Override
      public void start(Listener<R> listener, Metadata headers) {
        calls.incrementAndGet();
        super.start(observed(listener), headers);
      }
    };
  }

  private <R> ClientCall.Listener<R> observed(ClientCall.Listener<R> listener) {
    return new SimpleForwardingClientCallListener<>(listener) {
      @Override
      public void onHeaders(Metadata headers) {
        hasAnswered = true;
        onHeaders.accept(Transport.this, headers);
        super.onHeaders(headers);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        calls.decrementAndGet();
        // A trailers-only response carries its headers here.
        onHeaders.accept(Transport.this, trailers);
        super.onClose(status, trailers);
      }
    };
  }
}
