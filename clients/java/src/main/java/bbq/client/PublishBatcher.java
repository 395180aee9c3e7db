package bbq.client;

import bbq.v1.PublishRequest;
import com.google.protobuf.CodedOutputStream;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;

/**
 * Lets concurrent publishes of single messages share a call. Per target, one call is in flight, and the
 * messages that arrive meanwhile go into the next. A message that finds no call in flight is sent at once, by
 * its caller's thread, and so is one that has waited long. Shared calls run on a pool thread, so that any
 * caller can stop waiting.
 *
 * <p>Invariants: a caller's deadline, interrupt or rejected message never fails another caller. A message is
 * put into a new request only if the previous one certainly stored nothing. The parts of a rejected call are
 * sent beside the target's next calls, which do not wait for them. An idle target has no state.
 */
final class PublishBatcher {
  /** How long a message waits for the call before it, which may be stuck. */
  static final Duration WAIT_MAX = Duration.ofSeconds(1);

  private static final int BATCH_MESSAGES_MAX = 1_000;
  private static final int BATCH_BYTES_MAX = 1024 * 1024;
  /** A message of this size gains little from sharing a call, and would delay the others. */
  private static final int LARGE_BYTES = 64 * 1024;
  /** Bounds the wait for woken callers, which a busy scheduler may not run for long. */
  private static final Duration RESUME_MAX = Duration.ofMillis(1);

  private final Connection connection;
  private final Producers producers;
  private final Duration waitMax;
  /** The targets with a call in flight, keyed by their request without messages. */
  private final Map<PublishRequest, Target> targets = new HashMap<>();

  PublishBatcher(Connection connection, Producers producers, Duration waitMax) {
    this.connection = connection;
    this.producers = producers;
    this.waitMax = waitMax;
  }

  /** Publishes a message to the queue, or the topic and routing key, of {@code destination}. */
  Published publish(PublishRequest destination, Message message, Tracing.Span span, Deadline deadline) {
    if (Thread.currentThread().isInterrupted()) {
      throw Connection.interrupted().unsent();
    }
    int bytes = CodedOutputStream.computeMessageSize(PublishRequest.MESSAGES_FIELD_NUMBER, message.wire());
    if (bytes >= LARGE_BYTES) {
      return publishUnshared(destination, message, deadline);
    }
    Target target;
    Entry entry = null;
    synchronized (this) {
      target = targets.get(destination);
      if (target == null) {
        target = new Target(destination, bytes);
        targets.put(destination, target);
      } else {
        entry = new Entry(target, message, bytes, span, deadline);
        target.waiting.add(entry);
      }
    }
    if (entry == null) {
      return target.sendAlone(message, deadline);
    }
    return entry.await().orElseGet(() -> publishUnshared(destination, message, deadline));
  }

  private Published publishUnshared(PublishRequest destination, Message message, Deadline deadline) {
    return producers.publish(destination.toBuilder().addMessages(message.wire()), deadline, error -> {})
        .get(0);
  }

  /** Returns the number of targets that have state. */
  synchronized int targets() {
    return targets.size();
  }

  /** A message whose caller waits for a shared call. */
  private final class Entry {
    final Target target;
    final Message message;
    final int bytes;
    final Tracing.Span span;
    final CompletableFuture<Published> result = new CompletableFuture<>();
    /** Completes when the caller has stopped waiting. */
    final CompletableFuture<Void> resumed = new CompletableFuture<>();
    /** Whether the message is in a call that may store it. Guarded by the batcher's lock. */
    boolean isSent;
    private final Deadline initial;
    /** The bytes of the target's calls that had ended when the message arrived. */
    private final long bytesBefore;

    Entry(Target target, Message message, int bytes, Tracing.Span span, Deadline initial) {
      this.target = target;
      this.message = message;
      this.bytes = bytes;
      this.span = span;
      this.initial = initial;
      bytesBefore = target.endedBytes;
    }

    /** Progress renews the default deadline for as long as the calls up to this message's may need. */
    Deadline deadline() {
      return connection.renewed(initial).atMost(initial.limitFor(target.startedBytes - bytesBefore));
    }

    /** Returns empty if the message has waited too long and was taken back, without having been sent. */
    Optional<Published> await() {
      // A call on the caller's own thread would end with its gRPC context too.
      Context context = Context.current();
      Context.CancellationListener onCancel = cancelled ->
          giveUp(CallException.from(Contexts.statusFromCancelled(cancelled).asRuntimeException()));
      context.addListener(onCancel, Runnable::run);
      try {
        Duration half = initial.left().dividedBy(2);
        Client.awaitQuietly(half.compareTo(waitMax) < 0 ? half : waitMax, result);
        if (!result.isDone() && takeBack()) {
          return Optional.empty();
        }
        while (!result.isDone()) {
          Client.awaitQuietly(deadline().left(), result);
          if (Thread.currentThread().isInterrupted()) {
            giveUp(Connection.interrupted());
          } else if (!result.isDone()) {
            giveUpIfExpired();
          }
        }
        return Optional.of(Client.await(result));
      } finally {
        context.removeListener(onCancel);
        resumed.complete(null);
      }
    }

    /** Removes the message if it is still wanted and in no batch yet. */
    private boolean takeBack() {
      synchronized (PublishBatcher.this) {
        return !Thread.currentThread().isInterrupted() && !initial.hasPassed() && target.waiting.remove(this);
      }
    }

    void giveUpIfExpired() {
      if (deadline().hasPassed()) {
        CallException retried = target.retried;
        giveUp(retried != null ? retried : new CallException(
            Status.Code.DEADLINE_EXCEEDED, "no response from " + connection.url + " before the deadline"));
      }
    }

    private void giveUp(CallException why) {
      synchronized (PublishBatcher.this) {
        target.waiting.remove(this);
        result.completeExceptionally(isSent ? why.afterUnknownOutcome() : why.unsent());
      }
    }
  }

  /** A queue, or a topic and routing key, with a call in flight. One thread at a time sends its batches. */
  private final class Target {
    /** Guarded by the batcher's lock. */
    final Deque<Entry> waiting = new ArrayDeque<>();
    /** The size of all batches so far, with and without the current one. */
    volatile long startedBytes;
    volatile long endedBytes;
    /** Why the call in flight is being retried, or null. It is the error of callers that time out. */
    volatile CallException retried;
    private final PublishRequest destination;

    Target(PublishRequest destination, int firstBytes) {
      this.destination = destination;
      startedBytes = firstBytes;
    }

    Published sendAlone(Message message, Deadline deadline) {
      try {
        return producers.publish(destination.toBuilder().addMessages(message.wire()), deadline, this::onRetry)
            .get(0);
      } finally {
        if (!endIfIdle()) {
          connection.calls.execute(this::sendWaiting);
        }
      }
    }

    private void onRetry(CallException error) {
      retried = error;
    }

    /** Records the end of a batch. Returns true if nothing waits; this object is then no longer used. */
    private boolean endIfIdle() {
      synchronized (PublishBatcher.this) {
        endedBytes = startedBytes;
        retried = null;
        return waiting.isEmpty() && targets.remove(destination, this);
      }
    }

    private void sendWaiting() {
      do {
        List<Entry> batch = nextBatch();
        new Batch(this).send(batch);
        // Callers that publish in a loop would otherwise miss the next call and split into two groups. A
        // single one is better off finding the target idle.
        if (batch.size() + waitingCount() > 1) {
          Client.awaitQuietly(RESUME_MAX, Outstanding.futures(batch, entry -> entry.resumed));
          Thread.yield();
        }
      } while (!endIfIdle());
    }

    private int waitingCount() {
      synchronized (PublishBatcher.this) {
        return waiting.size();
      }
    }

    private List<Entry> nextBatch() {
      List<Entry> batch = new ArrayList<>();
      int bytes = 0;
      synchronized (PublishBatcher.this) {
        while (!waiting.isEmpty() && batch.size() < BATCH_MESSAGES_MAX
            && bytes + waiting.element().bytes <= BATCH_BYTES_MAX) {
          bytes += waiting.element().bytes;
          batch.add(waiting.remove());
        }
        startedBytes += bytes;
      }
      return batch;
    }
  }

  /** A call that stored nothing, although some of its messages may succeed without the others. */
  private record Rejection(List<Entry> part, CallException error) {}

  /** Sends the messages of one batch: in one call, or in several if the server rejects some of them. */
  private final class Batch {
    private final Target target;

    Batch(Target target) {
      this.target = target;
    }

    /** Makes one call. If it is rejected, other threads send its parts. */
    void send(List<Entry> entries) {
      Rejection rejection = attempt(entries);
      if (rejection != null) {
        connection.calls.execute(() -> resolve(rejection));
      }
    }

    /** Makes one call, and gives each entry its result. Returns null, or else a rejection to resolve. */
    private Rejection attempt(List<Entry> entries) {
      List<Entry> part = stillWanted(entries);
      if (part.isEmpty()) {
        return null;
      }
      try {
        // Until there is a connection, a caller that gives up can still be left out of the request.
        connection.awaitTransport(latestDeadline(part), target::onRetry);
        target.retried = null;
        synchronized (PublishBatcher.this) {
          part = stillWanted(part);
          part.forEach(entry -> entry.isSent = true);
        }
        if (!part.isEmpty()) {
          call(part);
        }
      } catch (CallException error) {
        if (error.isCausedByMessage() || (error.isUnprocessed() && error.isNoRoom())) {
          synchronized (PublishBatcher.this) {
            part.forEach(entry -> entry.isSent = false);
          }
          return new Rejection(part, error);
        }
        fail(part, error);
      } catch (RuntimeException | Error unexpected) {
        fail(part, unexpected);
      }
      return null;
    }

    /** Fails the entries that need no call, and returns the others. */
    private List<Entry> stillWanted(List<Entry> entries) {
      List<Entry> wanted = new ArrayList<>(entries.size());
      for (Entry entry : entries) {
        entry.giveUpIfExpired();
        if (!entry.result.isDone()) {
          wanted.add(entry);
        }
      }
      return wanted;
    }

    private Deadline latestDeadline(List<Entry> part) {
      return part.stream().map(Entry::deadline).reduce(Deadline::atLeast).orElseThrow();
    }

    /** The call belongs to the trace of its first message, and is cancelled once no caller waits for it. */
    private void call(List<Entry> part) {
      PublishRequest.Builder request = target.destination.toBuilder();
      part.forEach(entry -> request.addMessages(entry.message.wire()));
      Context.CancellableContext context = Context.ROOT.withCancellation();
      CompletableFuture.allOf(part.stream().map(entry -> entry.result).toArray(CompletableFuture[]::new))
          .whenComplete((done, error) -> context.close());
      context.run(() -> {
        List<Published> results =
            part.get(0).span.within(() -> producers.publish(request, latestDeadline(part), target::onRetry));
        for (int i = 0; i < part.size(); i++) {
          part.get(i).result.complete(results.get(i));
        }
      });
    }

    /** Sends a part of a rejected call. Returns what {@link #resolve} does, or null. */
    private CallException sendPart(List<Entry> part) {
      Rejection rejection = attempt(part);
      return rejection == null ? null : resolve(rejection);
    }

    /** Sends the messages in parts. Returns the refusal if the largest has no room, and otherwise null. */
    private CallException resolve(Rejection rejection) {
      List<Entry> all = rejection.part();
      CallException error = rejection.error();
      int half = all.size() / 2;
      if (half == 0) {
        fail(all, error);
        return error.isNoRoom() ? error : null;
      }
      Collection<List<Entry>> parts = error.isNoRoom()
          ? all.stream().collect(Collectors.groupingBy(this::roomOf)).values()
          : List.of(all.subList(0, half), all.subList(half, all.size()));
      if (parts.size() > 1) {
        parts.forEach(part -> connection.calls.execute(() -> sendPart(part)));
        return null;
      }
      // A binary search for the smallest message that does not fit, so that a full queue takes few calls.
      List<Entry> sorted = all.stream().sorted(Comparator.comparingInt(entry -> entry.bytes)).toList();
      List<Entry> larger = sorted.subList(half, sorted.size());
      CallException refusal = sendPart(sorted.subList(0, half));
      if (refusal == null) {
        return sendPart(larger);
      }
      fail(larger, refusal);
      return refusal;
    }

    /** Returns equal keys for messages that compete for the same room. */
    private Object roomOf(Entry entry) {
      // A duplicate needs no room, and a topic may route other attributes to other queues.
      if (!entry.message.wire().getDeduplicationId().isEmpty()) {
        return entry;
      }
      return target.destination.hasTopic() ? entry.message.wire().getAttributesMap() : Map.of();
    }

    private void fail(List<Entry> part, Throwable error) {
      part.forEach(entry -> entry.result.completeExceptionally(error));
    }
  }
}
