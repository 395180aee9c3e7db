package bbq.client;

import bbq.v1.AckRequest;
import bbq.v1.AckResponse;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.CreateQueueRequest;
import bbq.v1.CreateQueueResponse;
import bbq.v1.ExtendRequest;
import bbq.v1.ExtendResponse;
import bbq.v1.NackRequest;
import bbq.v1.NackResponse;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.PublishResult;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiptFailureReason;
import bbq.v1.ReceiveRequest;
import bbq.v1.ReceiveResponse;
import bbq.v1.SubscribeRequest;
import bbq.v1.SubscribeResponse;
import bbq.v1.TransactRequest;
import bbq.v1.TransactResponse;
import com.google.protobuf.Any;
import com.google.protobuf.Timestamp;
import com.google.rpc.ErrorInfo;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.InsecureServerCredentials;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerCredentials;
import io.grpc.ServerInterceptor;
import io.grpc.ServerStreamTracer;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.TlsServerCredentials;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Objects;
import java.util.Queue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;

/**
 * A fake server on loopback that records requests and fails them as the test configures. Plaintext by
 * default.
 */
final class Server extends QueueServiceGrpc.QueueServiceImplBase implements AutoCloseable {
  /** The duration of its leases. */
  static final Duration LEASE = Duration.ofSeconds(4);

  /** The bodies of each Publish call, in arrival order. */
  final Queue<List<String>> publishes = new ConcurrentLinkedQueue<>();
  /** The {@code request_sequence/first_unconfirmed_sequence} of each Publish call. */
  final Queue<String> calls = new ConcurrentLinkedQueue<>();
  /** All published messages, and the traces of their calls. */
  final Queue<bbq.v1.Message> messages = new ConcurrentLinkedQueue<>();
  final Queue<String> traces = new ConcurrentLinkedQueue<>();
  final Queue<TransactRequest> transactions = new ConcurrentLinkedQueue<>();
  /** The errors of the next publishes and transactions, in order. They succeed once it is empty. */
  final Queue<Throwable> failures = new ConcurrentLinkedQueue<>();
  /** If set, subscriptions are put here for the test to drive. */
  BlockingQueue<ServerStream> streams;
  /** If set, publishes are put here for the test to complete. */
  volatile BlockingQueue<PublishCall> unansweredPublishes;
  /** The method and the namespace header of each call. */
  final Queue<String> namespaces = new ConcurrentLinkedQueue<>();
  /** If set, transactions are put here for the test to complete. */
  BlockingQueue<TransactCall> unansweredTransactions;
  final BlockingQueue<AckRequest> acks = new LinkedBlockingQueue<>();
  final BlockingQueue<NackRequest> nacks = new LinkedBlockingQueue<>();
  final BlockingQueue<ExtendRequest> extensions = new LinkedBlockingQueue<>();
  /** The requests that ended a session. */
  final BlockingQueue<SubscribeRequest> leaves = new LinkedBlockingQueue<>();
  /** If set, Receive calls get no response, and this opens when one arrives. */
  volatile CountDownLatch polled;
  /** Whether Extend calls get no response. */
  volatile boolean ignoresExtensions;
  /** The failures in every response to Extend. */
  volatile List<ReceiptFailure> extendFailures = List.of();
  /** The errors of the next Ack calls, in order. */
  final Queue<Throwable> ackFailures = new ConcurrentLinkedQueue<>();
  /** How far the server's wall clock is ahead. */
  Duration ahead = Duration.ZERO;
  /** The seconds until the deadline of each Ack call. */
  final Queue<Long> ackSeconds = new ConcurrentLinkedQueue<>();
  /** Opens when the first publish arrives. */
  final CountDownLatch arrived = new CountDownLatch(1);
  /** Counts the client's liveness probes. */
  final Semaphore probes = new Semaphore(0);
  /** Publishes and acks block until this opens. */
  final CountDownLatch gate;
  /** Which publishes are rejected, and with which error. */
  Predicate<List<String>> refuses = bodies -> false;
  Status.Code code = Status.Code.INVALID_ARGUMENT;
  String reason = "INVALID_FIELD";
  /** Whether all receipts are rejected. */
  boolean stale;
  /** Whether Nack calls fail as a whole. */
  volatile boolean unanswered;
  /** How many Subscribe calls fail as if the server were draining. */
  final AtomicInteger refusals = new AtomicInteger();
  /** The authorization header of the last call. */
  volatile String authorization;
  private long sequence;
  private final io.grpc.Server server;

  /** Accepts every CreateQueue call. */
  private static final class Queues extends AdminServiceGrpc.AdminServiceImplBase {
    @Override
    public void createQueue(CreateQueueRequest request, StreamObserver<CreateQueueResponse> answer) {
      answer(answer, CreateQueueResponse.getDefaultInstance());
    }
  }

  /** Unlike an interceptor, this also sees the calls to unknown services. */
  private final class ProbeCounter extends ServerStreamTracer.Factory {
    @Override
    public ServerStreamTracer newServerStreamTracer(String method, Metadata headers) {
      if (headers.containsKey(Metadata.Key.of("bbq-probe", Metadata.ASCII_STRING_MARSHALLER))) {
        probes.release();
      }
      return new ServerStreamTracer() {};
    }
  }

  /** {@code timeLeft} is the time from the call's arrival to its deadline. */
  record PublishCall(PublishRequest request, Duration timeLeft, StreamObserver<PublishResponse> answer) {
    /** Numbers the messages from 1. */
    void confirm() {
      PublishResponse.Builder response = PublishResponse.newBuilder();
      for (int sequence = 1; sequence <= request.getMessagesCount(); sequence++) {
        response.addResultsBuilder().setSequence(sequence);
      }
      Server.answer(answer, response.build());
    }
  }

  record TransactCall(TransactRequest request, StreamObserver<TransactResponse> answer) {
    void confirm() {
      TransactResponse.Builder response = TransactResponse.newBuilder();
      for (int sequence = 1; sequence <= request.getPublishesCount(); sequence++) {
        response.addPublishesBuilder().addResultsBuilder().setSequence(sequence);
      }
      Server.answer(answer, response.build());
    }
  }

  /** A subscription's stream, from the server's side. */
  record ServerStream(SubscribeRequest request, StreamObserver<SubscribeResponse> answer) {
    /** Delivers one message per receipt, with the receipt as its body. */
    void deliver(String... receipts) {
      deliver(Duration.ofHours(1), receipts);
    }

    void deliver(Duration lease, String... receipts) {
      SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
      for (String receipt : receipts) {
        response.addDeliveries(delivery(receipt, lease));
      }
      answer.onNext(response.build());
    }

    /** Delivers at-most-once messages, one per response, whose bodies count from 0. */
    void deliverAtMostOnce(int count) {
      for (int i = 0; i < count; i++) {
        SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
        response.addDeliveriesBuilder().setMessage(Message.of(String.valueOf(i)).wire());
        answer.onNext(response.build());
      }
    }

    /** Reports these leases as lost. */
    void lose(String... receipts) {
      lose(ReceiptFailureReason.RECEIPT_FAILURE_REASON_SUPERSEDED, receipts);
    }

    void lose(ReceiptFailureReason reason, String... receipts) {
      SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
      for (String receipt : receipts) {
        response.addLostBuilder().setReceipt(receipt).setReason(reason);
      }
      answer.onNext(response.build());
    }

    void end(Status status) {
      answer.onError(status.asRuntimeException());
    }
  }

  private Server(CountDownLatch gate, ServerCredentials credentials) throws IOException {
    this.gate = gate;
    var builder = Grpc.newServerBuilderForPort(0, credentials).addService(this).addService(new Queues())
        .addStreamTracerFactory(new ProbeCounter());
    // By default, grpc-java's server treats a ping every 10 s as abuse.
    builder.intercept(new ServerInterceptor() {
      @Override
      public <Q, R> ServerCall.Listener<Q> interceptCall(
          ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        authorization = headers.get(Authorization.HEADER);
        namespaces.add(call.getMethodDescriptor().getBareMethodName() + " "
            + headers.get(Metadata.Key.of("bbq-namespace", Metadata.ASCII_STRING_MARSHALLER)));
        String trace = headers.get(Metadata.Key.of("traceparent", Metadata.ASCII_STRING_MARSHALLER));
        if (trace != null) {
          traces.add(trace);
        }
        return next.startCall(call, headers);
      }
    });
    server = builder.permitKeepAliveTime(1, TimeUnit.SECONDS).build().start();
  }

  static Server open() throws IOException {
    return new Server(new CountDownLatch(0), InsecureServerCredentials.create());
  }

  static Server gated() throws IOException {
    return new Server(new CountDownLatch(1), InsecureServerCredentials.create());
  }

  /** Returns a server whose subscriptions the test drives. */
  static Server scripted() throws IOException {
    Server server = open();
    server.streams = new LinkedBlockingQueue<>();
    return server;
  }

  /** Takes the next item, and fails if none arrives in time. */
  static <T> T takeNext(BlockingQueue<T> all) throws InterruptedException {
    return Objects.requireNonNull(all.poll(60, TimeUnit.SECONDS), "nothing came");
  }

  /** Returns a TLS server with this certificate from the test resources. */
  static Server secure(String name) throws IOException {
    return new Server(
        new CountDownLatch(0), TlsServerCredentials.create(stream(name + ".pem"), stream(name + ".key")));
  }

  /** Like {@link #secure}, and requires that same certificate from clients. */
  static Server mutual(String name) throws IOException {
    var tls = TlsServerCredentials.newBuilder().keyManager(stream(name + ".pem"), stream(name + ".key"))
        .trustManager(stream(name + ".pem"));
    return new Server(new CountDownLatch(0), tls.clientAuth(TlsServerCredentials.ClientAuth.REQUIRE).build());
  }

  private static InputStream stream(String name) throws IOException {
    return new ByteArrayInputStream(pem(name).getBytes(StandardCharsets.UTF_8));
  }

  /** Reads a test-only certificate or key from the resources. */
  static String pem(String name) throws IOException {
    try (InputStream file = Server.class.getResourceAsStream(name)) {
      return new String(file.readAllBytes(), StandardCharsets.UTF_8);
    }
  }

  int port() {
    return server.getPort();
  }

  Client client() {
    return Client.connect(Profile.of("http://127.0.0.1:" + port(), null, null));
  }

  @Override
  public void publish(PublishRequest request, StreamObserver<PublishResponse> answer) {
    if (unansweredPublishes != null) {
      Duration left = Duration.ofSeconds(Context.current().getDeadline().timeRemaining(TimeUnit.SECONDS));
      unansweredPublishes.add(new PublishCall(request, left, answer));
      return;
    }
    List<String> bodies =
        request.getMessagesList().stream().map(message -> message.getBody().toStringUtf8()).toList();
    publishes.add(bodies);
    messages.addAll(request.getMessagesList());
    calls.add(request.getRequestSequence() + "/" + request.getFirstUnconfirmedSequence());
    arrived.countDown();
    pass();
    Throwable failure = failures.poll();
    if (failure != null) {
      answer.onError(failure);
      return;
    }
    if (refuses.test(bodies)) {
      answer.onError(rejection());
      return;
    }
    PublishResponse.Builder response = PublishResponse.newBuilder();
    synchronized (this) {
      bodies.forEach(body -> response.addResults(PublishResult.newBuilder().setSequence(++sequence)));
    }
    answer(answer, response.build());
  }

  @Override
  public void transact(TransactRequest request, StreamObserver<TransactResponse> answer) {
    transactions.add(request);
    if (unansweredTransactions != null) {
      unansweredTransactions.add(new TransactCall(request, answer));
      return;
    }
    Throwable failure = failures.poll();
    if (failure != null) {
      answer.onError(failure);
      return;
    }
    new TransactCall(request, answer).confirm();
  }

  @Override
  public void subscribe(SubscribeRequest request, StreamObserver<SubscribeResponse> answer) {
    if (request.getClosing() && request.getReceiptsCount() == 0) {
      leaves.add(request);
      answer.onCompleted();
      return;
    }
    if (streams != null) {
      // An empty response is a heartbeat. Sending it flushes the headers.
      answer.onNext(SubscribeResponse.getDefaultInstance());
      streams.add(new ServerStream(request, answer));
      return;
    }
    if (refusals.getAndDecrement() > 0) {
      answer.onError(Status.UNAVAILABLE.asRuntimeException());
      return;
    }
    answer.onNext(SubscribeResponse.newBuilder().addDeliveries(delivery()).build());
  }

  @Override
  public void receive(ReceiveRequest request, StreamObserver<ReceiveResponse> answer) {
    if (polled != null) {
      polled.countDown();
      return;
    }
    answer(answer, ReceiveResponse.newBuilder().addDeliveries(delivery()).build());
  }

  @Override
  public void ack(AckRequest request, StreamObserver<AckResponse> answer) {
    Throwable failure = ackFailures.poll();
    if (failure != null) {
      answer.onError(failure);
      return;
    }
    acks.add(request);
    ackSeconds.add(Context.current().getDeadline().timeRemaining(TimeUnit.SECONDS));
    pass();
    answer(answer, AckResponse.newBuilder().addAllFailures(failures(request.getReceiptsList())).build());
  }

  @Override
  public void nack(NackRequest request, StreamObserver<NackResponse> answer) {
    nacks.add(request);
    if (unanswered) {
      answer.onError(Status.INTERNAL.asRuntimeException());
      return;
    }
    answer(answer, NackResponse.newBuilder().addAllFailures(failures(request.getReceiptsList())).build());
  }

  @Override
  public void extend(ExtendRequest request, StreamObserver<ExtendResponse> answer) {
    extensions.add(request);
    if (!ignoresExtensions) {
      answer(answer, ExtendResponse.newBuilder().addAllFailures(extendFailures).build());
    }
  }

  @Override
  public void close() {
    server.shutdownNow();
  }

  private void pass() {
    try {
      gate.await();
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  private StatusRuntimeException rejection() {
    return rejection(code, reason);
  }

  static StatusRuntimeException rejection(Status.Code code, String reason) {
    ErrorInfo info = ErrorInfo.newBuilder().setReason(reason).setDomain("bbq.v1").build();
    return StatusProto.toStatusRuntimeException(
        com.google.rpc.Status.newBuilder().setCode(code.value()).setMessage(reason).addDetails(Any.pack(info))
            .build());
  }

  private List<ReceiptFailure> failures(List<String> receipts) {
    ReceiptFailureReason why = ReceiptFailureReason.RECEIPT_FAILURE_REASON_SUPERSEDED;
    return stale
        ? receipts.stream()
            .map(receipt -> ReceiptFailure.newBuilder().setReceipt(receipt).setReason(why).build()).toList()
        : List.of();
  }

  private bbq.v1.Delivery delivery() {
    long ends = Instant.now().plus(ahead).plus(LEASE).getEpochSecond();
    return delivery("r1", LEASE).toBuilder().setLeaseExpiresAt(Timestamp.newBuilder().setSeconds(ends))
        .build();
  }

  /** Builds a delivery whose body is its receipt. */
  static bbq.v1.Delivery delivery(String receipt, Duration lease) {
    return bbq.v1.Delivery.newBuilder()
        .setReceipt(receipt)
        .setSequence(1)
        .setAttempt(1)
        .setLeaseDuration(Times.wire(lease))
        .setLeaseRemaining(Times.wire(lease))
        .setMessage(Message.of(receipt).wire())
        .build();
  }

  private static <R> void answer(StreamObserver<R> answer, R response) {
    answer.onNext(response);
    answer.onCompleted();
  }
}
