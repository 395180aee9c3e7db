package bbq.client;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ClientStreamTracer;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;

/** Marks a failed call that never left the client and so had no effect. Wraps the original cause. */
final class Unsent extends Exception {
  private static final long serialVersionUID = 1L;

  private Unsent(Throwable cause) {
    super(cause);
  }

  /** Sets this marker as the cause of calls that fail before a transport stream is created for them. */
  static final class Interceptor implements ClientInterceptor {
    @Override
    public <Q,
        R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      SendTracker tracker = new SendTracker();
      return new SimpleForwardingClientCall<>(
          next.newCall(method, options.withStreamTracerFactory(tracker))) {
        @Override
        public void start(Listener<R> listener, Metadata headers) {
          super.start(tracker.marked(listener), headers);
        }
      };
    }
  }

  /** Records whether a transport stream was created for one call. */
  private static final class SendTracker extends ClientStreamTracer.Factory {
    private volatile boolean sent;

    @Override
    public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void streamCreated(Attributes transport, Metadata sentHeaders) {
          sent = true;
        }
      };
    }

    <R> ClientCall.Listener<R> marked(ClientCall.Listener<R> listener) {
      return new SimpleForwardingClientCallListener<>(listener) {
        @Override
        public void onClose(Status status, Metadata trailers) {
          super.onClose(sent
              || status.isOk() ? status : status.withCause(new Unsent(status.getCause())), trailers);
        }
      };
    }
  }
}
