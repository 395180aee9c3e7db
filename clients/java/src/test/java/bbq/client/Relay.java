package bbq.client;

import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Parser;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Grpc;
import io.grpc.HandlerRegistry;
import io.grpc.InsecureServerCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCredentials;
import io.grpc.ServerMethodDefinition;
import io.grpc.ServerTransportFilter;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;

/**
 * A gRPC proxy in front of the real server. It records calls, and lets a test hold or fail them.
 */
final class Relay extends HandlerRegistry implements AutoCloseable {
  private static final MethodDescriptor.Marshaller<byte[]> BYTES =
      new MethodDescriptor.Marshaller<>() {
        @Override
        public InputStream stream(byte[] message) {
          return new ByteArrayInputStream(message);
        }

        @Override
        public byte[] parse(InputStream stream) {
          try {
            return stream.readAllBytes();
          } catch (IOException error) {
            throw new UncheckedIOException(error);
          }
        }
      };

  final AtomicInteger openConnections = new AtomicInteger();
  private final Queue<Call> calls = new ConcurrentLinkedQueue<>();

  /** By method, what to do instead of forwarding a call. */
  private final Map<String, Consumer<Call>> rules = new ConcurrentHashMap<>();

  private final List<io.grpc.Server> listeners = new ArrayList<>();
  private final Profile profile = Fixtures.server().profile();
  private final ManagedChannel upstream =
      Grpc.newChannelBuilder(
              Endpoint.parse(profile.url()).authority(), new Certificates(profile).current())
          .proxyDetector(address -> null)
          .build();
  private int port;

  Relay() throws IOException {
    this(InsecureServerCredentials.create());
  }

  Relay(ServerCredentials credentials) throws IOException {
    listen(credentials);
  }

  int port() {
    return port;
  }

  String url() {
    return "http://127.0.0.1:" + port;
  }

  Client client() {
    return Client.connect(Profile.of(url(), null, null));
  }

  Client client(ClientOptions options) {
    return Client.connect(Profile.of(url(), null, null), options);
  }

  List<Call> calls(String method) {
    return calls.stream().filter(call -> call.method().equals(method)).toList();
  }

  /** From now on, the calls of this method wait in the returned queue for the test. */
  BlockingQueue<Call> hold(String method) {
    BlockingQueue<Call> held = new LinkedBlockingQueue<>();
    rules.put(method, held::add);
    return held;
  }

  /** Handles the next call of this method, and forwards later ones. */
  void once(String method, Consumer<Call> action) {
    rules.put(
        method,
        call -> {
          pass(method);
          action.accept(call);
        });
  }

  void pass(String method) {
    rules.remove(method);
  }

  /** Sends GOAWAY on all connections, whose calls go on, and accepts new ones on the same port. */
  void goAway(ServerCredentials credentials) throws IOException {
    listeners.forEach(io.grpc.Server::shutdown);
    listen(credentials);
  }

  @Override
  public void close() {
    listeners.forEach(io.grpc.Server::shutdownNow);
    upstream.shutdownNow();
  }

  private void listen(ServerCredentials credentials) throws IOException {
    ServerTransportFilter counter =
        new ServerTransportFilter() {
          @Override
          public Attributes transportReady(Attributes attributes) {
            openConnections.incrementAndGet();
            return attributes;
          }

          @Override
          public void transportTerminated(Attributes attributes) {
            openConnections.decrementAndGet();
          }
        };
    io.grpc.Server listener =
        Grpc.newServerBuilderForPort(port, credentials)
            .fallbackHandlerRegistry(this)
            .addTransportFilter(counter)
            .permitKeepAliveTime(1, TimeUnit.SECONDS)
            .build()
            .start();
    listeners.add(listener);
    port = listener.getPort();
  }

  @Override
  public ServerMethodDefinition<?, ?> lookupMethod(String name, String authority) {
    MethodDescriptor<byte[], byte[]> method =
        MethodDescriptor.newBuilder(BYTES, BYTES)
            .setFullMethodName(name)
            .setType(MethodDescriptor.MethodType.SERVER_STREAMING)
            .build();
    return ServerMethodDefinition.create(
        method,
        (downstream, headers) -> {
          downstream.request(1);
          return new Call(downstream, headers);
        });
  }

  /** One call of a client. */
  final class Call extends ServerCall.Listener<byte[]> {
    private final ServerCall<byte[], byte[]> downstream;
    private final Metadata headers;
    private volatile byte[] request;
    private volatile ClientCall<byte[], byte[]> forwarded;

    private Call(ServerCall<byte[], byte[]> downstream, Metadata headers) {
      this.downstream = downstream;
      this.headers = headers;
    }

    String method() {
      return downstream.getMethodDescriptor().getBareMethodName();
    }

    String authority() {
      return downstream.getAuthority();
    }

    String header(String name) {
      return headers.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
    }

    <T> T request(Parser<T> parser) {
      try {
        return parser.parseFrom(request);
      } catch (InvalidProtocolBufferException error) {
        throw new AssertionError(error);
      }
    }

    void fail(StatusRuntimeException error) {
      downstream.close(
          error.getStatus(), Objects.requireNonNullElseGet(error.getTrailers(), Metadata::new));
    }

    /** Answers a unary call in the server's place. */
    void answer(com.google.protobuf.Message response) {
      downstream.sendHeaders(new Metadata());
      downstream.sendMessage(response.toByteArray());
      downstream.close(Status.OK, new Metadata());
    }

    void forward() {
      send(
          new ClientCall.Listener<>() {
            @Override
            public void onHeaders(Metadata answer) {
              downstream.sendHeaders(answer);
            }

            @Override
            public void onMessage(byte[] response) {
              downstream.sendMessage(response);
            }

            @Override
            public void onClose(Status status, Metadata trailers) {
              downstream.close(status, trailers);
            }
          });
    }

    /** Lets the server apply the call, and then answers like a proxy that has lost the server. */
    void loseAnswer() {
      send(
          new ClientCall.Listener<>() {
            @Override
            public void onClose(Status status, Metadata trailers) {
              fail(Status.UNAVAILABLE.asRuntimeException());
            }
          });
    }

    private void send(ClientCall.Listener<byte[]> listener) {
      Metadata token = new Metadata();
      token.put(Authorization.HEADER, "Bearer " + profile.token());
      forwarded = upstream.newCall(downstream.getMethodDescriptor(), CallOptions.DEFAULT);
      forwarded.start(listener, token);
      forwarded.request(Integer.MAX_VALUE);
      forwarded.sendMessage(request);
      forwarded.halfClose();
    }

    @Override
    public void onMessage(byte[] message) {
      request = message;
      calls.add(this);
      rules.getOrDefault(method(), Call::forward).accept(this);
    }
  }
}
