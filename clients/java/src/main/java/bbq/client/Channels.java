package bbq.client;

import static java.util.concurrent.TimeUnit.SECONDS;

import bbq.v1.AdminServiceGrpc;
import bbq.v1.GetServerRequest;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ConnectivityState;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * The gRPC channel that gets a client's calls, and the choice of its address.
 *
 * <p>Invariants: there is one channel at a time, though calls on an earlier one may finish. A
 * channel that fails to connect is closed, so the next one reads the certificates again and gRPC's
 * own reconnect backoff never applies. Only the profile's addresses are dialled, unless it asks for
 * discovery.
 */
final class Channels {
  /** From the first packet to the server's SETTINGS. */
  private static final Duration HANDSHAKE_TIMEOUT = Duration.ofSeconds(5);

  /**
   * The same for a client's first connection to its only address. A cold JVM loads TLS meanwhile.
   */
  private static final Duration FIRST_HANDSHAKE_TIMEOUT = Duration.ofSeconds(10);

  /**
   * How long all callers share a failure to connect, so that many cause no more attempts than one.
   */
  private static final Duration FAILURE_SHARED = Duration.ofMillis(100);

  /** The least that grpc-java allows. With the timeout, a silent connection is left after 13 s. */
  private static final long KEEP_ALIVE_SECONDS = 10;

  private static final long KEEP_ALIVE_TIMEOUT_SECONDS = 3;

  /** Below the time after which NATs and load balancers forget an idle connection. */
  private static final long IDLE_SECONDS = 180;

  /** The server's responses stay below 4 MiB unless a single message is larger. */
  private static final int RESPONSE_BYTES_MAX = 64 * 1024 * 1024;

  /** The response header that lists a cluster's nodes, as comma-separated {@code host:port}. */
  private static final Metadata.Key<String> NODES =
      Metadata.Key.of("bbq-nodes", Metadata.ASCII_STRING_MARSHALLER);

  private static final int DISCOVERED_MAX = 16;

  /**
   * One of an endpoint's addresses. gRPC would wait 30 s for a silent one before it tried the next.
   */
  private record Address(Endpoint endpoint, String target) {}

  private final List<Endpoint> configured;

  /** Null if the profile has no https URL. */
  private final Certificates certificates;

  private final boolean discovers;

  /** The configured endpoints, followed by the discovered ones. */
  private volatile List<Endpoint> endpoints;

  private volatile String nodesHeader = "";

  /** Null once it has been left. */
  private volatile ManagedChannel current;

  /** The channels that have not terminated. */
  private final Set<ManagedChannel> open = new HashSet<>();

  /** The addresses as of the last lookup, and the one that connected last. */
  private volatile List<Address> addresses = List.of();

  private volatile Address lastConnected;

  /** The pass over all addresses that is running, or that has just failed. */
  private CompletableFuture<ManagedChannel> connecting;

  private volatile CallException failure;
  private boolean isClosed;

  Channels(Profile profile, List<Endpoint> configured) {
    this.configured = configured;
    endpoints = configured;
    certificates =
        configured.stream().anyMatch(Endpoint::isSecure) ? new Certificates(profile) : null;
    // Without TLS, nothing would authenticate the other nodes.
    discovers = profile.discovery() && configured.get(0).isSecure();
  }

  /** Returns the current channel if it is connected, else null. */
  ManagedChannel ready() {
    ManagedChannel channel = current;
    return channel != null && channel.getState(false) == ConnectivityState.READY ? channel : null;
  }

  /** Returns why the latest attempt to connect failed, unless it succeeded. */
  Optional<CallException> failure() {
    return Optional.ofNullable(failure);
  }

  /** Tries each address once, until one connects. Concurrent callers share the attempts. */
  synchronized CompletableFuture<ManagedChannel> connect() {
    if (connecting == null) {
      CompletableFuture<ManagedChannel> pass = new CompletableFuture<>();
      connecting = pass;
      Threads.run(() -> {
        try {
          ManagedChannel channel = tryAddresses();
          failure = null;
          endPass();
          pass.complete(channel);
        } catch (RuntimeException | Error error) {
          Threads.reportFatalCause(error);
          Threads.after(FAILURE_SHARED, this::endPass);
          pass.completeExceptionally(error);
        }
      });
    }
    return connecting;
  }

  private synchronized void endPass() {
    connecting = null;
  }

  /** Leaves {@code channel} after a failed call, if there is another address to go to. */
  void moveOn(ManagedChannel channel) {
    if (endpoints.size() > 1 || addresses.size() > 1) {
      abandon(channel);
    }
  }

  /** Leaves {@code channel}, so that the next call connects to the next address. */
  synchronized void abandon(ManagedChannel channel) {
    if (channel == current) {
      current = null;
    }
    channel.shutdown();
  }

  /** Closes each channel when its calls have ended, and returns them. */
  synchronized List<ManagedChannel> shutDown() {
    isClosed = true;
    open.forEach(this::abandon);
    return List.copyOf(open);
  }

  private ManagedChannel tryAddresses() {
    List<CallException> errors = new ArrayList<>();
    // A channel is idle after a GOAWAY or a lost connection, and can connect again.
    ManagedChannel idle = current;
    if (idle != null && tryChannel(idle, lastConnected, errors)) {
      return idle;
    }
    for (Address address : lookUp(errors)) {
      ManagedChannel channel = open(address);
      if (tryChannel(channel, address, errors)) {
        lastConnected = address;
        current = channel;
        return channel;
      }
    }
    throw mostTelling(errors);
  }

  /** Returns all addresses, with the one that connected last at the end. */
  private List<Address> lookUp(List<CallException> errors) {
    List<Address> found = new ArrayList<>();
    for (Endpoint endpoint : endpoints) {
      try {
        endpoint.targets().forEach(target -> found.add(new Address(endpoint, target)));
      } catch (UnknownHostException unknown) {
        Status status =
            Status.UNAVAILABLE.withDescription("cannot resolve the name").withCause(unknown);
        errors.add(CallException.connecting(endpoint.url(), status));
        failure = mostTelling(errors);
      }
    }
    Collections.rotate(found, -(found.indexOf(lastConnected) + 1));
    addresses = found;
    return found;
  }

  private boolean tryChannel(ManagedChannel channel, Address address, List<CallException> errors) {
    boolean isFirst = lastConnected == null && addresses.size() == 1;
    Status status = handshake(channel, isFirst ? FIRST_HANDSHAKE_TIMEOUT : HANDSHAKE_TIMEOUT);
    if (!status.isOk()) {
      Threads.reportFatalCause(status.getCause());
      abandon(channel);
      errors.add(CallException.connecting(address.endpoint().url(), status));
      failure = mostTelling(errors);
    }
    return status.isOk();
  }

  /** A TLS error says more than a refusal, because it proves that a server is there. */
  private static CallException mostTelling(List<CallException> errors) {
    return errors.stream()
        .filter(CallException::needsPerson)
        .findFirst()
        .orElse(errors.get(errors.size() - 1));
  }

  private ManagedChannel open(Address address) {
    ManagedChannel channel;
    try {
      channel = build(address);
    } catch (RuntimeException error) {
      throw new CallException(
              Status.Code.FAILED_PRECONDITION,
              "grpc-java cannot build a channel: "
                  + error
                  + "; if this is a fat jar, its build must merge the files in META-INF/services")
          .unsent();
    }
    synchronized (this) {
      if (isClosed) {
        channel.shutdownNow();
        throw CallException.closed("client");
      }
      open.removeIf(ManagedChannel::isTerminated);
      open.add(channel);
    }
    return channel;
  }

  private ManagedChannel build(Address address) {
    Endpoint endpoint = address.endpoint();
    ChannelCredentials credentials =
        endpoint.isSecure() ? certificates.current() : InsecureChannelCredentials.create();
    ManagedChannelBuilder<?> builder =
        Grpc.newChannelBuilder(address.target(), credentials)
            .overrideAuthority(endpoint.authority())
            // On gRPC's own threads, a fatal error would end a stream's callbacks unnoticed.
            .executor(Threads::run)
            .proxyDetector(target -> null)
            .keepAliveTime(KEEP_ALIVE_SECONDS, SECONDS)
            .keepAliveTimeout(KEEP_ALIVE_TIMEOUT_SECONDS, SECONDS)
            .idleTimeout(IDLE_SECONDS, SECONDS)
            .maxInboundMessageSize(RESPONSE_BYTES_MAX);
    return (discovers ? builder.intercept(new Discovery()) : builder).build();
  }

  /** Connects a channel. Unlike a call that waits for ready, it gives up at the first failure. */
  private static Status handshake(ManagedChannel channel, Duration timeout) {
    Deadline deadline = Waits.deadline(timeout);
    ConnectivityState state = channel.getState(true);
    while (state == ConnectivityState.IDLE || state == ConnectivityState.CONNECTING) {
      CompletableFuture<Void> changed = new CompletableFuture<>();
      channel.notifyWhenStateChanged(state, () -> changed.complete(null));
      if (!Waits.untilDone(changed, deadline)) {
        return Status.UNAVAILABLE.withDescription(
            "no answer within " + timeout.toSeconds() + " s; is the server running there?");
      }
      state = channel.getState(false);
      if (state == ConnectivityState.IDLE) {
        return Status.UNAVAILABLE.withDescription("the server closed the connection at once");
      }
    }
    if (state == ConnectivityState.READY) {
      return Status.OK;
    }
    try {
      // Only a call reveals why the channel could not connect. It fails without being sent.
      AdminServiceGrpc.newBlockingStub(channel)
          .withDeadline(Waits.deadline(timeout))
          .getServer(GetServerRequest.getDefaultInstance());
      return Status.OK;
    } catch (StatusRuntimeException error) {
      return error.getStatus();
    }
  }

  /** Replaces the discovered endpoints with those in the headers of a response. */
  private void discover(Metadata headers) {
    String nodes = headers.get(NODES);
    if (nodes != null && !nodes.equals(nodesHeader)) {
      nodesHeader = nodes;
      Stream<Endpoint> discovered =
          Arrays.stream(nodes.split(",")).limit(DISCOVERED_MAX).flatMap(Channels::endpointIfValid);
      endpoints = Stream.concat(configured.stream(), discovered).distinct().toList();
    }
  }

  private static Stream<Endpoint> endpointIfValid(String address) {
    try {
      return Stream.of(Endpoint.parse("https://" + address.strip()));
    } catch (ProfileException invalid) {
      return Stream.empty();
    }
  }

  private final class Discovery implements ClientInterceptor {
    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(
        MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
        @Override
        public void start(Listener<R> listener, Metadata requestHeaders) {
          super.start(
              new SimpleForwardingClientCallListener<>(listener) {
                @Override
                public void onHeaders(Metadata headers) {
                  discover(headers);
                  super.onHeaders(headers);
                }

                @Override
                public void onClose(Status status, Metadata trailers) {
                  // A trailers-only response has its headers here.
                  discover(trailers);
                  super.onClose(status, trailers);
                }
              },
              requestHeaders);
        }
      };
    }
  }
}
