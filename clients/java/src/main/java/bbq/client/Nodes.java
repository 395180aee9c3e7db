package bbq.client;

import bbq.client.Transport.ProbePolicy;
import io.grpc.Metadata;
import java.net.SocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/**
 * Knows the nodes of a server or cluster, and keeps the transport that gets the next call. It retries no
 * calls; {@link Connection} does. Only the timer's thread replaces the transport.
 *
 * <p>Invariants: the transport changes only if it is lost or silent, or if its node cannot reach a leader or
 * leaves the cluster. A silent transport keeps its calls until another one has connected, so a server that
 * was only frozen costs nothing.
 */
final class Nodes implements Dialer.Listener {
  /** The response header that names the leader. It is empty if the node cannot reach one. */
  private static final Metadata.Key<String> LEADER =
      Metadata.Key.of("bbq-leader", Metadata.ASCII_STRING_MARSHALLER);
  /** The response header that lists all nodes, as comma-separated {@code host:port}. */
  private static final Metadata.Key<String> NODES =
      Metadata.Key.of("bbq-nodes", Metadata.ASCII_STRING_MARSHALLER);
  /** The most addresses accepted from that header. */
  private static final int DISCOVERED_MAX = 16;

  private final List<Endpoint> configured;
  private final Sockets sockets;
  private final ScheduledExecutorService timer;
  private final Dialer dialer;
  /** Every transport that has not terminated: connecting, current or retired. */
  private final Set<Transport> transports = ConcurrentHashMap.newKeySet();
  private final Set<CompletableFuture<Transport>> waiters = ConcurrentHashMap.newKeySet();
  /** The profile's nodes, followed by discovered ones. */
  private volatile List<Endpoint> all;
  private volatile String advertised = "";
  /** Null while there is no connection. */
  private volatile Transport current;
  /** The node that was used last, and is therefore tried last. */
  private Endpoint previous;
  /** The transport whose silence has been logged. */
  private Transport reported;
  private volatile boolean closed;

  Nodes(
      String url, List<Endpoint> configured, Sockets sockets, ScheduledExecutorService timer,
      Executor lookups) {
    this.configured = configured;
    this.sockets = sockets;
    this.timer = timer;
    all = configured;
    dialer = new Dialer(url, timer, lookups, sockets, this);
    long tick = Transport.TICK.toNanos();
    timer.scheduleWithFixedDelay(this::tick, tick, tick, TimeUnit.NANOSECONDS);
  }

  /**
   * Returns the transport for a call, connecting if necessary. The future fails when a pass over all nodes
   * has; the caller may ask again at once, because the passes are paced. Cancel it to stop waiting.
   */
  CompletableFuture<Transport> transport() {
    Transport usable = current;
    if (usable != null && usable.isConnected() && !usable.isSilent()) {
      return CompletableFuture.completedFuture(usable);
    }
    CompletableFuture<Transport> waiter = new CompletableFuture<>();
    waiters.add(waiter);
    waiter.whenComplete((transport, error) -> waiters.remove(waiter));
    if (closed) {
      waiter.completeExceptionally(CallException.closed("client"));
    }
    timer.execute(this::update);
    return waiter;
  }

  /** Returns the most telling error of the connection attempts in progress, or null. */
  CallException failure() {
    return dialer.failure();
  }

  /** Returns the current transport, whatever its state, or null. */
  Transport current() {
    return current;
  }

  private void tick() {
    transports.removeIf(Transport::isTerminated);
    ProbePolicy policy = all.size() == 1 ? ProbePolicy.STANDALONE : ProbePolicy.CLUSTER;
    transports.forEach(transport -> transport.tick(policy));
    update();
  }

  /** Serves the waiters from the current transport, or looks for another one while anybody needs it. */
  private void update() {
    if (current != null && !current.isConnected()) {
      current.retire();
      current = null;
    } else if (current != null && current.isSilent() && !current.hasCalls()) {
      current.close();
      current = null;
    }
    if (current != null && !current.isSilent()) {
      dialer.stop();
      reported = null;
      serveWaiters();
    } else if (current != null || !waiters.isEmpty()) {
      List<Endpoint> order = new ArrayList<>(all);
      Collections.rotate(order, -(order.indexOf(previous) + 1));
      dialer.dial(order);
    }
  }

  private void serveWaiters() {
    List.copyOf(waiters).forEach(waiter -> waiter.complete(current));
  }

  @Override
  public Transport newTransport(Endpoint endpoint, SocketAddress address) {
    Transport transport = new Transport(sockets, endpoint, address, this::applyHeaders);
    transports.add(transport);
    if (closed) {
      transport.close();
    }
    return transport;
  }

  @Override
  public void connected(Transport transport) {
    Transport old = current;
    if (old != null && old.isConnected() && !old.isSilent()) {
      transport.close();
    } else {
      current = transport;
      previous = transport.endpoint();
      if (old != null) {
        // Its calls fail, and are retried on the new transport.
        old.abandon();
      }
    }
    serveWaiters();
  }

  @Override
  public void failed(CallException error) {
    if (current != null && current != reported) {
      reported = current;
      Log.warn("the connection to " + current.authority()
          + " is silent, and a new one has failed; still trying both: " + error.getMessage());
    }
    List.copyOf(waiters).forEach(waiter -> waiter.completeExceptionally(error));
  }

  @Override
  public void pauseEnded() {
    update();
  }

  /** Applies the cluster headers of a response, on any thread. */
  private void applyHeaders(Transport transport, Metadata headers) {
    String nodes = headers.get(NODES);
    if (nodes != null && !nodes.equals(advertised) && configured.get(0).scheme() == Endpoint.Scheme.HTTPS) {
      discover(nodes);
    }
    boolean hasNoLeader = "".equals(headers.get(LEADER)) && all.size() > 1;
    if (hasNoLeader || (nodes != null && !all.contains(transport.endpoint()))) {
      transport.retire();
    }
  }

  /** Replaces the previously discovered nodes with those in the {@code bbq-nodes} header. */
  private synchronized void discover(String nodes) {
    Stream<Endpoint> discovered =
        Arrays.stream(nodes.split(",")).limit(DISCOVERED_MAX).flatMap(Nodes::endpointIfValid);
    all = Stream.concat(configured.stream(), discovered).distinct().toList();
    advertised = nodes;
  }

  private static Stream<Endpoint> endpointIfValid(String address) {
    try {
      return Stream.of(Endpoint.parse("https://" + address.strip()));
    } catch (ProfileException invalid) {
      return Stream.empty();
    }
  }

  /** Cancels all calls and closes the transports, waiting up to a second for them to terminate. */
  void close() {
    closed = true;
    List.copyOf(waiters).forEach(waiter -> waiter.completeExceptionally(CallException.closed("client")));
    transports.forEach(Transport::close);
    Deadline deadline = Deadline.after(Duration.ofSeconds(1));
    try {
      for (Transport transport : transports) {
        transport.awaitTermination(deadline.left());
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    sockets.close();
  }
}
