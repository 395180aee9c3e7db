package bbq.conformance;

import static bbq.conformance.Check.fails;
import static bbq.conformance.Check.holds;
import static bbq.conformance.Check.same;
import static bbq.conformance.Check.until;
import static bbq.conformance.Check.untilCounts;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import bbq.client.CallException;
import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Handler;
import bbq.client.Message;
import bbq.client.Middleware;
import bbq.client.Permanent;
import bbq.client.Published;
import bbq.client.QueueSettings;
import bbq.client.RetryAfter;
import bbq.client.Snooze;
import bbq.client.WorkOptions;
import bbq.client.testing.Outcome;
import bbq.client.testing.Outcome.Kind;
import bbq.client.testing.TestDelivery;
import bbq.conformance.Guide.Order;
import bbq.v1.Failure;
import bbq.v1.GetQueueRequest;
import bbq.v1.PeekMessagesRequest;
import bbq.v1.PeekedMessage;
import bbq.v1.Topic;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.concurrent.SubmissionPublisher;
import java.util.concurrent.TimeUnit;
import java.util.logging.Logger;
import java.util.logging.SimpleFormatter;
import java.util.logging.StreamHandler;

/**
 * The scenarios of clients/conformance/scenarios.md about the client inside an application's
 * process.
 */
record Handlers(Client client, String queue) {
  private static final WorkOptions ONE = new WorkOptions().concurrency(1);

  /** {@code reason} is part of the dead letter's reason, or null for a success. */
  private record Ending(String reason, Handler.Async handler) {}

  private static final class Unprintable extends RuntimeException {
    private static final long serialVersionUID = 1L;

    @Override
    public String getMessage() {
      throw new AssertionError("no message");
    }

    @Override
    public synchronized Throwable getCause() {
      throw new IllegalStateException("no cause");
    }
  }

  void endings() throws Exception {
    List<Long> leasedWhileWorking = new CopyOnWriteArrayList<>();
    Runnable work = () -> leasedWhileWorking.add(leased());
    Map<String, Ending> endings = failures();
    endings.put("slow future", new Ending(null, job -> later(work)));
    endings.put("slow nested future", new Ending(null, job -> completedFuture(later(work))));
    endings.put(
        "slow minimal stage", new Ending(null, job -> later(work).minimalCompletionStage()));
    endings.put("ordinary", new Ending(null, job -> leasedWhileWorking.add(leased())));
    client
        .withDeadline(Scenarios.FIRST_CALL)
        .ensureQueue(queue, new QueueSettings().maxAttempts(1));
    client.publishAll(queue, endings.keySet().stream().map(Message::of).toList());
    // With one message in flight, an early ack would make the count 0, or let the work overlap.
    working(
        job -> endings.get(job.text()).handler().start(job),
        ONE.maxInFlight(1),
        () -> {
          until("the last message is handled", () -> leasedWhileWorking.size() == 4);
          untilCounts(client, queue, 0, 0);
        });
    same(List.of(1L, 1L, 1L, 1L), leasedWhileWorking, "the leases while the work ran");
    endings.values().removeIf(ending -> ending.reason() == null);
    untilCounts(client, queue + ".dead", endings.size(), 0);
    for (PeekedMessage dead : peek(queue + ".dead")) {
      String name = dead.getMessage().getBody().toStringUtf8();
      String reason = dead.getLastFailure().getError();
      holds(
          endings.containsKey(name) && reason.contains(endings.get(name).reason()),
          name + ": " + reason);
    }
  }

  private static Map<String, Ending> failures() {
    Map<String, Ending> all = new LinkedHashMap<>();
    all.put(
        "error",
        new Ending("OutOfMemoryError: pretended", throwing(new OutOfMemoryError("pretended"))));
    all.put("recursion", new Ending("StackOverflowError", job -> recurse()));
    all.put(
        "interrupted", new Ending("InterruptedException", throwing(new InterruptedException())));
    all.put(
        "interrupt flag",
        new Ending(
            "interrupt flag",
            job -> {
              Thread.currentThread().interrupt();
              return null;
            }));
    all.put("unprintable", new Ending("Unprintable", throwing(new Unprintable())));
    Exception cycle = new Exception("a cycle");
    cycle.initCause(new Exception(cycle));
    all.put("cycle", new Ending("a cycle", throwing(cycle)));
    all.put(
        "wrapped",
        new Ending("inside", throwing(new CompletionException(new Permanent("inside")))));
    all.put(
        "failed future",
        new Ending("IOException: late", job -> failedFuture(new IOException("late"))));
    all.put(
        "nested future",
        new Ending("deep", job -> completedFuture(failedFuture(new Error("deep")))));
    all.put(
        "cancelled future",
        new Ending(
            "CancellationException",
            job -> {
              FutureTask<Void> task = new FutureTask<>(() -> null);
              task.cancel(false);
              return task;
            }));
    all.put("returned exception", new Ending("not thrown", job -> new IOException("not thrown")));
    all.put("thread", new Ending("cannot wait", job -> new Thread()));
    all.put("publisher", new Ending("cannot wait", job -> new SubmissionPublisher<>()));
    return all;
  }

  private static Handler.Async throwing(Throwable failure) {
    return job -> {
      if (failure instanceof Error error) {
        throw error;
      }
      throw (Exception) failure;
    };
  }

  private static int recurse() {
    return recurse() + 1;
  }

  private static CompletableFuture<Void> later(Runnable work) {
    return CompletableFuture.runAsync(
        work, CompletableFuture.delayedExecutor(100, TimeUnit.MILLISECONDS));
  }

  void failureReport() throws Exception {
    ByteArrayOutputStream log = new ByteArrayOutputStream();
    StreamHandler listener = new StreamHandler(log, new SimpleFormatter());
    Logger logger = Logger.getLogger("bbq.client");
    logger.addHandler(listener);
    client
        .withDeadline(Scenarios.FIRST_CALL)
        .ensureQueue(queue, new QueueSettings().maxAttempts(1));
    client.publish(queue, "one");
    working(job -> lookUpSku(), ONE, this::untilDeadLetter);
    listener.flush();
    logger.removeHandler(listener);
    Failure failure = peek(queue + ".dead").get(0).getLastFailure();
    List<String> lines = failure.getError().lines().toList();
    same("java.lang.IllegalStateException: no sku", lines.get(0), "the first line");
    holds(
        lines.get(1).contains("lookUpSku(Handlers.java:"),
        "the innermost frame is " + lines.get(1));
    holds(
        lines.contains("Caused by: java.io.IOException: no catalog"),
        "the cause is missing: " + lines);
    holds(!failure.getError().contains("bbq.client."), "the client's frames are in " + lines);
    for (String part : List.of("no sku", "lookUpSku", "no catalog")) {
      holds(log.toString().contains(part), "the log lacks " + part);
    }
    String name = failure.getConsumerName();
    holds(
        name.matches("Runner@[^@:]+:" + ProcessHandle.current().pid()),
        "the worker's name is " + name);
  }

  private static Object lookUpSku() {
    throw new IllegalStateException("no sku", new IOException("no catalog"));
  }

  void helpers() throws Exception {
    client.withDeadline(Scenarios.FIRST_CALL).ensureQueue(queue);
    client.publishAll(queue, List.of(Message.ofJson(new Order(7, 2)), Message.of("{not JSON")));
    List<Object> seen = new CopyOnWriteArrayList<>();
    WorkOptions options = ONE.middleware(noting("outer", seen)).middleware(noting("inner", seen));
    working(
        job -> seen.add(List.of(job.json(Order.class), job.attributes().get("content-type"))),
        options,
        this::untilDeadLetter);
    same(
        List.of(
            "outer",
            "inner",
            List.of(new Order(7, 2), "application/json"),
            "outer",
            "inner",
            "inner failed",
            "outer failed"),
        seen,
        "what ran");
    String reason = peek(queue + ".dead").get(0).getLastFailure().getError();
    holds(reason.contains("not JSON for a"), reason);
    topics();
  }

  private static Middleware noting(String name, List<Object> seen) {
    return (job, next) -> {
      seen.add(name);
      try {
        next.handle(job);
      } catch (Permanent failure) {
        seen.add(name + " failed");
        throw failure;
      }
    };
  }

  private void topics() {
    String topic = queue + "-topic";
    Message message = Message.ofJson(new Order(1, 1));
    client.createTopic(topic);
    client.createTopic(topic);
    client.createBinding(topic, queue, "eu.*");
    same(
        List.of(1),
        topicsNamed(topic).stream().map(Topic::getBindingsCount).toList(),
        "the bindings");
    same(
        Set.of(queue),
        client.publishToTopic(topic, "eu.new", message).routed().keySet(),
        "who got one");
    List<Published> many = client.publishAllToTopic(topic, "eu.new", List.of(message, message));
    same(List.of(1, 1), many.stream().map(one -> one.routed().size()).toList(), "who got several");
    Delivery job = client.receive(queue, 1, Duration.ofSeconds(30)).get(0);
    same(
        Set.of(queue),
        job.ackAndPublishToTopic(topic, "eu.done", message).routed().keySet(),
        "who got it");
    untilCounts(client, queue, 3, 0);
    client.deleteBinding(topic, queue, "eu.*");
    fails(
        "FAILED_PRECONDITION", "UNROUTABLE", () -> client.publishToTopic(topic, "eu.new", message));
    client.updateTopic(topic, true);
    same(
        Map.of(),
        client.publishToTopic(topic, "eu.new", message).routed(),
        "who got it without a binding");
    client.deleteTopic(topic);
    same(List.of(), topicsNamed(topic), "the deleted topic");
  }

  private List<Topic> topicsNamed(String name) {
    return client.listTopics().stream().filter(topic -> topic.getName().equals(name)).toList();
  }

  void testing() throws Exception {
    Guide.withoutAServer();
    Duration delay = Duration.ofMinutes(1);
    TestDelivery built = TestDelivery.of(Message.of("x").attribute("a", "b")).attempt(3);
    same(
        List.of(3, Map.of("a", "b"), Kind.UNSETTLED),
        List.of(built.delivery().attempt(), built.delivery().attributes(), built.outcome().kind()),
        "it");
    built.delivery().deadLetter("why");
    built.delivery().ack();
    same(
        new Outcome(Kind.DEAD_LETTERED, "why", null, List.of(), null),
        built.outcome(),
        "the outcome");
    Outcome snoozed = TestDelivery.of("x").run(throwing(new Snooze(delay)));
    same(List.of(Kind.SNOOZED, delay), List.of(snoozed.kind(), snoozed.delay()), "the snooze");
    Outcome nacked = TestDelivery.of("x").run(job -> failedFuture(new RetryAfter(delay, "busy")));
    same(List.of(Kind.NACKED, delay), List.of(nacked.kind(), nacked.delay()), "the nack");
    holds(nacked.reason().startsWith("bbq.client.RetryAfter: busy"), nacked.reason());
    Child.run(Map.of("BBQ_URL", "https://127.0.0.1:1", "BBQ_TOKEN", "wrong"), "server");
  }

  void exit() throws Exception {
    client.withDeadline(Scenarios.FIRST_CALL).ensureQueue(queue);
    String said = Child.run(Map.of(), "publish", queue, queue + "-none");
    holds(said.contains("1 messages for the queue " + queue + "-none "), "the child said: " + said);
    if (!said.contains(" messages for the queue " + queue + " ")) {
      untilCounts(client, queue, 1_000, 0);
    }
  }

  /** Runs a worker until {@code meanwhile} has returned. */
  private void working(Handler.Async handler, WorkOptions options, Runnable meanwhile)
      throws Exception {
    FutureTask<Void> worker = new FutureTask<>(() -> client.work(queue, handler, options), null);
    Thread thread = new Thread(worker);
    thread.start();
    try {
      meanwhile.run();
      holds(!worker.isDone(), "the worker has ended");
    } finally {
      thread.interrupt();
    }
    worker.get(Check.BOUND.toSeconds(), TimeUnit.SECONDS);
  }

  private void untilDeadLetter() {
    untilCounts(client, queue, 0, 0);
    until(
        "there is a dead letter",
        () -> {
          try {
            return !peek(queue + ".dead").isEmpty();
          } catch (CallException missing) {
            same("QUEUE_NOT_FOUND", missing.reason().orElse(null), missing.getMessage());
            return false;
          }
        });
  }

  private long leased() {
    GetQueueRequest request = GetQueueRequest.newBuilder().setName(queue).build();
    return client.admin(calls -> calls.getQueue(request)).getQueue().getStats().getLeased();
  }

  private List<PeekedMessage> peek(String name) {
    PeekMessagesRequest request =
        PeekMessagesRequest.newBuilder().setQueue(name).setPageSize(100).build();
    return client.admin(calls -> calls.peekMessages(request)).getMessagesList();
  }
}
