package bbq.client;

import static bbq.client.Tracing.TRACING;

import bbq.client.Connection.Repeat;
import bbq.v1.AckRequest;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.AdminServiceGrpc.AdminServiceBlockingStub;
import bbq.v1.Binding;
import bbq.v1.CreateBindingRequest;
import bbq.v1.CreateQueueRequest;
import bbq.v1.CreateTopicRequest;
import bbq.v1.DeleteBindingRequest;
import bbq.v1.ExtendRequest;
import bbq.v1.GetQueueRequest;
import bbq.v1.NackRequest;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiveRequest;
import bbq.v1.TransactRequest;
import bbq.v1.UpdateQueueRequest;
import com.google.protobuf.FieldMask;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Function;

/**
 * A client of one server. Safe for use by many threads.
 *
 * <p>Each call may take 30 s, or what {@link #withDeadline} says. Until then it is tried again, with backoff and jitter, where that is safe:
 * a message is stored once, however often its call had to be made. An error says whether anything was stored.
 */
public final class Client implements AutoCloseable {
  /** How long a call may take unless the client is told otherwise. */
  public static final Duration DEADLINE = Duration.ofSeconds(30);
  /** The most receipts of one Ack, Nack or Extend. */
  private static final int RECEIPTS_MAX = 10_000;
  /** How long {@code close} waits for what publishers took: losing that loses messages. */
  private static final Duration CLOSE_PUBLISHERS = Duration.ofSeconds(10);
  /** How long {@code close} waits for settlements: losing one only brings its message again. */
  private static final Duration CLOSE_SETTLERS = Duration.ofSeconds(1);
  /** How long what was cut takes to fail. */
  private static final Duration CLOSE_CUT = Duration.ofSeconds(1);

  private final Connection connection;
  private final Producer producer;
  private final Duration deadline;
  private final Unfinished unfinished;
  /** By queue. A settlement takes the deadline of the client that its message was delivered to. */
  private final Map<String, Settler> settlers = new ConcurrentHashMap<>();

  /** What has to be finished, of all clients of one connection, before it is closed. */
  private record Unfinished(Set<Settler> settlers, Set<Publisher> publishers, Set<Subscription> subscriptions) {
    Unfinished() {
      this(ConcurrentHashMap.newKeySet(), ConcurrentHashMap.newKeySet(), ConcurrentHashMap.newKeySet());
    }
  }

  private Client(Connection connection, Producer producer, Duration deadline, Unfinished unfinished) {
    this.connection = connection;
    this.producer = producer;
    this.deadline = deadline;
    this.unfinished = unfinished;
  }

  /** Connects to the server of the profile that {@code BBQ_PROFILE} names, else {@code ./bbq-data/client.toml}. */
  public static Client connect() {
    return connect(Profile.find());
  }

  /** Connects to the server that the profile names. Waits up to 30 s for one that is not there yet, then throws. */
  public static Client connect(Profile profile) {
    return connect(profile, DEADLINE);
  }

  /** The same, but waits so long for a server that is not there yet; with {@code Duration.ZERO}, it tries once. */
  public static Client connect(Profile profile, Duration wait) {
    Client client = connectLazily(profile);
    try {
      client.connection.reach(wait);
    } catch (CallException unreachable) {
      client.connection.close();
      throw unreachable;
    }
    return client;
  }

  /** The same, but connects with the first call. */
  public static Client connectLazily(Profile profile) {
    Connection connection = new Connection(profile);
    return new Client(connection, new Producer(connection), DEADLINE, new Unfinished());
  }

  /** A client on the same connection whose calls may take so long. */
  public Client withDeadline(Duration other) {
    return new Client(connection, producer, other, unfinished);
  }

  /** Where this client connects to, as the profile has it. */
  public String url() {
    return connection.url;
  }

  /**
   * Makes a queue, or changes the settings named here that differ in the one that is there. Afterwards it is as asked. Without
   * settings, any queue of that name will do.
   */
  public void ensureQueue(String name, QueueSettings settings) {
    try {
      CreateQueueRequest request = CreateQueueRequest.newBuilder().setName(name).setSettings(settings.wire()).build();
      admin(calls -> calls.createQueue(request));
      return;
    } catch (CallException error) {
      if (error.code() != Status.Code.ALREADY_EXISTS) {
        throw error;
      }
    }
    GetQueueRequest request = GetQueueRequest.newBuilder().setName(name).build();
    FieldMask changes = settings.differencesFrom(admin(calls -> calls.getQueue(request)).getQueue().getSettings());
    if (changes.getPathsCount() > 0) {
      UpdateQueueRequest update =
          UpdateQueueRequest.newBuilder().setName(name).setSettings(settings.wire()).setUpdateMask(changes).build();
      admin(calls -> calls.updateQueue(update));
    }
  }

  /** Makes a queue, unless there is one. */
  public void ensureQueue(String name) {
    ensureQueue(name, new QueueSettings());
  }

  /** Makes a topic, unless there is one. */
  public void ensureTopic(String name) {
    CreateTopicRequest request = CreateTopicRequest.newBuilder().setName(name).build();
    admin(calls -> calls.createTopic(request));
  }

  /**
   * Lets a queue take what is published to a topic with a routing key that matches: words joined by dots, {@code *} for one word,
   * {@code #} for any number. An empty pattern matches all.
   */
  public void createBinding(String topic, String queue, String pattern) {
    CreateBindingRequest request = CreateBindingRequest.newBuilder().setTopic(topic).setBinding(binding(queue, pattern)).build();
    admin(calls -> calls.createBinding(request));
  }

  /** Takes a binding back, exactly as it was made. */
  public void deleteBinding(String topic, String queue, String pattern) {
    DeleteBindingRequest request = DeleteBindingRequest.newBuilder().setTopic(topic).setBinding(binding(queue, pattern)).build();
    admin(calls -> calls.deleteBinding(request));
  }

  /** Publishes one message and returns its number in the queue once it is confirmed. */
  public long publish(String queue, Message message) {
    return publish(PublishRequest.newBuilder().setQueue(queue), List.of(message), false).get(0).sequence();
  }

  /** The same, of a body alone. */
  public long publish(String queue, String body) {
    return publish(queue, Message.of(body));
  }

  /** The same, of a body alone. */
  public long publish(String queue, byte[] body) {
    return publish(queue, Message.of(body));
  }

  /** Publishes messages, all or none, in order: at most 10,000, and what fits the server's {@code limits.request_bytes}. */
  public List<Published> publishAll(String queue, List<Message> messages) {
    return publish(PublishRequest.newBuilder().setQueue(queue), messages, true);
  }

  /** Publishes messages with one routing key to a topic, all or none. The results name the queues that took each. */
  public List<Published> publishToTopic(String topic, String routingKey, List<Message> messages) {
    return publish(PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), messages, true);
  }

  private List<Published> publish(PublishRequest.Builder request, List<Message> messages, boolean isBatch) {
    Tracing.Span span = TRACING.send(destination(request), messages, isBatch);
    return span.during(() -> {
      List<Published> published = publishTraced(request, span.carriedBy(messages));
      if (!isBatch) {
        span.isAbout(published.get(0).sequence());
      }
      return published;
    });
  }

  static String destination(PublishRequest.Builder request) {
    return request.hasTopic() ? request.getTopic() : request.getQueue();
  }

  /** Publishes messages whose spans there are already. */
  List<Published> publishTraced(PublishRequest.Builder request, List<Message> messages) {
    messages.forEach(message -> request.addMessages(message.wire()));
    return producer.publish(request, deadline);
  }

  /** Many messages to one queue, few calls. */
  public Publisher publisher(String queue) {
    return publisher(queue, new Publisher.Options());
  }

  /** The same, with options of its own. */
  public Publisher publisher(String queue, Publisher.Options options) {
    return new Publisher(this, unfinished.publishers(), queue, options, connection.calls);
  }

  /**
   * Settles and publishes over several queues of one namespace, both or neither. With a transaction id of your own, the same request made
   * again within an hour has the first outcome; without one, that holds for the tries of this call.
   */
  public List<PublishResponse> transact(TransactRequest request) {
    TransactRequest named =
        request.getTransactionId().isEmpty() ? request.toBuilder().setTransactionId(RandomId.draw()).build() : request;
    try {
      return connection.unary(QueueServiceGrpc.getTransactMethod(), named, Repeat.TRANSACTION, deadline).getPublishesList();
    } catch (CallException error) {
      throw error.ofPublishing();
    }
  }

  /** Handles the messages of a queue, 8 at a time, until the process gets SIGTERM or SIGINT, or this thread is interrupted. */
  public void work(String queue, Handler handler) {
    work(queue, handler, new WorkOptions());
  }

  /**
   * The same, with options of its own.
   *
   * <p>When it has to stop it takes no more messages, gives back those that no handler has begun, and lets the others end within the grace
   * time. Then it interrupts handlers, gives back their messages, and returns. It goes on whatever happens to the connection or the server,
   * and throws only if the queue is not there, or the token may not consume from it.
   */
  public void work(String queue, Handler handler, WorkOptions options) {
    Subscription subscription = Subscription.openPatiently(
        this, connection, settler(queue), options.subscription(), unfinished.subscriptions());
    new Worker(this, queue, subscription, new Transactor(connection, deadline), handler, options).run();
  }

  /** Messages as they come. */
  public Subscription subscribe(String queue) {
    return subscribe(queue, new SubscribeOptions());
  }

  /** The same, with options of its own. */
  public Subscription subscribe(String queue, SubscribeOptions options) {
    return Subscription.open(this, connection, settler(queue), options, unfinished.subscriptions(), deadline);
  }

  /**
   * Waits up to {@code wait} (60 s at most) for messages and returns at most {@code max} (1,000 at most) of them, none if none came.
   * They are leased by deadline alone, for what the queue says, and extended by nobody.
   */
  public List<Delivery> receive(String queue, int max, Duration wait) {
    return receive(ReceiveRequest.newBuilder().setQueue(queue).setMaxMessages(max).setWait(Times.wire(wait)).build());
  }

  /** The same, with all that can be asked for. */
  public List<Delivery> receive(ReceiveRequest request) {
    Duration patience = deadline.plus(Times.duration(request.getWait()));
    Settler settler = settler(request.getQueue());
    Tracing.Span span = TRACING.receive(request.getQueue());
    return span.during(() -> {
      List<Delivery> deliveries = connection.unary(QueueServiceGrpc.getReceiveMethod(), request, patience)
          .getDeliveriesList().stream()
          .map(wire -> new Delivery(wire, this, settler, null))
          .toList();
      span.has(deliveries);
      return deliveries;
    });
  }

  /** Settles messages for good. Returns the receipts that settled nothing; the others did. */
  public List<ReceiptFailure> ack(String queue, List<String> receipts) {
    return TRACING.settleAll("ack", queue, receipts.size()).during(() -> ackTraced(queue, receipts));
  }

  List<ReceiptFailure> ackTraced(String queue, List<String> receipts) {
    AckRequest.Builder request = AckRequest.newBuilder().setQueue(queue);
    return inParts(receipts, part -> connection
        .unary(QueueServiceGrpc.getAckMethod(), request.clone().addAllReceipts(part).build(), deadline)
        .getFailuresList());
  }

  /** Gives messages back for another attempt. Returns the receipts that gave nothing back; the others did. */
  public List<ReceiptFailure> nack(String queue, List<String> receipts, Nack how) {
    return TRACING.settleAll("nack", queue, receipts.size()).during(() -> nackTraced(queue, receipts, how));
  }

  List<ReceiptFailure> nackTraced(String queue, List<String> receipts, Nack how) {
    NackRequest.Builder request = NackRequest.newBuilder()
        .setQueue(queue)
        .setDeadLetter(how.deadLetter())
        .setReason(how.reason())
        .setUnstarted(how.unstarted());
    if (how.delay() != null) {
      request.setDelay(Times.wire(how.delay()));
    }
    return inParts(receipts, part -> connection
        .unary(QueueServiceGrpc.getNackMethod(), request.clone().addAllReceipts(part).build(), deadline)
        .getFailuresList());
  }

  /** Moves the end of leases to {@code lease} from now, or to what the queue says if null. Returns the receipts that extended nothing. */
  public List<ReceiptFailure> extend(String queue, List<String> receipts, Duration lease) {
    ExtendRequest.Builder request = ExtendRequest.newBuilder().setQueue(queue);
    if (lease != null) {
      request.setLeaseDuration(Times.wire(lease));
    }
    return inParts(receipts, part -> connection
        .unary(QueueServiceGrpc.getExtendMethod(), request.clone().addAllReceipts(part).build(), deadline)
        .getFailuresList());
  }

  /**
   * Makes calls of the control plane, as they are generated: {@code client.admin(calls -> calls.getQueue(request))}. Each is tried again by
   * itself where that is safe. What the iterator of a stream throws, {@link CallException#from} reads.
   */
  public <R> R admin(Function<AdminServiceBlockingStub, R> calls) {
    try {
      return calls.apply(AdminServiceGrpc.newBlockingStub(new RepeatingChannel(connection, deadline)));
    } catch (StatusRuntimeException error) {
      throw CallException.from(error);
    }
  }

  /**
   * Waits for settlements on their way, for a second at most, and for what publishers took, for 10 s; then ends every call and
   * subscription of this connection and closes it. The server gives back what was held. Calls after it, also on other clients of the
   * connection, fail with {@code CANCELLED}. Throws, when all is closed, if a message that a publisher had taken was not confirmed.
   */
  @Override
  public void close() {
    close(CLOSE_PUBLISHERS);
  }

  /** The same, waiting so long for what publishers took. */
  void close(Duration publishersMax) {
    List<Publisher> publishers = List.copyOf(unfinished.publishers());
    publishers.forEach(publisher -> publisher.refuse("client"));
    List<Optional<BbqException>> before = publishers.stream().map(Publisher::last).toList();
    Relay.passOn();
    unfinished.subscriptions().forEach(Subscription::giveBack);
    within(CLOSE_SETTLERS, futures(unfinished.settlers(), Settler::flush));
    within(publishersMax, futures(publishers, Publisher::answers));
    connection.close();
    within(CLOSE_CUT, futures(publishers, Publisher::answers));
    for (int i = 0; i < publishers.size(); i++) {
      Optional<BbqException> last = publishers.get(i).last();
      if (!last.equals(before.get(i))) {
        throw last.orElseThrow();
      }
    }
  }

  /** Waits for all of it, but no longer than that. An interrupt ends the waiting, not the closing. */
  static void within(Duration patience, CompletableFuture<?>... all) {
    try {
      CompletableFuture.allOf(all).get(patience.toNanos(), TimeUnit.NANOSECONDS);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    } catch (ExecutionException | TimeoutException late) {
      // A settlement that is not answered by now comes back; of a message that is not, it is told.
    }
  }

  private static <T> CompletableFuture<?>[] futures(Collection<T> all, Function<T, CompletableFuture<Void>> future) {
    return all.stream().map(future).toArray(CompletableFuture[]::new);
  }

  boolean isClosed() {
    return connection.isClosed();
  }

  /** Waits for a result; throws what it failed with as it is. */
  static <T> T await(CompletableFuture<T> future) {
    Relay.passOn();
    try {
      return future.get();
    } catch (InterruptedException interrupted) {
      throw Connection.interrupted();
    } catch (ExecutionException failed) {
      Throwable cause = failed.getCause();
      if (cause instanceof RuntimeException error) {
        throw error;
      }
      if (cause instanceof TimeoutException) {
        throw new CallException(Status.Code.DEADLINE_EXCEEDED, "no answer before the deadline");
      }
      throw new IllegalStateException(cause);
    }
  }

  private static Binding binding(String queue, String pattern) {
    return Binding.newBuilder().setQueue(queue).setPattern(pattern).build();
  }

  private static List<ReceiptFailure> inParts(
      List<String> receipts, Function<List<String>, List<ReceiptFailure>> call) {
    List<ReceiptFailure> failures = new ArrayList<>();
    for (int start = 0; start < receipts.size(); start += RECEIPTS_MAX) {
      failures.addAll(call.apply(receipts.subList(start, Math.min(start + RECEIPTS_MAX, receipts.size()))));
    }
    return failures;
  }

  private Settler settler(String queue) {
    return settlers.computeIfAbsent(queue, name -> new Settler(this, unfinished.settlers(), name, connection.calls));
  }
}
