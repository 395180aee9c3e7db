package bbq.client;

import bbq.v1.WatchStatsResponse;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.Status;
import java.time.Duration;

/**
 * A channel for the generated blocking stubs that gives unary calls the client's deadline and
 * retries. Streams get no deadline, and their heartbeats are filtered out.
 */
final class RetryingChannel extends Channel {
  private final Connection connection;
  private final Duration timeout;

  RetryingChannel(Connection connection, Duration timeout) {
    this.connection = connection;
    this.timeout = timeout;
  }

  @Override
  public String authority() {
    return connection.url();
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    if (method.getType() == MethodType.UNARY) {
      return new UnaryCall<>(method, options);
    }
    Deadline deadline = Waits.deadline(timeout);
    connection.waitUntilConnected(deadline);
    return new Stream<>(
        connection.withHeaders(connection.connect(deadline)).newCall(method, options));
  }

  /** Runs the whole call, with its retries, on the stub's thread in {@code halfClose}. */
  private final class UnaryCall<Q, R> extends ClientCall<Q, R> {
    private final MethodDescriptor<Q, R> method;
    private final CallOptions options;
    private Listener<R> listener;
    private Q request;

    UnaryCall(MethodDescriptor<Q, R> method, CallOptions options) {
      this.method = method;
      this.options = options;
    }

    @Override
    public void start(Listener<R> stub, Metadata headers) {
      listener = stub;
    }

    @Override
    public void sendMessage(Q message) {
      request = message;
    }

    @Override
    public void halfClose() {
      Deadline deadline =
          options.getDeadline() == null ? Waits.deadline(timeout) : options.getDeadline();
      try {
        R response = connection.unary(method, request, deadline);
        listener.onHeaders(new Metadata());
        listener.onMessage(response);
        listener.onClose(Status.OK, new Metadata());
      } catch (CallException error) {
        Status status =
            Status.fromCode(error.code()).withDescription(error.getMessage()).withCause(error);
        listener.onClose(status, new Metadata());
      }
    }

    @Override
    public void request(int messages) {
      // The single response is delivered without flow control.
    }

    @Override
    public void cancel(String message, Throwable cause) {
      // Nothing to cancel: the call has finished by the time halfClose returns.
    }
  }

  private static final class Stream<Q, R> extends SimpleForwardingClientCall<Q, R> {
    Stream(ClientCall<Q, R> call) {
      super(call);
    }

    @Override
    public void start(Listener<R> listener, Metadata headers) {
      super.start(
          new SimpleForwardingClientCallListener<>(listener) {
            @Override
            public void onMessage(R message) {
              if (message.equals(WatchStatsResponse.getDefaultInstance())) {
                request(1);
              } else {
                super.onMessage(message);
              }
            }
          },
          headers);
    }
  }
}
