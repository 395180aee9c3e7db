package bbq.client;

import static bbq.client.Outstanding.futures;
import static bbq.client.Tracing.TRACING;

import bbq.client.Connection.RetryPolicy;
import bbq.client.Deadline.Timeout;
import bbq.v1.AckRequest;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.AdminServiceGrpc.AdminServiceBlockingStub;
import bbq.v1.Binding;
import bbq.v1.CreateBindingRequest;
import bbq.v1.CreateQueueRequest;
import bbq.v1.CreateScheduleRequest;
import bbq.v1.CreateTopicRequest;
import bbq.v1.DeleteBindingRequest;
import bbq.v1.DeleteScheduleRequest;
import bbq.v1.DeleteTopicRequest;
import bbq.v1.ExtendRequest;
import bbq.v1.GetQueueRequest;
import bbq.v1.GetScheduleRequest;
import bbq.v1.ListSchedulesRequest;
import bbq.v1.ListSchedulesResponse;
import bbq.v1.ListTopicsRequest;
import bbq.v1.ListTopicsResponse;
import bbq.v1.NackRequest;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiveRequest;
import bbq.v1.Schedule;
import bbq.v1.Topic;
import bbq.v1.TransactRequest;
import bbq.v1.UpdateQueueRequest;
import bbq.v1.UpdateScheduleRequest;
import com.google.protobuf.FieldMask;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * A client of one server or cluster. Thread-safe.
 *
 * <p>Each call fails after 30 s without progress; see {@link #withDeadline}. Until then, a failed call is
 * retried with backoff and jitter where that is safe. The server deduplicates retries, so a message is stored
 * once. A call that still fails throws {@link CallException}, which says whether anything was stored.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class Client implements AutoCloseable {
  /** The default deadline of a call. It is renewed while a large request or response is moving. */
  public static final Duration DEADLINE = Duration.ofSeconds(30);
  /** The server's limit on receipts in one Ack, Nack or Extend call. */
  private static final int RECEIPTS_MAX = 10_000;
  /** How long {@code close} waits for unconfirmed writes. Abandoning one can lose a message. */
  private static final Duration CLOSE_WRITES = Duration.ofSeconds(10);
  /**
   * How long a closing subscription waits for pending acks and nacks before it returns the other messages,
   * and how long it waits for its session to end.
   */
  static final Duration CLOSE_TIMEOUT = Duration.ofSeconds(2);
  /** The deadline of a worker's acks and nacks: the longest lease, so that they outlast an outage. */
  private static final Duration WORKER_SETTLE_DEADLINE = Duration.ofHours(12);
  /** How long {@code close} waits for cancelled publishes to report their failure. */
  private static final Duration CLOSE_CANCELLED = Duration.ofSeconds(1);

  private final Connection connection;
  private final Producers producers;
  private final PublishBatcher batcher;
  private final Timeout timeout;
  private final Outstanding outstanding;
  /** Keyed by queue name. Each client has its own, so that settlements use this client's deadline. */
  private final Map<String, Settler> settlers = new ConcurrentHashMap<>();

  private Client(Connection connection, Producers producers, PublishBatcher batcher, Timeout timeout,
      Outstanding outstanding) {
    this.connection = connection;
    this.producers = producers;
    this.batcher = batcher;
    this.timeout = timeout;
    this.outstanding = outstanding;
  }

  /** Connects with the profile that {@link Profile#find} loads. See {@link #connect(Profile)}. */
  public static Client connect() {
    return connect(Profile.find());
  }

  /**
   * Connects to the profile's server, retrying for up to 30 s in case it is still starting.
   *
   * @throws ProfileException if the profile is invalid
   * @throws CallException if no connection could be established
   */
  public static Client connect(Profile profile) {
    return connect(profile, DEADLINE);
  }

  /**
   * Like {@link #connect(Profile)}, but retries for {@code wait}. {@code Duration.ZERO} means one attempt.
   */
  public static Client connect(Profile profile, Duration wait) {
    Client client = connectLazily(profile);
    try {
      client.connection.connect(wait);
    } catch (CallException unreachable) {
      client.close();
      throw unreachable;
    }
    return client;
  }

  /** Returns a client that connects on its first call. */
  public static Client connectLazily(Profile profile) {
    return connectLazily(profile, PublishBatcher.WAIT_MAX);
  }

  /** The same, with another limit on how long a publish waits to share a call. */
  static Client connectLazily(Profile profile, Duration shareWait) {
    Connection connection = new Connection(profile);
    Producers producers = new Producers(connection, System::nanoTime);
    PublishBatcher batcher = new PublishBatcher(connection, producers, shareWait);
    return new Client(connection, producers, batcher, Timeout.DEFAULT, new Outstanding());
  }

  /**
   * Returns a client that shares this connection and gives each call this deadline, retries included. Unlike
   * the default one, it also ends a call that is still moving.
   */
  public Client withDeadline(Duration other) {
    return new Client(connection, producers, batcher, Timeout.absolute(other), outstanding);
  }

  /** Returns the profile's URL. */
  public String url() {
    return connection.url;
  }

  /**
   * Creates a queue or, if it exists, updates the explicitly set settings that differ. Other settings of an
   * existing queue stay as they are.
   */
  public void ensureQueue(String name, QueueSettings settings) {
    try {
      CreateQueueRequest request =
          CreateQueueRequest.newBuilder().setName(name).setSettings(settings.wire()).build();
      admin(calls -> calls.createQueue(request));
      return;
    } catch (CallException error) {
      if (error.code() != Status.Code.ALREADY_EXISTS) {
        throw error;
      }
    }
    GetQueueRequest request = GetQueueRequest.newBuilder().setName(name).build();
    FieldMask changes =
        settings.differencesFrom(admin(calls -> calls.getQueue(request)).getQueue().getSettings());
    if (changes.getPathsCount() > 0) {
      UpdateQueueRequest update =
          UpdateQueueRequest.newBuilder().setName(name).setSettings(settings.wire()).setUpdateMask(changes)
              .build();
      admin(calls -> calls.updateQueue(update));
    }
  }

  /** Creates a queue with default settings unless it exists. */
  public void ensureQueue(String name) {
    ensureQueue(name, new QueueSettings());
  }

  /** Creates a topic unless it exists. */
  public void createTopic(String name) {
    CreateTopicRequest request = CreateTopicRequest.newBuilder().setName(name).build();
    admin(calls -> calls.createTopic(request));
  }

  /** Deletes a topic and its bindings. The queues keep their messages. */
  public void deleteTopic(String name) {
    DeleteTopicRequest request = DeleteTopicRequest.newBuilder().setName(name).build();
    admin(calls -> calls.deleteTopic(request));
  }

  /** Returns all topics with their bindings, ordered by name. */
  public List<Topic> listTopics() {
    List<Topic> topics = new ArrayList<>();
    ListTopicsRequest.Builder request = ListTopicsRequest.newBuilder();
    do {
      ListTopicsResponse page = admin(calls -> calls.listTopics(request.build()));
      topics.addAll(page.getTopicsList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return topics;
  }

  /**
   * Routes a topic's messages to a queue if their routing key matches {@code pattern}. A pattern consists of
   * words separated by dots; {@code *} matches one word and {@code #} any number. An empty pattern matches
   * every key.
   */
  public void createBinding(String topic, String queue, String pattern) {
    CreateBindingRequest request =
        CreateBindingRequest.newBuilder().setTopic(topic).setBinding(binding(queue, pattern)).build();
    admin(calls -> calls.createBinding(request));
  }

  /** Deletes the binding that has exactly this queue and pattern. */
  public void deleteBinding(String topic, String queue, String pattern) {
    DeleteBindingRequest request =
        DeleteBindingRequest.newBuilder().setTopic(topic).setBinding(binding(queue, pattern)).build();
    admin(calls -> calls.deleteBinding(request));
  }

  /**
   * Creates a schedule, unless one exists with the same spec, and returns it with its next three times.
   *
   * @throws CallException with the reason {@code SCHEDULE_EXISTS} if that spec differs, or {@code
   *     TOO_MANY_SCHEDULES}; with the code {@code INVALID_ARGUMENT} for a bad cron line or zone
   */
  public Schedule createSchedule(String name, ScheduleSpec spec) {
    CreateScheduleRequest request =
        CreateScheduleRequest.newBuilder().setName(name).setSpec(spec.wire()).build();
    return admin(calls -> calls.createSchedule(request)).getSchedule();
  }

  /** Replaces a schedule's whole spec. Fails with {@code SCHEDULE_NOT_FOUND} if there is none. */
  public Schedule updateSchedule(String name, ScheduleSpec spec) {
    FieldMask.Builder all = FieldMask.newBuilder();
    bbq.v1.ScheduleSpec.getDescriptor().getFields().forEach(field -> all.addPaths(field.getName()));
    UpdateScheduleRequest request =
        UpdateScheduleRequest.newBuilder().setName(name).setSpec(spec.wire()).setUpdateMask(all).build();
    return admin(calls -> calls.updateSchedule(request)).getSchedule();
  }

  /** Returns a schedule. Fails with {@code SCHEDULE_NOT_FOUND} if there is none. */
  public Schedule getSchedule(String name) {
    GetScheduleRequest request = GetScheduleRequest.newBuilder().setName(name).build();
    return admin(calls -> calls.getSchedule(request)).getSchedule();
  }

  /** Returns the schedules of a queue, ordered by name; for an empty name, all that the token may manage. */
  public List<Schedule> listSchedules(String queue) {
    List<Schedule> schedules = new ArrayList<>();
    ListSchedulesRequest.Builder request = ListSchedulesRequest.newBuilder().setQueue(queue);
    do {
      ListSchedulesResponse page = admin(calls -> calls.listSchedules(request.build()));
      schedules.addAll(page.getSchedulesList());
      request.setPageToken(page.getNextPageToken());
    } while (!request.getPageToken().isEmpty());
    return schedules;
  }

  /** Deletes a schedule; its messages stay. Fails with {@code SCHEDULE_NOT_FOUND} if there is none. */
  public void deleteSchedule(String name) {
    DeleteScheduleRequest request = DeleteScheduleRequest.newBuilder().setName(name).build();
    admin(calls -> calls.deleteSchedule(request));
  }

  /**
   * Publishes one message, waits for the confirmation, and returns the message's sequence number.
   *
   * <p>Concurrent publishes to one queue share a call: while one is in flight, the messages of other threads
   * collect for the next. Each keeps its own result, deadline and span. A message gets a call of its own if
   * it has 64 KiB or more, or once it has waited for 1 s or half of its deadline.
   */
  public long publish(String queue, Message message) {
    return publishOne(PublishRequest.newBuilder().setQueue(queue), message).sequence();
  }

  /** Publishes a message with this UTF-8 body and returns its sequence number. */
  public long publish(String queue, String body) {
    return publish(queue, Message.of(body));
  }

  /** Publishes a message with this body and returns its sequence number. */
  public long publish(String queue, byte[] body) {
    return publish(queue, Message.of(body));
  }

  /**
   * Publishes messages atomically and in order, and returns one result for each. The limits are 10,000
   * messages and the server's {@code limits.request_bytes}.
   */
  public List<Published> publishAll(String queue, List<Message> messages) {
    return publishAll(PublishRequest.newBuilder().setQueue(queue), messages);
  }

  /**
   * Publishes one message to a topic. The result lists the queues that received it. Concurrent publishes with
   * the same topic and routing key share a call, as in {@link #publish(String, Message)}.
   */
  public Published publishToTopic(String topic, String routingKey, Message message) {
    return publishOne(PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), message);
  }

  /**
   * Publishes messages to a topic atomically, with one routing key. Each result lists the queues that
   * received the message.
   */
  public List<Published> publishAllToTopic(String topic, String routingKey, List<Message> messages) {
    return publishAll(PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), messages);
  }

  private Published publishOne(PublishRequest.Builder request, Message message) {
    List<Message> messages = List.of(message);
    Tracing.Span span = TRACING.send(destination(request), messages, false);
    return span.during(() -> {
      Message traced = span.injectInto(messages).get(0);
      Published published = storing(() -> batcher.publish(request.build(), traced, span, timeout.start()));
      if (!request.hasTopic()) {
        span.setMessageId(published.sequence());
      }
      return published;
    });
  }

  private List<Published> publishAll(PublishRequest.Builder request, List<Message> messages) {
    Tracing.Span span = TRACING.send(destination(request), messages, true);
    return span.during(() -> publishInSpan(request, span.injectInto(messages)));
  }

  static String destination(PublishRequest.Builder request) {
    return request.hasTopic() ? request.getTopic() : request.getQueue();
  }

  /** Publishes without starting a span; the caller has already started one. */
  List<Published> publishInSpan(PublishRequest.Builder request, List<Message> messages) {
    messages.forEach(message -> request.addMessages(message.wire()));
    return storing(() -> producers.publish(request, timeout.start(), error -> {}));
  }

  /** Runs a publish that {@code close} waits for, and whose error says whether anything was stored. */
  private <R> R storing(Supplier<R> publish) {
    try {
      return connection.writing(publish);
    } catch (CallException error) {
      throw error.withStorageOutcome();
    }
  }

  /** Returns a publisher that batches messages for one queue, with default options. */
  public Publisher publisher(String queue) {
    return publisher(queue, new Publisher.Options());
  }

  /** Returns a publisher that batches messages for one queue. */
  public Publisher publisher(String queue, Publisher.Options options) {
    Objects.requireNonNull(queue, "queue");
    return new Publisher(this, outstanding, queue, options, connection.calls);
  }

  /**
   * Settles and publishes atomically across the queues of one namespace. If the request has a transaction id,
   * repeating it within an hour returns the first outcome. Otherwise the client generates an id, which covers
   * only the retries of this call.
   */
  public List<PublishResponse> transact(TransactRequest request) {
    TransactRequest withId =
        request.getTransactionId().isEmpty()
            ? request.toBuilder().setTransactionId(RandomId.generate()).build() : request;
    try {
      return connection
          .unary(QueueServiceGrpc.getTransactMethod(), withId, RetryPolicy.TRANSACTION, timeout.start())
          .getPublishesList();
    } catch (CallException error) {
      throw error.withStorageOutcome();
    }
  }

  /**
   * Runs a worker with default options: 8 concurrent handlers, until SIGTERM, SIGINT or an interrupt of this
   * thread.
   */
  public void work(String queue, Handler handler) {
    work(queue, handler, new WorkOptions());
  }

  /** Like {@link #work(String, Handler)}, and waits for the future that the handler returns. */
  public void work(String queue, Handler.Async handler) {
    work(queue, handler, new WorkOptions());
  }

  /** Like {@link #work(String, Handler, WorkOptions)}, and waits for the future that the handler returns. */
  public void work(String queue, Handler.Async handler, WorkOptions options) {
    work(queue, (Handler) handler, options);
  }

  /**
   * Runs {@code handler} for each message of a queue, and blocks until the worker is stopped.
   *
   * <p>On a stop the worker accepts no more messages, returns those that no handler has started, and gives
   * running handlers the grace period to finish. Then it interrupts them and returns their messages too. No
   * returned message loses an attempt. The worker survives lost connections and server restarts.
   *
   * @throws CallException on a permanent error, such as a missing queue or a token that may not consume from
   *     it
   */
  public void work(String queue, Handler handler, WorkOptions options) {
    // A null handler would fail, and so use up, every attempt of every message.
    Objects.requireNonNull(handler, "handler");
    Settler settler = newSettler(queue, withDeadline(WORKER_SETTLE_DEADLINE));
    Subscription subscription = new Subscription(
        this, connection, settler, options.subscription(), options.maxPrefetch(), outstanding.subscriptions);
    Worker worker = new Worker(settler, subscription, new Transactor(connection, timeout), handler, options);
    outstanding.workers.add(worker);
    try {
      worker.run();
    } finally {
      outstanding.workers.remove(worker);
    }
  }

  /** Opens a subscription with default options. */
  public Subscription subscribe(String queue) {
    return subscribe(queue, new SubscribeOptions());
  }

  /** Opens a subscription, a stream of leased messages that reconnects by itself. */
  public Subscription subscribe(String queue, SubscribeOptions options) {
    return new Subscription(this, connection, settler(queue), options, 0, outstanding.subscriptions)
        .open(timeout.start());
  }

  /**
   * Long-polls for up to {@code wait} (at most 60 s) and returns up to {@code max} messages (at most 1,000),
   * or an empty list. Their leases last for the queue's lease duration and are not extended automatically.
   */
  public List<Delivery> receive(String queue, int max, Duration wait) {
    return receive(
        ReceiveRequest.newBuilder().setQueue(queue).setMaxMessages(max).setWait(Times.wire(wait)).build());
  }

  /** Like {@link #receive(String, int, Duration)}, with access to every field of the request. */
  public List<Delivery> receive(ReceiveRequest request) {
    Deadline deadline = timeout.plus(Times.duration(request.getWait())).start();
    ReceiveRequest named =
        request.toBuilder().setConsumerName(ConsumerName.orDefault(request.getConsumerName())).build();
    Settler settler = settler(request.getQueue());
    Tracing.Span span = TRACING.receive(request.getQueue());
    return span.during(() -> {
      List<Delivery> deliveries = connection
          .polling(() -> connection.unary(QueueServiceGrpc.getReceiveMethod(), named, deadline))
          .getDeliveriesList().stream()
          .map(wire -> new Delivery(wire, settler, null))
          .toList();
      span.recordReceived(deliveries);
      return deliveries;
    });
  }

  /** Acks messages by receipt. Returns the receipts that failed; all others succeeded. */
  public List<ReceiptFailure> ack(String queue, List<String> receipts) {
    return TRACING.settleAll("ack", queue, receipts.size()).during(() -> ackInSpan(queue, receipts));
  }

  List<ReceiptFailure> ackInSpan(String queue, List<String> receipts) {
    AckRequest.Builder request = AckRequest.newBuilder().setQueue(queue);
    return inChunks(receipts, chunk ->
        unary(QueueServiceGrpc.getAckMethod(), request.clone().addAllReceipts(chunk).build())
            .getFailuresList());
  }

  /** Nacks messages by receipt. Returns the receipts that failed; all others succeeded. */
  public List<ReceiptFailure> nack(String queue, List<String> receipts, Nack how) {
    return TRACING.settleAll("nack", queue, receipts.size()).during(() -> nackInSpan(queue, receipts, how));
  }

  List<ReceiptFailure> nackInSpan(String queue, List<String> receipts, Nack how) {
    NackRequest.Builder request = NackRequest.newBuilder()
        .setQueue(queue)
        .setDeadLetter(how.deadLetter())
        .setReason(how.reason())
        .setUnstarted(how.unstarted())
        .setSnooze(how.snooze());
    if (how.delay() != null) {
      request.setDelay(Times.wire(how.delay()));
    }
    return inChunks(receipts, chunk ->
        unary(QueueServiceGrpc.getNackMethod(), request.clone().addAllReceipts(chunk).build())
            .getFailuresList());
  }

  /**
   * Makes leases end {@code lease} from now; null means the queue's lease duration. Returns the receipts that
   * failed.
   */
  public List<ReceiptFailure> extend(String queue, List<String> receipts, Duration lease) {
    ExtendRequest.Builder request = ExtendRequest.newBuilder().setQueue(queue);
    if (lease != null) {
      request.setLeaseDuration(Times.wire(lease));
    }
    return inChunks(receipts, chunk ->
        unary(QueueServiceGrpc.getExtendMethod(), request.clone().addAllReceipts(chunk).build())
            .getFailuresList());
  }

  /**
   * Calls the generated AdminService stub: {@code client.admin(calls -> calls.getQueue(request))}. Unary
   * calls are retried where that is safe. A stream's iterator throws gRPC's own exception, which
   * {@link CallException#from} converts.
   */
  public <R> R admin(Function<AdminServiceBlockingStub, R> calls) {
    try {
      return calls.apply(AdminServiceGrpc.newBlockingStub(new RetryingChannel(connection, timeout)));
    } catch (StatusRuntimeException error) {
      throw CallException.from(error);
    }
  }

  /**
   * Ends long polls and deliveries, and waits up to 10 s for the publishes, acks, nacks and transactions that
   * any thread has started. Then it closes all subscriptions like {@link Subscription#close}, which
   * interrupts the handlers of workers, cancels all calls and closes the connection. Later calls fail with
   * {@code CANCELLED}, also on clients from {@link #withDeadline}.
   *
   * @throws BbqException after closing, if a message accepted by a {@link Publisher} was not confirmed
   */
  @Override
  public void close() {
    close(CLOSE_WRITES);
  }

  /** Like {@link #close()}, with a custom timeout for unconfirmed writes. */
  void close(Duration writesMax) {
    outstanding.beginClose();
    List<Publisher> publishers = List.copyOf(outstanding.publishers);
    publishers.forEach(publisher -> publisher.stopAccepting("client"));
    List<Optional<BbqException>> before = publishers.stream().map(Publisher::lastFailure).toList();
    SerialRunner.handOff();
    List<CompletableFuture<Void>> pending = new ArrayList<>(connection.beginClose());
    outstanding.settlers.forEach(settler -> pending.add(settler.flush()));
    publishers.forEach(publisher -> pending.add(publisher.whenDrained()));
    if (!pending.stream().allMatch(CompletableFuture::isDone)) {
      // The sessions stay, because acks and transactions need their leases.
      outstanding.subscriptions.forEach(Subscription::drain);
      awaitQuietly(writesMax, pending.toArray(CompletableFuture[]::new));
    }
    CompletableFuture.allOf(futures(outstanding.subscriptions, Subscription::leave)).join();
    connection.close();
    awaitQuietly(CLOSE_CANCELLED, futures(publishers, Publisher::whenDrained));
    outstanding.losses().forEach(loss -> Log.warn("the client is closed, and " + loss));
    for (int i = 0; i < publishers.size(); i++) {
      Optional<BbqException> lastFailure = publishers.get(i).lastFailure();
      if (!lastFailure.equals(before.get(i))) {
        throw lastFailure.orElseThrow();
      }
    }
  }

  /** Waits for all futures or the timeout, ignoring failures. An interrupt ends the wait and stays set. */
  static void awaitQuietly(Duration timeout, CompletableFuture<?>... all) {
    try {
      CompletableFuture.allOf(all).get(timeout.toNanos(), TimeUnit.NANOSECONDS);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    } catch (ExecutionException | TimeoutException late) {
      // Callers inspect the futures if they need the outcome.
    }
  }

  boolean isClosed() {
    return connection.isClosed();
  }

  /** Waits for a result, and rethrows a failure without its {@code ExecutionException} wrapper. */
  static <T> T await(CompletableFuture<T> future) {
    SerialRunner.handOff();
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
        throw new CallException(Status.Code.DEADLINE_EXCEEDED, "no response before the deadline");
      }
      throw new IllegalStateException(cause);
    }
  }

  private <Q, R> R unary(MethodDescriptor<Q, R> method, Q request) {
    return connection.unary(method, request, timeout.start());
  }

  private static Binding binding(String queue, String pattern) {
    return Binding.newBuilder().setQueue(queue).setPattern(pattern).build();
  }

  private static List<ReceiptFailure> inChunks(
      List<String> receipts, Function<List<String>, List<ReceiptFailure>> call) {
    List<ReceiptFailure> failures = new ArrayList<>();
    for (int start = 0; start < receipts.size(); start += RECEIPTS_MAX) {
      failures.addAll(call.apply(receipts.subList(start, Math.min(start + RECEIPTS_MAX, receipts.size()))));
    }
    return failures;
  }

  private Settler settler(String queue) {
    return settlers.computeIfAbsent(queue, name -> newSettler(name, this));
  }

  private Settler newSettler(String queue, Client settling) {
    return new Settler(this, settling, outstanding.settlers, queue, connection.calls);
  }
}
