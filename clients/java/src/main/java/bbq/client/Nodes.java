package bbq.client;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * Holds one channel for each known node, and chooses the node that gets the next call. It retries no calls;
 * {@link Connection} does.
 *
 * <p>Invariant: the current node changes only if its connection is lost, it stops answering probes, it cannot
 * reach a leader, or it leaves the cluster.
 */
final class Nodes extends Channel {
  /** How long a node may take to connect before the next one is tried in parallel. */
  private static final Duration HEAD_START = Duration.ofMillis(300);
  /** The timeout of one pass over all nodes. Slower nodes keep connecting and can win the next pass. */
  static final Duration SEARCH_TIMEOUT = Duration.ofSeconds(2);
  /** The response header that names the leader. It is empty if the node cannot reach one. */
  private static final Metadata.Key<String> LEADER =
      Metadata.Key.of("bbq-leader", Metadata.ASCII_STRING_MARSHALLER);
  /** The response header that lists all nodes, as comma-separated {@code host:port}. */
  private static final Metadata.Key<String> NODES =
      Metadata.Key.of("bbq-nodes", Metadata.ASCII_STRING_MARSHALLER);
  /** The most addresses accepted from that header. */
  private static final int DISCOVERED_MAX = 16;

  /**
   * The tick of the liveness check. grpc-java's keep-alive pings are at least 10 s apart, too slow for
   * failover.
   */
  private static final long TICK_MS = 450;

  /** Probes the current node every {@code ticks} ticks, and allows {@code timeoutMs} for the response. */
  private record ProbePolicy(int ticks, long timeoutMs) {
    static final ProbePolicy STANDALONE = new ProbePolicy(7, 7_000);
    /** Stricter, because another node can take over. */
    static final ProbePolicy CLUSTER = new ProbePolicy(1, 1_000);
  }

  /** A channel's configuration. {@code address} is {@code host:port}, or null without TLS. */
  record Target(String address, ManagedChannelBuilder<?> channel) {}

  private static final class Node {
    final String address;
    final ManagedChannelBuilder<?> target;
    volatile ManagedChannel channel;

    Node(Target target) {
      address = target.address();
      this.target = target.channel();
      channel = this.target.build();
    }
  }

  private final int configured;
  /** Builds the target of a discovered address. Throws {@link ProfileException} if it is invalid. */
  private final Function<String, Target> targetOf;
  /** The profile's nodes, followed by discovered ones. Copy-on-write. */
  private volatile List<Node> all;
  private volatile String advertised = "";
  /** Channels of removed nodes, which may still have calls in flight. */
  private List<ManagedChannel> replaced = new ArrayList<>();
  private final AtomicReference<Node> current;
  /** The first node to try when the current one is lost. */
  private volatile Node next;
  /**
   * The channel that last responded. Only this one is abandoned after a probe timeout: a node that has never
   * responded may be waiting for a leader to forward the probe to.
   */
  private volatile ManagedChannel alive;
  private int ticks;
  private boolean closed;
  private CompletableFuture<Void> choice = CompletableFuture.completedFuture(null);

  Nodes(List<Target> configured, Function<String, Target> targetOf) {
    all = configured.stream().map(Node::new).toList();
    this.configured = configured.size();
    this.targetOf = targetOf;
    next = all.get(0);
    current = new AtomicReference<>(next);
  }

  /** Starts probing the current node, to fail over when it stops responding. */
  void watch(ScheduledExecutorService timer) {
    timer.scheduleWithFixedDelay(this::tick, TICK_MS, TICK_MS, TimeUnit.MILLISECONDS);
  }

  private void tick() {
    ProbePolicy policy = all.size() == 1 ? ProbePolicy.STANDALONE : ProbePolicy.CLUSTER;
    ticks += 1;
    if (ticks % policy.ticks() == 0) {
      probe(policy.timeoutMs());
    }
  }

  private void probe(long timeoutMs) {
    Node node = current.get();
    ManagedChannel channel = node.channel;
    if (channel.getState(false) != ConnectivityState.READY) {
      return;
    }
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(timeoutMs, TimeUnit.MILLISECONDS);
    Connection.start(channel.newCall(Connection.PROBE, options), new byte[0], new ClientCall.Listener<>() {
      @Override
      public void onHeaders(Metadata headers) {
        applyHeaders(node, headers);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        if (status.getCode() != Status.Code.DEADLINE_EXCEEDED) {
          alive = channel;
        } else if (alive == channel) {
          abandon(node, channel);
        }
      }
    });
  }

  /** Cancels the calls on an unresponsive node, so that they are retried on the next one. */
  private synchronized void abandon(Node node, ManagedChannel unresponsive) {
    if (!closed && node.channel == unresponsive) {
      node.channel = node.target.build();
      current.compareAndSet(node, after(node));
      unresponsive.shutdownNow();
    }
  }

  /** Applies the cluster headers of a response. */
  private void applyHeaders(Node node, Metadata headers) {
    String nodes = headers.get(NODES);
    if (nodes != null && !nodes.equals(advertised)) {
      discover(nodes);
    }
    if ("".equals(headers.get(LEADER))) {
      // Fail over, unless another call already has.
      current.compareAndSet(node, after(node));
    }
  }

  /** Replaces the previously discovered nodes with those in the {@code bbq-nodes} header. */
  private synchronized void discover(String nodes) {
    if (closed || nodes.equals(advertised) || all.get(0).address == null) {
      return;
    }
    advertised = nodes;
    List<Node> updated = new ArrayList<>(all.subList(0, configured));
    Arrays.stream(nodes.split(",")).limit(DISCOVERED_MAX).map(String::trim).forEach(address -> {
      if (updated.stream().noneMatch(node -> address.equals(node.address))) {
        nodeAt(address).ifPresent(updated::add);
      }
    });
    for (Node node : all) {
      if (!updated.contains(node)) {
        node.channel.shutdown();
        replaced.add(node.channel);
        current.compareAndSet(node, updated.get(0));
      }
    }
    replaced.removeIf(ManagedChannel::isTerminated);
    next = updated.contains(next) ? next : updated.get(0);
    all = updated;
  }

  /** Returns the known or a new node for this address; empty if the address is invalid. */
  private Optional<Node> nodeAt(String address) {
    Optional<Node> known = all.stream().filter(node -> address.equals(node.address)).findFirst();
    try {
      return known.isPresent() ? known : Optional.of(new Node(targetOf.apply(address)));
    } catch (ProfileException invalid) {
      return Optional.empty();
    }
  }

  private Node after(Node node) {
    List<Node> nodes = all;
    return nodes.get((nodes.indexOf(node) + 1) % nodes.size());
  }

  ManagedChannel currentChannel() {
    return current.get().channel;
  }

  /**
   * Switches to a reachable node if the current one is not connected. If none is reachable, the first one
   * tried becomes current, and its calls report the error.
   */
  synchronized CompletableFuture<Void> choose() {
    if (choice.isDone() && all.size() > 1 && currentChannel().getState(false) != ConnectivityState.READY) {
      Node first = next;
      CompletableFuture<Node> found = new CompletableFuture<>();
      connectAny(first, all.size(), found).thenRun(() -> found.complete(first));
      choice = found.completeOnTimeout(first, SEARCH_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS)
          .thenAccept(this::use);
    }
    return choice;
  }

  private void use(Node node) {
    current.set(node);
    next = after(node);
  }

  /**
   * Tries {@code count} nodes starting at {@code node}, and completes {@code found} with the first that
   * connects. Each attempt starts when the previous one fails or its head start ends. The returned future
   * completes when all attempts have ended.
   */
  private CompletableFuture<Void> connectAny(Node node, int count, CompletableFuture<Node> found) {
    if (count == 0 || found.isDone()) {
      return CompletableFuture.completedFuture(null);
    }
    reconnect(node.channel);
    CompletableFuture<Void> attempt = connected(node.channel).thenAccept(isConnected -> {
      if (isConnected) {
        found.complete(node);
      }
    });
    CompletableFuture<Void> others = attempt
        .copy()
        .completeOnTimeout(null, HEAD_START.toMillis(), TimeUnit.MILLISECONDS)
        .thenCompose(next -> connectAny(after(node), count - 1, found));
    return CompletableFuture.allOf(attempt, others);
  }

  /** Starts connecting; the result says whether that succeeded. */
  private static CompletableFuture<Boolean> connected(ManagedChannel node) {
    ConnectivityState state = node.getState(true);
    return switch (state) {
      case READY -> CompletableFuture.completedFuture(true);
      case TRANSIENT_FAILURE, SHUTDOWN -> CompletableFuture.completedFuture(false);
      case IDLE, CONNECTING -> {
        CompletableFuture<Void> changed = new CompletableFuture<>();
        node.notifyWhenStateChanged(state, () -> changed.complete(null));
        yield changed.thenCompose(ignored -> connected(node));
      }
    };
  }

  /** Resets grpc-java's reconnect backoff, because this client applies its own. */
  static void reconnect(ManagedChannel node) {
    if (node.getState(false) == ConnectivityState.TRANSIENT_FAILURE) {
      node.enterIdle();
    }
  }

  @Override
  public String authority() {
    return currentChannel().authority();
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    Node node = current.get();
    ManagedChannel channel = node.channel;
    return new SimpleForwardingClientCall<>(channel.newCall(method, options)) {
      @Override
      public void start(Listener<R> listener, Metadata headers) {
        super.start(
            new SimpleForwardingClientCallListener<>(listener) {
              @Override
              public void onHeaders(Metadata headers) {
                alive = channel;
                applyHeaders(node, headers);
                super.onHeaders(headers);
              }

              @Override
              public void onClose(Status status, Metadata trailers) {
                // A trailers-only response carries its headers here.
                applyHeaders(node, trailers);
                super.onClose(status, trailers);
              }
            },
            headers);
      }
    };
  }

  /** Cancels all calls and closes the channels, waiting up to a second for them to terminate. */
  void close() {
    List<ManagedChannel> channels;
    synchronized (this) {
      closed = true;
      channels = Stream.concat(all.stream().map(node -> node.channel), replaced.stream()).toList();
    }
    channels.forEach(ManagedChannel::shutdownNow);
    long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(1);
    try {
      for (ManagedChannel channel : channels) {
        channel.awaitTermination(end - System.nanoTime(), TimeUnit.NANOSECONDS);
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }
}
