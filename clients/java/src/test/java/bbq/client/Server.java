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
import io.grpc.HandlerRegistry;
import io.grpc.InsecureServerCredentials;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerCredentials;
import io.grpc.ServerInterceptor;
import io.grpc.ServerMethodDefinition;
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

/** A server over HTTP/2 on loopback, without TLS unless asked for: it refuses what the test says, and keeps what it was asked. */
final class Server extends QueueServiceGrpc.QueueServiceImplBase implements AutoCloseable {
  /** How long its leases last. */
  static final Duration LEASE = Duration.ofSeconds(4);

  /** The bodies of each publish, in the order in which they came. */
  final Queue<List<String>> publishes = new ConcurrentLinkedQueue<>();
  /** How publishes numbered themselves: {@code call/first open call}. */
  final Queue<String> calls = new ConcurrentLinkedQueue<>();
  /** All that was published, and the traces of the calls that did it. */
  final Queue<bbq.v1.Message> messages = new ConcurrentLinkedQueue<>();
  final Queue<String> traces = new ConcurrentLinkedQueue<>();
  final Queue<TransactRequest> transactions = new ConcurrentLinkedQueue<>();
  /** What the next publishes and transactions end with, one after the other: the usual answer once there is none. */
  final Queue<Throwable> failures = new ConcurrentLinkedQueue<>();
  /** If it is there, subscriptions are put here, and the test answers them. */
  BlockingQueue<Feed> feeds;
  /** The same for transactions. */
  BlockingQueue<TransactCall> unansweredTransactions;
  final BlockingQueue<AckRequest> acks = new LinkedBlockingQueue<>();
  final BlockingQueue<NackRequest> nacks = new LinkedBlockingQueue<>();
  final BlockingQueue<ExtendRequest> extensions = new LinkedBlockingQueue<>();
  /** How far its wall clock is ahead. */
  Duration ahead = Duration.ZERO;
  /** How many seconds each Ack had left. */
  final Queue<Long> ackSeconds = new ConcurrentLinkedQueue<>();
  /** Opens when the first publish has come. */
  final CountDownLatch arrived = new CountDownLatch(1);
  /** How often somebody asked for a service that is not here, as the client does to see whether a node lives. */
  final Semaphore probes = new Semaphore(0);
  /** Publishes and acks wait for it. */
  final CountDownLatch gate;
  /** Which publishes are refused, and how. */
  Predicate<List<String>> refuses = bodies -> false;
  Status.Code code = Status.Code.INVALID_ARGUMENT;
  String reason = "INVALID_FIELD";
  /** Whether receipts settle nothing. */
  boolean stale;
  /** Whether nacks fail, and nothing is said of their receipts. */
  volatile boolean unanswered;
  /** How many subscriptions meet a server that is going away. */
  final AtomicInteger refusals = new AtomicInteger();
  /** The header of the last call. */
  volatile String authorization;
  private long sequence;
  private final io.grpc.Server server;

  /** Every queue can be made. */
  private static final class Queues extends AdminServiceGrpc.AdminServiceImplBase {
    @Override
    public void createQueue(CreateQueueRequest request, StreamObserver<CreateQueueResponse> answer) {
      answer(answer, CreateQueueResponse.getDefaultInstance());
    }
  }

  private final class Unknown extends HandlerRegistry {
    @Override
    public ServerMethodDefinition<?, ?> lookupMethod(String method, String authority) {
      probes.release();
      return null;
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
  record Feed(SubscribeRequest request, StreamObserver<SubscribeResponse> answer) {
    /** Sends messages whose receipts and bodies are these. */
    void deliver(String... receipts) {
      SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
      for (String receipt : receipts) {
        response.addDeliveries(delivery(receipt, LEASE));
      }
      answer.onNext(response.build());
    }

    /** Says that these are no longer the consumer's. */
    void lose(String... receipts) {
      SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
      for (String receipt : receipts) {
        response.addLostBuilder().setReceipt(receipt).setReason(ReceiptFailureReason.RECEIPT_FAILURE_REASON_EXPIRED);
      }
      answer.onNext(response.build());
    }

    void end(Status status) {
      answer.onError(status.asRuntimeException());
    }
  }

  private Server(CountDownLatch gate, ServerCredentials credentials) throws IOException {
    this.gate = gate;
    var builder = Grpc.newServerBuilderForPort(0, credentials).addService(this).addService(new Queues()).fallbackHandlerRegistry(new Unknown());
    // By default grpc-java takes a ping every 10 s for an attack.
    builder.intercept(new ServerInterceptor() {
      @Override
      public <Q, R> ServerCall.Listener<Q> interceptCall(ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        authorization = headers.get(Authorization.HEADER);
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

  static Server shut() throws IOException {
    return new Server(new CountDownLatch(1), InsecureServerCredentials.create());
  }

  /** The test answers subscriptions itself. */
  static Server scripted() throws IOException {
    Server server = open();
    server.feeds = new LinkedBlockingQueue<>();
    return server;
  }

  /** The next of them, which must come. */
  static <T> T soon(BlockingQueue<T> all) throws InterruptedException {
    return Objects.requireNonNull(all.poll(60, TimeUnit.SECONDS), "nothing came");
  }

  /** With TLS and this certificate of the tests' resources. */
  static Server secure(String name) throws IOException {
    return new Server(new CountDownLatch(0), TlsServerCredentials.create(stream(name + ".pem"), stream(name + ".key")));
  }

  /** The same, and clients must show that certificate too. */
  static Server mutual(String name) throws IOException {
    var tls = TlsServerCredentials.newBuilder().keyManager(stream(name + ".pem"), stream(name + ".key")).trustManager(stream(name + ".pem"));
    return new Server(new CountDownLatch(0), tls.clientAuth(TlsServerCredentials.ClientAuth.REQUIRE).build());
  }

  private static InputStream stream(String name) throws IOException {
    return new ByteArrayInputStream(pem(name).getBytes(StandardCharsets.UTF_8));
  }

  /** A certificate or key of the tests' resources: for tests alone, and trusted by nobody else. */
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
    List<String> bodies = request.getMessagesList().stream().map(message -> message.getBody().toStringUtf8()).toList();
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
      answer.onError(refusal());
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
    if (feeds != null) {
      // An empty response is a heartbeat, and comes with the headers.
      answer.onNext(SubscribeResponse.getDefaultInstance());
      feeds.add(new Feed(request, answer));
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
    answer(answer, ReceiveResponse.newBuilder().addDeliveries(delivery()).build());
  }

  @Override
  public void ack(AckRequest request, StreamObserver<AckResponse> answer) {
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
    answer(answer, ExtendResponse.getDefaultInstance());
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

  private StatusRuntimeException refusal() {
    return refusal(code, reason);
  }

  static StatusRuntimeException refusal(Status.Code code, String reason) {
    ErrorInfo info = ErrorInfo.newBuilder().setReason(reason).setDomain("bbq.v1").build();
    return StatusProto.toStatusRuntimeException(
        com.google.rpc.Status.newBuilder().setCode(code.value()).setMessage(reason).addDetails(Any.pack(info)).build());
  }

  private List<ReceiptFailure> failures(List<String> receipts) {
    ReceiptFailureReason why = ReceiptFailureReason.RECEIPT_FAILURE_REASON_SUPERSEDED;
    return stale
        ? receipts.stream().map(receipt -> ReceiptFailure.newBuilder().setReceipt(receipt).setReason(why).build()).toList()
        : List.of();
  }

  private bbq.v1.Delivery delivery() {
    long ends = Instant.now().plus(ahead).plus(LEASE).getEpochSecond();
    return delivery("r1", LEASE).toBuilder().setLeaseExpiresAt(Timestamp.newBuilder().setSeconds(ends)).build();
  }

  /** Its body is its receipt. */
  static bbq.v1.Delivery delivery(String receipt, Duration lease) {
    return bbq.v1.Delivery.newBuilder()
        .setReceipt(receipt)
        .setSequence(1)
        .setAttempt(1)
        .setLeaseRemaining(Times.wire(lease))
        .setMessage(Message.of(receipt).wire())
        .build();
  }

  private static <R> void answer(StreamObserver<R> answer, R response) {
    answer.onNext(response);
    answer.onCompleted();
  }
}
