package bbq.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import bbq.v1.AdminServiceGrpc;
import bbq.v1.AdminServiceGrpc.AdminServiceBlockingStub;
import bbq.v1.Binding;
import bbq.v1.CreateBindingRequest;
import bbq.v1.CreateTopicRequest;
import bbq.v1.DeleteBindingRequest;
import bbq.v1.DeleteScheduleRequest;
import bbq.v1.DeleteTopicRequest;
import bbq.v1.GetScheduleRequest;
import bbq.v1.ListOutcomesRequest;
import bbq.v1.ListOutcomesResponse;
import bbq.v1.ListSchedulesRequest;
import bbq.v1.ListSchedulesResponse;
import bbq.v1.ListTopicsRequest;
import bbq.v1.ListTopicsResponse;
import bbq.v1.PublishRequest;
import bbq.v1.PublishResponse;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.ReceiptFailure;
import bbq.v1.ReceiveRequest;
import bbq.v1.RunScheduleRequest;
import bbq.v1.RunScheduleResponse;
import bbq.v1.Schedule;
import bbq.v1.Topic;
import bbq.v1.TransactRequest;
import bbq.v1.UpdateQueueRequest;
import bbq.v1.UpdateScheduleRequest;
import bbq.v1.UpdateTopicRequest;
import com.google.protobuf.FieldMask;
import io.grpc.Deadline;
import io.grpc.StatusRuntimeException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.TimeoutException;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * A client of one server or cluster. Thread-safe.
 *
 * <p>Each call fails after 30 s; see {@link #withDeadline}. Until then, a failed call is retried
 * with backoff and jitter where that is safe. The server deduplicates retries, so a message is
 * stored once. A call that still fails throws {@link CallException}, which says whether anything
 * was stored.
 *
 * <p>A client that is dropped without {@link #close} releases its connection when it is garbage
 * collected.
 */
@SuppressWarnings("overloads") // See Handler.Async.
public final class Client implements AutoCloseable {
  /** The default deadline of a call, retries included. */
  public static final Duration DEADLINE = Duration.ofSeconds(30);

  /** The default deadline of {@link Kind#enqueue}, for which a web request may be waiting. */
  public static final Duration ENQUEUE_DEADLINE = Duration.ofSeconds(10);

  /** The server's limit on the size of a page. */
  private static final int PAGE_SIZE_MAX = 1_000;

  private final Connection connection;
  private final Producers producers;
  private final Batcher batcher;
  private final Duration timeout;
  private final Duration enqueueTimeout;
  private final Outstanding outstanding;

  private Client(
      Connection connection,
      Producers producers,
      Batcher batcher,
      Duration timeout,
      Duration enqueueTimeout,
      Outstanding outstanding) {
    this.connection = connection;
    this.producers = producers;
    this.batcher = batcher;
    this.timeout = timeout;
    this.enqueueTimeout = enqueueTimeout;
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
   * Like {@link #connect(Profile)}, but retries for {@code wait}. {@code Duration.ZERO} means one
   * attempt.
   */
  public static Client connect(Profile profile, Duration wait) {
    return connect(profile, wait, new ClientOptions());
  }

  /** Like {@link #connect(Profile)}, with the application's logger or OpenTelemetry instance. */
  public static Client connect(Profile profile, ClientOptions options) {
    return connect(profile, DEADLINE, options);
  }

  /** Like {@link #connect(Profile, Duration)}, with options. */
  public static Client connect(Profile profile, Duration wait, ClientOptions options) {
    Client client = connectLazily(profile, options);
    try {
      client.connection.waitUntilConnected(Waits.deadline(wait));
    } catch (RuntimeException unreachable) {
      client.close();
      throw unreachable;
    }
    return client;
  }

  /** Returns a client that connects on its first call. */
  public static Client connectLazily(Profile profile) {
    return connectLazily(profile, new ClientOptions());
  }

  /** Like {@link #connectLazily(Profile)}, with options. */
  public static Client connectLazily(Profile profile, ClientOptions options) {
    Connection connection = new Connection(profile, options);
    Producers producers = new Producers(connection);
    Batcher batcher =
        new Batcher(
            connection, producers, Batcher.Limits.DEFAULT, Batcher.OnFailure.CONTINUE, DEADLINE);
    Outstanding outstanding = new Outstanding(connection.log());
    connection.whenDropped(outstanding::release);
    return new Client(connection, producers, batcher, DEADLINE, ENQUEUE_DEADLINE, outstanding);
  }

  /**
   * Returns a client that shares this connection and gives each call and each {@link Kind#enqueue}
   * this deadline, retries included.
   */
  public Client withDeadline(Duration other) {
    Objects.requireNonNull(other, "deadline");
    return new Client(connection, producers, batcher, other, other, outstanding);
  }

  /** Returns the profile's URL. */
  public String url() {
    return connection.url();
  }

  /**
   * Creates a queue or, if it exists, updates the explicitly set settings that differ. Other
   * settings of an existing queue stay as they are. If the queue exists and no setting differs, any
   * permission on the queue is enough; otherwise the token needs {@code manage}.
   */
  public void ensureQueue(String name, QueueSettings settings) {
    UpdateQueueRequest request =
        UpdateQueueRequest.newBuilder()
            .setName(name)
            .setSettings(settings.wire())
            .setUpdateMask(settings.mask())
            .setAllowMissing(true)
            .build();
    admin(calls -> calls.updateQueue(request));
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

  /**
   * Changes the settings of a topic.
   *
   * @param discardUnroutable whether to confirm and discard a message that matches no binding; by
   *     default its publish fails with UNROUTABLE
   */
  public void updateTopic(String name, boolean discardUnroutable) {
    UpdateTopicRequest request =
        UpdateTopicRequest.newBuilder()
            .setName(name)
            .setDiscardUnroutable(discardUnroutable)
            .build();
    admin(calls -> calls.updateTopic(request));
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
   * Routes a topic's messages to a queue if their routing key matches {@code pattern}. A pattern
   * consists of words separated by dots; {@code *} matches one word and {@code #} any number. An
   * empty pattern matches every key.
   */
  public void createBinding(String topic, String queue, String pattern) {
    CreateBindingRequest request =
        CreateBindingRequest.newBuilder()
            .setTopic(topic)
            .setBinding(binding(queue, pattern))
            .build();
    admin(calls -> calls.createBinding(request));
  }

  /** Deletes the binding that has exactly this queue and pattern. */
  public void deleteBinding(String topic, String queue, String pattern) {
    DeleteBindingRequest request =
        DeleteBindingRequest.newBuilder()
            .setTopic(topic)
            .setBinding(binding(queue, pattern))
            .build();
    admin(calls -> calls.deleteBinding(request));
  }

  /**
   * Creates a schedule or replaces its whole configuration, and returns it with its next three
   * times. A setting that {@code spec} omits goes back to its default, but a paused schedule stays
   * paused. So a program can call this at every start. Needs the permission {@code manage}.
   *
   * @throws CallException with the reason {@code QUEUE_NOT_FOUND} or {@code TOO_MANY_SCHEDULES};
   *     with the code {@code INVALID_ARGUMENT} for a bad cron line or zone
   */
  public Schedule ensureSchedule(String name, ScheduleSpec spec) {
    UpdateScheduleRequest request =
        UpdateScheduleRequest.newBuilder()
            .setName(name)
            .setSpec(spec.wire(name))
            .setAllowMissing(true)
            .build();
    return admin(calls -> calls.updateSchedule(request)).getSchedule();
  }

  /**
   * Makes the schedules of the router's queues match its {@link Router#cron periodic kinds}. It
   * creates and updates schedules as a worker does. It also deletes those that no kind declares,
   * and cancels their run if the router has no handler for it. It needs the permission {@code
   * manage}, and runs no job, so call it at the end of a deploy.
   *
   * @throws IllegalArgumentException if the router has no {@code Kind}, or a kind has no queue
   */
  public void syncSchedules(Router router) {
    List<CronSchedules> all = new ArrayList<>();
    for (String queue : new QueueHandlers().on(router).byQueue().keySet()) {
      ensureQueue(queue);
      all.add(new CronSchedules(this, connection.log(), router, queue));
    }
    all.forEach(CronSchedules::ensure);
    all.forEach(CronSchedules::deleteUndeclared);
  }

  /**
   * Stops a schedule, without its times counting as missed. Fails with {@code SCHEDULE_NOT_FOUND}
   * if there is none.
   */
  public Schedule pauseSchedule(String name) {
    return updatePaused(name, bbq.v1.ScheduleSpec.newBuilder().setPaused(true));
  }

  /** Starts a paused schedule again. Fails with {@code SCHEDULE_NOT_FOUND} if there is none. */
  public Schedule resumeSchedule(String name) {
    return updatePaused(name, bbq.v1.ScheduleSpec.newBuilder().setPaused(false));
  }

  private Schedule updatePaused(String name, bbq.v1.ScheduleSpec.Builder spec) {
    UpdateScheduleRequest request =
        UpdateScheduleRequest.newBuilder()
            .setName(name)
            .setSpec(spec)
            .setUpdateMask(FieldMask.newBuilder().addPaths("paused"))
            .build();
    return admin(calls -> calls.updateSchedule(request)).getSchedule();
  }

  /** Returns a schedule. Fails with {@code SCHEDULE_NOT_FOUND} if there is none. */
  public Schedule getSchedule(String name) {
    GetScheduleRequest request = GetScheduleRequest.newBuilder().setName(name).build();
    return admin(calls -> calls.getSchedule(request)).getSchedule();
  }

  /**
   * Returns the schedules of a queue, ordered by name; for an empty name, all that the token may
   * manage.
   */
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

  /**
   * Deletes a schedule; its messages stay. Fails with {@code SCHEDULE_NOT_FOUND} if there is none.
   */
  public void deleteSchedule(String name) {
    DeleteScheduleRequest request = DeleteScheduleRequest.newBuilder().setName(name).build();
    admin(calls -> calls.deleteSchedule(request));
  }

  /**
   * Publishes a schedule's message now, even if the schedule is paused. The result is a duplicate
   * if the message has an id and the last run is unfinished. Fails with {@code SCHEDULE_NOT_FOUND}
   * if there is none.
   */
  public Published runSchedule(String name) {
    RunScheduleRequest request = RunScheduleRequest.newBuilder().setName(name).build();
    RunScheduleResponse run = storing(() -> admin(calls -> calls.runSchedule(request)));
    return new Published(run.getSequence(), run.getDuplicate(), Map.of());
  }

  /**
   * Publishes one message and waits for the confirmation. The result has the message's sequence
   * number, and says whether it was a duplicate and so not stored.
   *
   * <p>Concurrent publishes to one queue share calls: while one is in flight, the messages of other
   * threads collect for at most 2 ms. Each keeps its own result, deadline and span. A message with
   * an ordering key or an id waits while an earlier call with the same one is in flight.
   */
  public Published publish(String queue, Message message) {
    return publishOne(PublishRequest.newBuilder().setQueue(queue), message);
  }

  /** Publishes a message with this UTF-8 body. */
  public Published publish(String queue, String body) {
    return publish(queue, Message.of(body));
  }

  /** Publishes a message with this body. */
  public Published publish(String queue, byte[] body) {
    return publish(queue, Message.of(body));
  }

  /**
   * Publishes messages atomically and in order, and returns one result for each. The limits are
   * 10,000 messages and the server's {@code limits.request_bytes}.
   */
  public List<Published> publishAll(String queue, List<Message> messages) {
    return publishAll(PublishRequest.newBuilder().setQueue(queue), messages);
  }

  /**
   * Publishes one message to a topic. The result lists the queues that received it. Concurrent
   * publishes with the same topic and routing key share a call, as in {@link #publish(String,
   * Message)}.
   */
  public Published publishToTopic(String topic, String routingKey, Message message) {
    return publishOne(
        PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), message);
  }

  /**
   * Publishes messages to a topic atomically, with one routing key. Each result lists the queues
   * that received the message.
   */
  public List<Published> publishAllToTopic(
      String topic, String routingKey, List<Message> messages) {
    return publishAll(
        PublishRequest.newBuilder().setTopic(topic).setRoutingKey(routingKey), messages);
  }

  private Published publishOne(PublishRequest.Builder request, Message message) {
    List<Message> messages = List.of(message);
    Tracing.Span span = connection.tracing().send(destination(request), messages, false);
    return span.during(() -> {
      Message traced = span.injectInto(messages).get(0);
      Published published = storing(() -> batcher.publish(request.build(), traced, deadline()));
      if (!request.hasTopic()) {
        span.setMessageId(published.sequence());
      }
      return published;
    });
  }

  private List<Published> publishAll(PublishRequest.Builder request, List<Message> messages) {
    Tracing.Span span = connection.tracing().send(destination(request), messages, true);
    return span.during(() -> {
      if (messages.isEmpty()) {
        return List.of();
      }
      span.injectInto(messages).forEach(message -> request.addMessages(message.wire()));
      return storing(() -> producers.publish(request, deadline())).stream()
          .map(Published::of)
          .toList();
    });
  }

  static String destination(PublishRequest.Builder request) {
    return request.hasTopic() ? request.getTopic() : request.getQueue();
  }

  /**
   * Runs a publish that {@code close} waits for, and whose error says whether anything was stored.
   */
  private <R> R storing(Supplier<R> publish) {
    try {
      return outstanding.writing(publish);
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
    Batcher own =
        new Batcher(connection, producers, options.limits(), Batcher.OnFailure.STOP, timeout);
    return new Publisher(connection, own, outstanding, queue, options);
  }

  /**
   * Acks and publishes atomically across the queues of one namespace. Unless the request has a
   * producer id, the client gives it its own, so that the retries of this call are applied once.
   */
  public List<PublishResponse> transact(TransactRequest request) {
    return storing(() -> producers.transact(request, deadline()));
  }

  /**
   * Returns the state or outcome of the newest message with this {@link Message#id(String) id}. The
   * token name that published it needs the permission {@code publish}, and any other {@code read}.
   *
   * @throws MessageNotFoundException if the id is unknown, or its outcome is no longer kept
   */
  public MessageStatus getMessage(String queue, String id) {
    return messageCalls(queue, id).get();
  }

  /** Like {@link #getMessage}, but also returns the message itself while it exists. */
  public MessageDetails inspectMessage(String queue, String id) {
    return messageCalls(queue, id).inspect();
  }

  /**
   * Waits until the message with this id has finished, successfully or not, and returns its
   * outcome. The wait survives lost connections and server restarts. Throws like {@link
   * #getMessage}.
   *
   * @throws TimeoutException if no outcome is known after {@code timeout}; up to 5 s later if the
   *     server does not answer. The message is not affected
   * @throws Permanent if a handler waits for an unfinished message of its own queue. Such handlers
   *     could take all slots, and wait for ever
   */
  public MessageStatus waitForMessage(String queue, String id, Duration timeout)
      throws TimeoutException {
    return messageCalls(queue, id).awaitOutcome(timeout);
  }

  /**
   * Returns the current status of the message with this id and then each new one, and ends with its
   * outcome. Changes in quick succession may be seen as one. The stream blocks while it waits,
   * survives lost connections and server restarts, and need not be closed. It throws like {@link
   * #getMessage}.
   */
  public Stream<MessageStatus> watchMessage(String queue, String id) {
    return messageCalls(queue, id).watch();
  }

  /**
   * Removes the waiting message with this id, or asks the consumer of a running one to stop. Throws
   * like {@link #getMessage}, but a token name that did not publish the message needs {@code
   * manage}.
   */
  public Cancellation cancelMessage(String queue, String id) {
    return messageCalls(queue, id).cancel();
  }

  /**
   * Returns up to {@code max} outcomes of a queue's finished messages that have an id, newest
   * first, without their results. Needs the permission {@code read}.
   */
  public List<MessageStatus> listOutcomes(String queue, int max) {
    List<MessageStatus> outcomes = new ArrayList<>();
    ListOutcomesRequest.Builder request = ListOutcomesRequest.newBuilder().setQueue(queue);
    while (outcomes.size() < max) {
      request.setPageSize(Math.min(max - outcomes.size(), PAGE_SIZE_MAX));
      ListOutcomesResponse page = admin(calls -> calls.listOutcomes(request.build()));
      page.getOutcomesList().forEach(outcome -> outcomes.add(new MessageStatus(outcome)));
      if (page.getNextPageToken().isEmpty()) {
        break;
      }
      request.setPageToken(page.getNextPageToken());
    }
    return outcomes;
  }

  /**
   * Like {@link #work(String, Handler, WorkOptions)}, with default options: 8 concurrent handlers.
   */
  public void work(String queue, Handler handler) {
    work(queue, handler, new WorkOptions());
  }

  /** Like {@link #work(String, Handler)}, and waits for the future that the handler returns. */
  public void work(String queue, Handler.Async handler) {
    work(queue, handler, new WorkOptions());
  }

  /**
   * Like {@link #work(String, Handler, WorkOptions)}, and waits for the future that the handler
   * returns.
   */
  public void work(String queue, Handler.Async handler, WorkOptions options) {
    work(queue, (Handler) handler, options);
  }

  /**
   * Runs {@code handler} for each message of a queue, and blocks until the worker is stopped.
   *
   * <p>The JVM's shutdown, an interrupt of this thread and {@link #close} all stop it in the same
   * way. It accepts no more messages, returns those that no handler has started, and gives running
   * handlers the grace period to finish. Then it interrupts them and returns their messages too. No
   * returned message loses an attempt. The worker survives lost connections and server restarts.
   *
   * @throws CallException after such a stop, on a permanent error such as a missing queue or a
   *     token that may not consume from it; or with {@code ABORTED} if cancelled handlers hold all
   *     slots for the grace period, or gRPC no longer ends its calls
   * @throws Error after such a stop, if one of the client's own threads has had a fatal error, such
   *     as an {@link OutOfMemoryError}. An error that a handler throws only fails its attempt
   * @throws java.io.UncheckedIOException if the liveness file cannot be created
   */
  public void work(String queue, Handler handler, WorkOptions options) {
    work(new QueueHandlers().on(queue, handler), options);
  }

  /** Like {@link #work(Router, WorkOptions)}, with default options. */
  public void work(Router router) {
    work(router, new WorkOptions());
  }

  /**
   * Like {@link #work(QueueHandlers, WorkOptions)}, for every queue that the router's {@link Kind}s
   * declare. The worker first waits for the server, creates the missing queues with default
   * settings, ensures the {@link Router#cron schedules}, and warns of a queue that allows fewer
   * attempts or less time than a kind. The queue's limit then applies. The other {@code work}
   * methods do that too, for a router that serves the queue of one of its kinds.
   *
   * @throws CallException with {@code FAILED_PRECONDITION} if a kind's queue is at-most-once; with
   *     {@code PERMISSION_DENIED} if the token may not create a missing queue
   * @throws IllegalArgumentException if the router has no {@code Kind}
   */
  public void work(Router router, WorkOptions options) {
    work(new QueueHandlers().on(router), options);
  }

  /** Like {@link #work(QueueHandlers, WorkOptions)}, with default options. */
  public void work(QueueHandlers handlers) {
    work(handlers, new WorkOptions());
  }

  /**
   * Like {@link #work(String, Handler, WorkOptions)}, for several queues, each with its own slots.
   * A permanent error of one queue stops the whole worker.
   */
  public void work(QueueHandlers handlers, WorkOptions options) {
    if (handlers.byQueue().isEmpty()) {
      throw new IllegalArgumentException(
          "a worker needs at least one queue; add it with QueueHandlers.on");
    }
    Worker worker =
        new Worker(
            connection,
            this::plainCalls,
            handlers,
            options,
            new StartChecks(this, connection, handlers));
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
    return new Subscription(connection, plainCalls(queue), options, outstanding).open(deadline());
  }

  /**
   * Long-polls for up to {@code wait} (at most 60 s) and returns up to {@code max} messages (at
   * most 1,000), or an empty list. Their leases last for the queue's lease duration and are not
   * extended automatically.
   */
  public List<Delivery> receive(String queue, int max, Duration wait) {
    return receive(
        ReceiveRequest.newBuilder()
            .setQueue(queue)
            .setMaxMessages(max)
            .setWait(Times.wire(wait))
            .build());
  }

  /** Like {@link #receive(String, int, Duration)}, with access to every field of the request. */
  public List<Delivery> receive(ReceiveRequest request) {
    Deadline deadline =
        deadline().offset(NANOSECONDS.convert(Times.duration(request.getWait())), NANOSECONDS);
    ReceiveRequest named =
        request.toBuilder()
            .setConsumerName(ConsumerName.orDefault(request.getConsumerName()))
            .build();
    PlainCalls origin = plainCalls(request.getQueue());
    Tracing.Span span = connection.tracing().receive(request.getQueue());
    return span.during(() -> {
      List<Delivery> deliveries =
          outstanding
              .polling(() -> connection.unary(QueueServiceGrpc.getReceiveMethod(), named, deadline))
              .getDeliveriesList()
              .stream()
              .map(wire -> new Delivery(wire, origin))
              .toList();
      span.recordReceived(deliveries);
      return deliveries;
    });
  }

  /** Acks messages by receipt. Returns the receipts that failed; all others succeeded. */
  public List<ReceiptFailure> ack(String queue, List<String> receipts) {
    return connection
        .tracing()
        .settleAll("ack", queue, receipts.size())
        .during(() -> outstanding.writing(() -> plainCalls(queue).ack(receipts)));
  }

  /** Nacks messages by receipt. Returns the receipts that failed; all others succeeded. */
  public List<ReceiptFailure> nack(String queue, List<String> receipts, Nack how) {
    return connection
        .tracing()
        .settleAll("nack", queue, receipts.size())
        .during(() -> outstanding.writing(() -> plainCalls(queue).nack(receipts, how)));
  }

  /**
   * Makes leases end {@code lease} from now; null means the queue's lease duration. Returns the
   * receipts that failed.
   */
  public List<ReceiptFailure> extend(String queue, List<String> receipts, Duration lease) {
    return plainCalls(queue).extend(receipts, lease);
  }

  /**
   * Calls the generated AdminService stub: {@code client.admin(calls -> calls.getQueue(request))}.
   * Unary calls are retried where that is safe. A stream's iterator throws gRPC's own exception,
   * which {@link CallException#from} converts.
   */
  public <R> R admin(Function<AdminServiceBlockingStub, R> calls) {
    try {
      return calls.apply(
          AdminServiceGrpc.newBlockingStub(new RetryingChannel(connection, timeout)));
    } catch (StatusRuntimeException error) {
      throw CallException.from(error);
    }
  }

  /**
   * Stops the workers, with their grace period, and ends long polls and deliveries. Then it waits
   * up to 10 s for the publishes, acks, nacks and transactions that any thread has started, closes
   * all subscriptions like {@link Subscription#close}, cancels all calls and closes the connection.
   * Later calls fail with {@code CANCELLED}, also on clients from {@link #withDeadline}.
   *
   * @throws PublisherStoppedException after closing, if a {@link Publisher} still had unconfirmed
   *     messages, and has failed
   */
  @Override
  public void close() {
    outstanding.close(connection);
  }

  Deadline enqueueDeadline() {
    return Waits.deadline(enqueueTimeout);
  }

  /** Returns a client for the next of several calls that share a deadline. */
  Client until(Deadline shared) {
    return withDeadline(Waits.left(shared));
  }

  private Deadline deadline() {
    return Waits.deadline(timeout);
  }

  private PlainCalls plainCalls(String queue) {
    return new PlainCalls(connection, producers, outstanding, queue, timeout);
  }

  private MessageCalls messageCalls(String queue, String id) {
    return new MessageCalls(connection, queue, id, timeout);
  }

  private static Binding binding(String queue, String pattern) {
    return Binding.newBuilder().setQueue(queue).setPattern(pattern).build();
  }
}
