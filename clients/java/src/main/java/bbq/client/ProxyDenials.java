package bbq.client;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.Objects;

/**
 * Adds the method and the remedy to the status of a call that a proxy has denied. The proxy's own
 * answer has neither, and a status does not know its call.
 */
final class ProxyDenials implements ClientInterceptor {
  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(
      MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
      @Override
      public void start(Listener<R> listener, Metadata headers) {
        super.start(
            new SimpleForwardingClientCallListener<>(listener) {
              @Override
              public void onClose(Status status, Metadata trailers) {
                super.onClose(
                    isDenial(status, trailers) ? explained(status, method) : status, trailers);
              }
            },
            headers);
      }
    };
  }

  /** Whether a call has ended with a denial that is not BBQ's. gRPC makes one of HTTP's 403. */
  static boolean isDenial(Status status, Metadata trailers) {
    return status.getCode() == Status.Code.PERMISSION_DENIED
        && CallException.from(status.asRuntimeException(trailers)).reason().isEmpty();
  }

  private static Status explained(Status status, MethodDescriptor<?, ?> method) {
    // For an error page, further lines have its headers and its body.
    String answer =
        Objects.requireNonNullElse(status.getDescription(), "")
            .lines()
            .findFirst()
            .orElse(status.getCode().name());
    return status.withDescription(
        "a proxy denied /%s: %s; allow that method in the proxy's policy"
            .formatted(method.getFullMethodName(), answer));
  }
}
