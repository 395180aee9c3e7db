package bbq.client;

import bbq.v1.TransactRequest;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.MessageOrBuilder;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Repeats the namespace of each request in the header {@code bbq-namespace}, by which a proxy can
 * choose a cluster.
 *
 * <p>The headers depend on the request, so a call starts only when it has one. Every method of the
 * server takes exactly one request.
 */
final class Namespaces implements ClientInterceptor {
  private static final Metadata.Key<String> HEADER =
      Metadata.Key.of("bbq-namespace", Metadata.ASCII_STRING_MARSHALLER);

  /** Anything else may be illegal in a header, and the server rejects the name anyway. */
  private static final Pattern NAMESPACE = Pattern.compile("([A-Za-z0-9._-]{1,128})/");

  /** The fields of requests that hold the name of a queue or topic, or its beginning. */
  private static final List<String> NAME_FIELDS = List.of("queue", "topic", "prefix");

  /**
   * Requests such as GetQueueRequest call that field {@code name}. So does a token, which is no
   * queue.
   */
  private static final List<String> TYPES_WITH_NAME =
      List.of("QueueRequest", "TopicRequest", "ScheduleRequest");

  /** Returns the namespace that a request names, or an empty string. */
  static String of(MessageOrBuilder request) {
    Matcher matcher = NAMESPACE.matcher(name(request));
    return matcher.lookingAt() ? matcher.group(1) : "";
  }

  private static String name(MessageOrBuilder request) {
    if (request instanceof TransactRequest transaction) {
      return transaction.getAcksCount() > 0
          ? transaction.getAcks(0).getQueue()
          : transaction.getPublishesCount() > 0 ? name(transaction.getPublishes(0)) : "";
    }
    Descriptor type = request.getDescriptorForType();
    boolean hasName = TYPES_WITH_NAME.stream().anyMatch(type.getName()::endsWith);
    for (String fieldName : hasName ? List.of("name") : NAME_FIELDS) {
      FieldDescriptor field = type.findFieldByName(fieldName);
      if (field != null && request.getField(field) instanceof String name && !name.isEmpty()) {
        return name;
      }
    }
    return "";
  }

  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(
      MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return new DeferredCall<>(next.newCall(method, options));
  }

  private static final class DeferredCall<Q, R> extends SimpleForwardingClientCall<Q, R> {
    private Listener<R> listener;
    private Metadata headers;

    /** The number of responses that were requested before the start. */
    private int requested;

    private volatile boolean isStarted;

    DeferredCall(ClientCall<Q, R> call) {
      super(call);
    }

    @Override
    public void start(Listener<R> responses, Metadata initial) {
      listener = responses;
      headers = initial;
    }

    @Override
    public void request(int messages) {
      if (isStarted) {
        super.request(messages);
      } else {
        requested += messages;
      }
    }

    @Override
    public void sendMessage(Q request) {
      String namespace = of((MessageOrBuilder) request);
      if (!namespace.isEmpty()) {
        headers.put(HEADER, namespace);
      }
      super.start(listener, headers);
      isStarted = true;
      if (requested > 0) {
        super.request(requested);
      }
      super.sendMessage(request);
    }
  }
}
