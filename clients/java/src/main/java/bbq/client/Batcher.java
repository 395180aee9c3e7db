package bbq.client;

import static java.util.Collections.disjoint;

import bbq.v1.PublishRequest;
import bbq.v1.PublishResult;
import com.google.protobuf.CodedOutputStream;
import io.grpc.Context;
import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Iterator;
import java.util.LinkedList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/**
 * Puts single messages into shared Publish calls, for {@link Client#publish} and for {@link
 * Publisher}. The calls are {@code independent}, so the server gives each message its own result.
 *
 * <p>Invariants: a message waits for the answer to another call for at most 2 ms, unless its order
 * or a limit requires it. Messages that share an ordering key or an id are sent in order, and never
 * in two calls at once. A message whose error says that nothing was stored is never sent
 * afterwards. An idle target has no state. A stopped batcher starts no call.
 */
final class Batcher {
  /**
   * While calls are in flight, messages collect until one is answered, or for this long after the
   * last flush. A message after a pause is thus sent at once, and does not miss the server's next
   * fsync.
   */
  private static final Duration FLUSH_INTERVAL = Duration.ofMillis(2);

  /**
   * A call that ends this soon after a message's deadline is waited for, because its error says
   * more.
   */
  private static final long DEADLINE_SLACK_MS = 50;

  /** The limits for one target. A message above {@code callBytesMax} is sent alone. */
  record Limits(int callMessagesMax, int callBytesMax, int callsInFlight) {
    static final Limits DEFAULT = new Limits(1_000, 256 * 1024, 64);
  }

  /** What a failed message means for the later ones. */
  enum OnFailure {
    CONTINUE,
    /** The later messages fail without being stored, until {@link Batcher#resume} is called. */
    STOP
  }

  /** A message and its result. */
  private static final class Entry {
    final Message message;
    final int bytes;

    /** The ordering key and the id, if set. A prefix keeps the two kinds apart. */
    final List<String> keys = new ArrayList<>();

    /** Null if the batcher's timeout starts when the message is sent. */
    final Deadline deadline;

    final CompletableFuture<Published> result = new CompletableFuture<>();

    Entry(Message message, Deadline deadline) {
      this.message = message;
      this.deadline = deadline;
      bytes =
          CodedOutputStream.computeMessageSize(
              PublishRequest.MESSAGES_FIELD_NUMBER, message.wire());
      if (!message.orderingKey().isEmpty()) {
        keys.add("key:" + message.orderingKey());
      }
      if (!message.id().isEmpty()) {
        keys.add("id:" + message.id());
      }
    }
  }

  /** A queue, or a topic with a routing key. Guarded by the batcher's lock. */
  private static final class Target {
    /** A request without messages. */
    final PublishRequest destination;

    /** The messages that are in no call, in the order of their arrival. */
    final Deque<Entry> waiting = new LinkedList<>();

    final Set<String> keysInFlight = new HashSet<>();
    int callsInFlight;

    /** When, by {@code System.nanoTime}, the waiting messages were last offered to a call. */
    long flushedAt;

    /** Ends the wait for an answer; null while no message waits for that. */
    Future<?> timer;

    Target(PublishRequest destination) {
      this.destination = destination;
    }
  }

  private final Connection connection;
  private final Producers producers;
  private final Limits limits;
  private final OnFailure onFailure;
  private final Duration timeout;
  private boolean isStopped;

  /** The targets with a call in flight. */
  private final Map<PublishRequest, Target> targets = new HashMap<>();

  Batcher(
      Connection connection,
      Producers producers,
      Limits limits,
      OnFailure onFailure,
      Duration timeout) {
    this.onFailure = onFailure;
    this.connection = connection;
    this.producers = producers;
    this.limits = limits;
    this.timeout = timeout;
  }

  /** Publishes a message in the background. The future completes on the thread of its call. */
  synchronized CompletableFuture<Published> submit(PublishRequest destination, Message message) {
    if (isStopped) {
      return CompletableFuture.failedFuture(CallException.earlierMessageFailed());
    }
    Entry entry = new Entry(message, null);
    Target target = add(destination, entry);
    if (target.callsInFlight == 0) {
      flush(target);
    }
    return entry.result;
  }

  /** Accepts messages again after a failure. No call may be in flight. */
  synchronized void resume() {
    isStopped = false;
  }

  /** Publishes a message and waits for its result. Giving up never affects another caller. */
  Published publish(PublishRequest destination, Message message, Deadline deadline) {
    connection.throwIfCancelled();
    Entry entry = new Entry(message, deadline);
    Target target;
    List<Entry> alone;
    synchronized (this) {
      target = add(destination, entry);
      alone = target.callsInFlight == 0 ? startCall(target) : List.of();
    }
    if (!alone.isEmpty()) {
      // Nobody shares this call, so the caller's thread makes it and saves two context switches.
      send(target, alone);
    } else if (!awaitResult(entry, deadline)) {
      giveUp(target, entry);
    }
    return Waits.result(entry.result, deadline);
  }

  /** Like a call on the caller's own thread, the wait also ends with the caller's gRPC context. */
  private static boolean awaitResult(Entry entry, Deadline deadline) {
    CompletableFuture<Void> woken = new CompletableFuture<>();
    entry.result.whenComplete((published, error) -> woken.complete(null));
    Context context = Context.current();
    Context.CancellationListener listener = cancelled -> woken.complete(null);
    context.addListener(listener, Runnable::run);
    Waits.untilDone(woken, deadline);
    context.removeListener(listener);
    return entry.result.isDone();
  }

  private void giveUp(Target target, Entry entry) {
    CallException cancelled = connection.cancellation().orElse(null);
    boolean wasWaiting;
    synchronized (this) {
      wasWaiting = target.waiting.remove(entry);
    }
    if (wasWaiting) {
      entry.result.completeExceptionally(
          cancelled != null
              ? cancelled.unsent()
              : connection.unsentAtDeadline("earlier publishes were not confirmed"));
      return;
    }
    // The call goes on for its other messages, and may still store this one.
    if (cancelled == null) {
      Waits.untilDone(
          entry.result, entry.deadline.offset(DEADLINE_SLACK_MS, TimeUnit.MILLISECONDS));
    }
    entry.result.completeExceptionally(
        cancelled != null ? cancelled : connection.unansweredAtDeadline());
  }

  private Target add(PublishRequest destination, Entry entry) {
    Target target = targets.computeIfAbsent(destination, Target::new);
    target.waiting.add(entry);
    if (target.timer == null
        && target.callsInFlight > 0
        && target.callsInFlight < limits.callsInFlight()) {
      Duration wait = FLUSH_INTERVAL.minusNanos(System.nanoTime() - target.flushedAt);
      target.timer = Threads.after(wait, () -> flush(target));
    }
    return target;
  }

  /** Sends the waiting messages, as far as the limits and their keys allow. */
  private synchronized void flush(Target target) {
    if (target.timer != null) {
      target.timer.cancel(false);
      target.timer = null;
    }
    while (target.callsInFlight < limits.callsInFlight()) {
      List<Entry> batch = startCall(target);
      if (batch.isEmpty()) {
        break;
      }
      Threads.run(() -> send(target, batch));
    }
    if (target.callsInFlight == 0) {
      targets.remove(target.destination, target);
    }
  }

  /** Takes the messages of the next call, and counts it as in flight unless there are none. */
  private List<Entry> startCall(Target target) {
    target.flushedAt = System.nanoTime();
    List<Entry> batch = new ArrayList<>();
    long bytes = 0;
    Set<String> keysHeldBack = new HashSet<>();
    for (Iterator<Entry> waiting = target.waiting.iterator(); waiting.hasNext(); ) {
      Entry entry = waiting.next();
      if (!disjoint(target.keysInFlight, entry.keys) || !disjoint(keysHeldBack, entry.keys)) {
        // A later message must not overtake this one on its other key either.
        keysHeldBack.addAll(entry.keys);
        continue;
      }
      bytes += entry.bytes;
      boolean isFull = batch.size() >= limits.callMessagesMax() || bytes > limits.callBytesMax();
      if (isFull && !batch.isEmpty()) {
        break;
      }
      batch.add(entry);
      waiting.remove();
    }
    batch.forEach(entry -> target.keysInFlight.addAll(entry.keys));
    target.callsInFlight += batch.isEmpty() ? 0 : 1;
    return batch;
  }

  /** Makes one call, and gives each entry its result. */
  private void send(Target target, List<Entry> batch) {
    PublishRequest.Builder request =
        target.destination.toBuilder()
            .setIndependent(true)
            .setStopAtRefusal(onFailure == OnFailure.STOP);
    batch.forEach(entry -> request.addMessages(entry.message.wire()));
    Deadline fromNow = Waits.deadline(timeout);
    Deadline deadline =
        batch.stream()
            .map(entry -> entry.deadline == null ? fromNow : entry.deadline)
            .max(Comparator.naturalOrder())
            .orElseThrow();
    List<PublishResult> results;
    try {
      results =
          connection
              .tracing()
              .of(batch.get(0).message)
              .within(() -> producers.publish(request, deadline));
    } catch (RuntimeException | Error error) {
      List<Entry> unsent = stop(target);
      endCall(target, batch, List.of());
      batch.forEach(entry -> entry.result.completeExceptionally(error));
      failUnsent(unsent);
      return;
    }
    List<Entry> leftOver = new ArrayList<>();
    boolean hasRefusal = false;
    for (int i = 0; i < batch.size(); i++) {
      if (isLeftOver(results, i)) {
        leftOver.add(batch.get(i));
      } else if (results.get(i).hasError()) {
        hasRefusal = true;
      }
    }
    List<Entry> unsent = hasRefusal ? stop(target) : List.of();
    boolean isRequeued = endCall(target, batch, leftOver);
    for (int i = 0; i < batch.size(); i++) {
      PublishResult result = results.get(i);
      if (!result.hasError()) {
        batch.get(i).result.complete(Published.of(result));
      } else if (!isLeftOver(results, i)) {
        batch.get(i).result.completeExceptionally(CallException.refused(result.getError()));
      }
    }
    if (!isRequeued) {
      failUnsent(leftOver);
    }
    failUnsent(unsent);
  }

  /** Whether only sharing the call has kept a message from being stored. Refusals may follow it. */
  private static boolean isLeftOver(List<PublishResult> results, int index) {
    return index > 0 && results.get(index).getError().getReason().equals("BATCH_FULL");
  }

  /** Applies {@link #onFailure}, and returns the waiting messages that will not be sent. */
  private synchronized List<Entry> stop(Target target) {
    if (onFailure == OnFailure.CONTINUE) {
      return List.of();
    }
    isStopped = true;
    List<Entry> unsent = List.copyOf(target.waiting);
    target.waiting.clear();
    return unsent;
  }

  /** The caller must not hold the batcher's lock, because the results take the publisher's. */
  private static void failUnsent(List<Entry> entries) {
    for (Entry entry : entries) {
      entry.result.completeExceptionally(CallException.earlierMessageFailed());
    }
  }

  /** Returns whether the left-over messages wait for another call. */
  private synchronized boolean endCall(Target target, List<Entry> batch, List<Entry> leftOver) {
    batch.forEach(entry -> entry.keys.forEach(target.keysInFlight::remove));
    target.callsInFlight--;
    for (int i = leftOver.size() - 1; i >= 0; i--) {
      if (!isStopped && !leftOver.get(i).result.isDone()) {
        target.waiting.addFirst(leftOver.get(i));
      }
    }
    flush(target);
    return !isStopped;
  }
}
