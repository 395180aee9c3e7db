package bbq.client;

import bbq.v1.AdminServiceGrpc;
import bbq.v1.QueueServiceGrpc;
import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import com.google.protobuf.MessageLite;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.grpc.stub.ClientCalls;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * The connection to a server or cluster. Reconnects when it is lost, and applies deadlines and retries to
 * unary calls.
 *
 * <p>Invariant: a call that is not idempotent is retried only if the server certainly did not process it.
 */
final class Connection {
  /** Which failures allow a call to be retried. */
  enum RetryPolicy {
    /** The call is idempotent. */
    IDEMPOTENT(null),
    /** The server deduplicates a sequenced publish for 10 minutes; one minute is left for transit. */
    PUBLISH(Duration.ofMinutes(9)),
    /** The server deduplicates a transaction id for an hour. */
    TRANSACTION(Duration.ofMinutes(55)),
    /** Like TRANSACTION, but rejections are not retried: a queue may never have space for the whole batch. */
    BATCHED_TRANSACTION(TRANSACTION.deduplicationWindow),
    /** The call is not idempotent, so it is retried only if the server certainly did not process it. */
    UNPROCESSED(null);

    private final Duration deduplicationWindow;

    RetryPolicy(Duration deduplicationWindow) {
      this.deduplicationWindow = deduplicationWindow;
    }

    /** Derives the policy from the method's {@code idempotency_level} in proto/. */
    static RetryPolicy of(MethodDescriptor<?, ?> method) {
      IdempotencyLevel level = method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
          ? schema.getMethodDescriptor().getOptions().getIdempotencyLevel()
          : IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
      return level == IdempotencyLevel.IDEMPOTENCY_UNKNOWN ? UNPROCESSED : IDEMPOTENT;
    }

    boolean allows(CallException error) {
      if (this == BATCHED_TRANSACTION && error.isRejection()) {
        return false;
      }
      return error.isTransient() && (error.isUnprocessed() || this != UNPROCESSED);
    }

    /**
     * Whether a retry is still deduplicated, {@code time} after the first attempt with an unknown outcome.
     */
    boolean allowsAfter(Duration time) {
      return deduplicationWindow == null || time.compareTo(deduplicationWindow) < 0;
    }
  }

  /** The calls whose response may be large, whatever the size of the request. */
  private static final Set<MethodDescriptor<?, ?>> DOWNLOADS =
      Set.of(QueueServiceGrpc.getReceiveMethod(), AdminServiceGrpc.getPeekMessagesMethod());
  /** The size of such a response, unless a single message is larger. */
  private static final int DOWNLOAD_BYTES = 4 * 1024 * 1024;
  /** The calls that {@link Client#close} waits for. */
  private static final Set<MethodDescriptor<?, ?>> WRITES = Set.of(
      QueueServiceGrpc.getPublishMethod(), QueueServiceGrpc.getAckMethod(), QueueServiceGrpc.getNackMethod(),
      QueueServiceGrpc.getTransactMethod());
  private static final Namespaces NAMESPACES = new Namespaces();

  final String url;
  /**
   * Runs background calls: settlements, lease extensions and batched publishes. After shutdown, a task runs
   * on the submitting thread, where its call fails.
   */
  final ExecutorService calls = new ThreadPoolExecutor(
      0, Integer.MAX_VALUE, 60, TimeUnit.SECONDS, new SynchronousQueue<>(), daemon("bbq-call"),
          (call, pool) -> call.run());
  /** After shutdown, it drops its tasks. */
  final ScheduledExecutorService timer =
      new ScheduledThreadPoolExecutor(1, daemon("bbq-timer"), new ThreadPoolExecutor.DiscardPolicy());
  private final Authorization authorization;
  private final Nodes nodes;
  /** Each completes when its write ends. */
  private final Set<CompletableFuture<Void>> writes = ConcurrentHashMap.newKeySet();
  private final Set<Context.CancellableContext> polls = ConcurrentHashMap.newKeySet();
  private volatile boolean closed;

  Connection(Profile profile) {
    url = profile.url();
    List<Endpoint> endpoints = Endpoint.parseAll(url);
    if ("http3".equals(profile.transport())) {
      throw Endpoint.invalid(url, "grpc-java has no HTTP/3; use transport = \"auto\" or \"http2\"");
    }
    if ((profile.clientCertificate() == null) != (profile.clientKey() == null)) {
      throw Endpoint.invalid(url, "`client_certificate` and `client_key` must be set together");
    }
    authorization = new Authorization(profile);
    boolean usesTls = endpoints.stream().anyMatch(endpoint -> endpoint.scheme() == Endpoint.Scheme.HTTPS);
    Sockets sockets = new Sockets(usesTls ? new Certificates(profile).credentials() : null);
    nodes = new Nodes(url, endpoints, sockets, timer, calls);
  }

  /** Connects, retrying for up to {@code wait} because the server may still be starting. */
  void connect(Duration wait) {
    Deadline deadline = Deadline.after(wait);
    CallException first;
    try {
      // The first pass may take longer than `wait`.
      Client.await(transport());
      return;
    } catch (CallException failed) {
      first = failed;
    }
    if (!first.isTransient() || deadline.hasPassed()) {
      throw first;
    }
    awaitTransport(deadline, first, error -> {});
  }

  /** Like {@link Nodes#transport}. A callback that takes a lock or blocks must run on another thread. */
  CompletableFuture<Transport> transport() {
    CompletableFuture<Transport> waiter = nodes.transport();
    if (waiter.isDone() && !waiter.isCompletedExceptionally()) {
      return waiter;
    }
    CompletableFuture<Transport> result = new CompletableFuture<>();
    waiter.whenComplete((transport, error) -> {
      if (error instanceof CallException failed) {
        result.completeExceptionally(authorization.allowingRenewal(failed));
      } else {
        result.complete(transport);
      }
    });
    result.whenComplete((transport, error) -> waiter.cancel(false));
    return result;
  }

  /** Waits for a transport. At the deadline, it throws the most telling reason why there is none. */
  Transport awaitTransport(Deadline deadline) {
    return awaitTransport(deadline, error -> {});
  }

  /** Like {@link #awaitTransport(Deadline)}. {@code onRetry} gets that reason after each failed pass. */
  Transport awaitTransport(Deadline deadline, Consumer<CallException> onRetry) {
    return awaitTransport(deadline, null, onRetry);
  }

  private Transport awaitTransport(
      Deadline deadline, CallException earlier, Consumer<CallException> onRetry) {
    CallException failure = earlier;
    do {
      CompletableFuture<Transport> waiter = transport();
      try {
        return waiter.get(deadline.left().toNanos(), TimeUnit.NANOSECONDS);
      } catch (ExecutionException failed) {
        CallException error = (CallException) failed.getCause();
        if (!error.isTransient()) {
          throw error;
        }
        failure = CallException.moreTelling(failure, error);
        onRetry.accept(failure);
      } catch (TimeoutException late) {
        failure = CallException.moreTelling(failure, nodes.failure());
      } catch (InterruptedException interrupted) {
        throw interrupted().unsent();
      } finally {
        waiter.cancel(false);
      }
    } while (!deadline.hasPassed());
    throw failure == null ? CallException.connectDeadline(url) : failure;
  }

  /** Returns the channel for calls on a transport. It adds the token, the namespace and the trace context. */
  Channel channel(Transport transport) {
    return Tracing.TRACING.propagating(ClientInterceptors.intercept(transport, authorization, NAMESPACES));
  }

  /** Returns the deadline as renewed by the progress on the current transport. */
  Deadline renewed(Deadline deadline) {
    Transport transport = nodes.current();
    return transport == null ? deadline : deadline.renewedAt(transport.movedAt());
  }

  /** Makes a unary call, with the retry policy that proto/ implies for the method. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
    return unary(method, request, RetryPolicy.of(method), deadline);
  }

  /** Makes a unary call, retrying as {@code policy} allows until the deadline has passed. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, RetryPolicy policy, Deadline initial) {
    return unary(method, request, policy, initial, error -> {});
  }

  /** The same; {@code onRetry} gets each failure after which the call goes on. */
  <Q, R> R unary(MethodDescriptor<Q, R> method, Q request, RetryPolicy policy, Deadline initial,
      Consumer<CallException> onRetry) {
    Supplier<R> call = () -> retry(method, request, policy, initial, onRetry);
    return WRITES.contains(method) ? writing(call) : call.get();
  }

  /** Runs a write that {@link #beginClose} reports, including any wait before its call. */
  <R> R writing(Supplier<R> write) {
    CompletableFuture<Void> ended = new CompletableFuture<>();
    writes.add(ended);
    try {
      return write.get();
    } finally {
      writes.remove(ended);
      ended.complete(null);
    }
  }

  /** Runs a long poll that {@link #beginClose} cancels. */
  <R> R polling(Supplier<R> poll) {
    Context.CancellableContext context = Context.current().withCancellation();
    Context previous = context.attach();
    polls.add(context);
    try {
      return poll.get();
    } catch (CallException error) {
      throw polls.contains(context) || closed ? error : CallException.closedInFlight(error);
    } finally {
      polls.remove(context);
      context.detachAndCancel(previous, null);
    }
  }

  /** Cancels the long polls, and returns a future for each write that is running. */
  List<CompletableFuture<Void>> beginClose() {
    List<CompletableFuture<Void>> running = List.copyOf(writes);
    for (Context.CancellableContext poll : polls) {
      polls.remove(poll);
      poll.cancel(null);
    }
    return running;
  }

  private <Q, R> R retry(MethodDescriptor<Q, R> method, Q request, RetryPolicy policy, Deadline initial,
      Consumer<CallException> onRetry) {
    long bytes = DOWNLOADS.contains(method) ? DOWNLOAD_BYTES : ((MessageLite) request).getSerializedSize();
    Deadline limit = initial.limitFor(bytes);
    Deadline deadline = initial;
    Backoff backoff = new Backoff();
    // The start time of the first failed attempt that may have taken effect.
    Long firstUnknownAt = null;
    while (true) {
      Transport transport;
      try {
        transport = awaitTransport(deadline, onRetry);
      } catch (CallException unreachable) {
        throw firstUnknownAt == null ? unreachable : unreachable.afterUnknownOutcome();
      }
      long started = System.nanoTime();
      if (firstUnknownAt != null && !policy.allowsAfter(Duration.ofNanos(started - firstUnknownAt))) {
        throw new CallException(Status.Code.UNAVAILABLE,
            "the connection came back after the time for which the server deduplicates a retry");
      }
      CallException error;
      try {
        return attempt(transport, method, request, deadline, limit);
      } catch (StatusRuntimeException failed) {
        error = error(transport, failed);
      }
      if (!error.isUnprocessed()) {
        firstUnknownAt = firstUnknownAt == null ? started : firstUnknownAt;
        // A transfer that broke off was progress until then. One that the server has refused was not.
        if (transport.movedAt() - started > 0 && error.reason().isEmpty()) {
          deadline = deadline.renewedAt(transport.movedAt()).atMost(limit);
        }
      }
      Optional<Duration> delay = backoff.within(deadline.left(), error);
      Duration since =
          firstUnknownAt == null ? Duration.ZERO : Duration.ofNanos(System.nanoTime() - firstUnknownAt);
      if (!policy.allows(error) || delay.isEmpty() || !policy.allowsAfter(since.plus(delay.get()))) {
        throw firstUnknownAt == null ? error : error.afterUnknownOutcome();
      }
      onRetry.accept(error);
      sleep(delay.get());
    }
  }

  /** Makes one attempt. It ends at {@code deadline}, which progress may move up to {@code limit}. */
  private <Q, R> R attempt(
      Transport transport, MethodDescriptor<Q, R> method, Q request, Deadline deadline, Deadline limit) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(limit.left().toNanos(), TimeUnit.NANOSECONDS);
    if (limit.end() == deadline.end()) {
      return ClientCalls.blockingUnaryCall(channel(transport), method, options, request);
    }
    Future<R> response = ClientCalls.futureUnaryCall(channel(transport).newCall(method, options), request);
    try {
      for (Deadline next = deadline; !next.hasPassed(); next = next.renewedAt(transport.movedAt())) {
        try {
          return response.get(next.left().toNanos(), TimeUnit.NANOSECONDS);
        } catch (TimeoutException stillRunning) {
          // The loop goes on if there has been progress.
        }
      }
      long seconds = deadline.timeout().length().toSeconds();
      throw Status.DEADLINE_EXCEEDED.withDescription("no response, and no progress for " + seconds + " s")
          .asRuntimeException();
    } catch (ExecutionException failed) {
      throw (StatusRuntimeException) failed.getCause();
    } catch (InterruptedException interrupted) {
      throw interrupted();
    } finally {
      response.cancel(true);
    }
  }

  /** Starts a call and requests its first response. The caller requests further ones and cancels the call. */
  static <Q, R> void start(ClientCall<Q, R> call, Q request, ClientCall.Listener<R> listener) {
    call.start(listener, new Metadata());
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  /** Converts the failure of a call on {@code transport}. */
  CallException error(Transport transport, StatusRuntimeException failed) {
    CallException error = CallException.from(failed);
    if (closed) {
      return error.isUnprocessed() ? CallException.closed("client") : CallException.closedInFlight(failed);
    }
    error = authorization.allowingRenewal(error);
    if (error.isAwaitingRenewal() && authorization.dependsOnConnection()) {
      transport.retire();
    }
    return error;
  }

  boolean isClosed() {
    return closed;
  }

  /** Cancels all calls and closes the transports, waiting up to a second for them to terminate. */
  void close() {
    closed = true;
    timer.shutdownNow();
    calls.shutdown();
    nodes.close();
  }

  private static void sleep(Duration delay) {
    try {
      Thread.sleep(delay.toMillis());
    } catch (InterruptedException interrupted) {
      throw interrupted();
    }
  }

  /** Restores the thread's interrupt flag and returns the exception for an interrupted call. */
  static CallException interrupted() {
    Thread.currentThread().interrupt();
    return new CallException(Status.Code.CANCELLED, "the thread was interrupted");
  }

  private static ThreadFactory daemon(String name) {
    return work -> {
      Thread thread = new Thread(work, name);
      thread.setDaemon(true);
      return thread;
    };
  }
}
