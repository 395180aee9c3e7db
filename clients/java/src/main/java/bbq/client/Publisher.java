package bbq.client;

import bbq.v1.PublishRequest;
import com.google.protobuf.CodedOutputStream;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;

/**
 * Batches messages for one queue. There is no linger time: a batch is sent as soon as a call slot is free,
 * and the next batch fills while it is in flight. Thread-safe.
 *
 * <p>With one call in flight, messages are stored in the order of the {@code publish} calls. If the server
 * rejects a batch because of one message, the batch is bisected so that only that message fails. Closing
 * waits for every accepted message, even when called from a future's callback.
 */
public final class Publisher implements AutoCloseable {
  /**
   * The limits of a publisher.
   *
   * @param callMessagesMax the most messages per call: 1 to 10,000
   * @param callBytesMax the most bytes per call; a larger message is sent in a call of its own
   * @param callsInFlight the most concurrent calls; more than one hides the round trip but gives up ordering
   *     between calls
   * @param unconfirmedMax how many messages may be unconfirmed before {@code publish} blocks
   */
  public record Options(int callMessagesMax, int callBytesMax, int callsInFlight, int unconfirmedMax) {
    /** The defaults: 1,000 messages and 1 MiB per call, one call in flight, 10,000 unconfirmed messages. */
    public Options() {
      this(1_000, 1024 * 1024, 1, 10_000);
    }
  }

  private record Entry(Message message, CompletableFuture<Published> confirmed) {}

  private final Client client;
  private final String queue;
  private final Options options;
  private final Executor executor;
  private final Outstanding outstanding;
  private final Deque<Entry> waiting = new ArrayDeque<>();
  /** The futures of accepted messages, until their callbacks have run. */
  private final Set<CompletableFuture<Published>> pending = ConcurrentHashMap.newKeySet();
  private int calls;
  /** The number of accepted messages without a response. */
  private int unconfirmed;
  /** The first failure since the last flush, and the number of messages that have failed since then. */
  private BbqException failed;
  private int failedMessages;
  /** The most recent failure. Unlike {@code failed}, a flush does not clear it. */
  private BbqException lastFailure;
  /** What was closed, "publisher" or "client"; null while open. */
  private String closed;

  /** The publisher keeps itself in {@code outstanding} while it has pending messages. */
  Publisher(Client client, Outstanding outstanding, String queue, Options options, Executor executor) {
    this.client = client;
    this.outstanding = outstanding;
    this.queue = queue;
    this.options = options;
    this.executor = executor;
  }

  /**
   * Queues a message, blocking while {@code unconfirmedMax} messages are unconfirmed. The message is
   * published whether or not the caller waits for the returned future.
   *
   * @throws CallException if the publisher or its client is closed
   */
  public synchronized CompletableFuture<Published> publish(Message message) {
    while (!isClosed() && unconfirmed >= options.unconfirmedMax()) {
      await();
    }
    if (isClosed()) {
      throw CallException.closed(closed != null ? closed : "client");
    }
    CompletableFuture<Published> confirmed = new CompletableFuture<>();
    Tracing.Span span = Tracing.TRACING.send(queue, List.of(message), false);
    span.endWith(confirmed);
    waiting.add(new Entry(span.injectInto(List.of(message)).get(0), confirmed));
    unconfirmed++;
    pending.add(confirmed);
    outstanding.publishers.add(this);
    start();
    return confirmed;
  }

  /** Queues a message with this UTF-8 body. */
  public CompletableFuture<Published> publish(String body) {
    return publish(Message.of(body));
  }

  /** Waits for the outcome of every accepted message. Throws the first error since the previous flush. */
  public void flush() {
    Client.await(whenDrained());
    BbqException first = takeFailed();
    if (first != null) {
      throw first;
    }
  }

  /** Stops accepting messages, then calls {@link #flush}. */
  @Override
  public void close() {
    stopAccepting("publisher");
    flush();
  }

  synchronized void stopAccepting(String what) {
    if (closed == null) {
      closed = what;
    }
    notifyAll();
  }

  String queue() {
    return queue;
  }

  synchronized int unconfirmed() {
    return unconfirmed;
  }

  synchronized boolean isClosed() {
    return closed != null || client.isClosed();
  }

  synchronized Optional<BbqException> lastFailure() {
    return Optional.ofNullable(lastFailure);
  }

  /** Completes when every message accepted so far has an outcome. */
  CompletableFuture<Void> whenDrained() {
    return CompletableFuture.allOf(pending.toArray(CompletableFuture[]::new)).exceptionally(failed -> null);
  }

  private synchronized BbqException takeFailed() {
    BbqException first = failed;
    failed = null;
    outstanding.addUnreported(queue, -failedMessages);
    failedMessages = 0;
    return first;
  }

  private void await() {
    SerialRunner.handOff();
    try {
      wait();
    } catch (InterruptedException interrupted) {
      throw Connection.interrupted();
    }
  }

  private void start() {
    if (calls < options.callsInFlight() && !waiting.isEmpty()) {
      calls++;
      SerialRunner.start(executor, new Call()::step);
    }
  }

  /** Takes the next batch. An empty batch releases the caller's call slot. */
  private synchronized List<Entry> batch() {
    List<Entry> batch = new ArrayList<>();
    long bytes = 0;
    while (!waiting.isEmpty()) {
      bytes += CodedOutputStream.computeMessageSize(
          PublishRequest.MESSAGES_FIELD_NUMBER, waiting.peek().message().wire());
      boolean full = batch.size() >= options.callMessagesMax() || bytes > options.callBytesMax();
      if (full && !batch.isEmpty()) {
        break;
      }
      batch.add(waiting.poll());
    }
    if (batch.isEmpty()) {
      calls--;
    }
    return batch;
  }

  /** One call slot. It sends batches until none is left. */
  private final class Call {
    /** Futures that are ready to be completed, in order. */
    private final Deque<Runnable> outcomes = new ArrayDeque<>();
    /** The halves of rejected batches that are still to be sent, in order. */
    private final Deque<List<Entry>> parts = new ArrayDeque<>();

    /** Completes one future or makes one call. Returns false when there is nothing left to do. */
    boolean step() {
      Runnable outcome = outcomes.poll();
      if (outcome != null) {
        outcome.run();
        return true;
      }
      List<Entry> part = parts.isEmpty() ? batch() : parts.poll();
      if (!part.isEmpty()) {
        send(part);
      }
      return !part.isEmpty();
    }

    private void send(List<Entry> part) {
      try {
        List<Message> messages = part.stream().map(Entry::message).toList();
        PublishRequest.Builder request = PublishRequest.newBuilder().setQueue(queue);
        List<Published> results =
            Tracing.TRACING.of(messages.get(0)).within(() -> client.publishInSpan(request, messages));
        for (int i = 0; i < part.size(); i++) {
          CompletableFuture<Published> confirmed = part.get(i).confirmed();
          Published result = results.get(i);
          outcomes.add(() -> {
            confirmed.complete(result);
            removePending(confirmed);
          });
        }
        releaseCapacity(part.size());
      } catch (CallException error) {
        if (error.isCausedByMessage() && part.size() > 1) {
          // Publish is atomic, so nothing was stored and both halves can be sent, in order.
          parts.push(part.subList(part.size() / 2, part.size()));
          parts.push(part.subList(0, part.size() / 2));
          return;
        }
        failed(error, part.size());
        part.forEach(entry -> outcomes.add(() -> {
          entry.confirmed().completeExceptionally(error);
          removePending(entry.confirmed());
        }));
      }
    }
  }

  /** Runs before the futures fail, so that a callback that closes the client does not get the error twice. */
  private synchronized void failed(BbqException error, int count) {
    if (failed == null) {
      failed = error;
    }
    lastFailure = error;
    failedMessages += count;
    outstanding.addUnreported(queue, count);
    releaseCapacity(count);
  }

  private synchronized void releaseCapacity(int count) {
    unconfirmed -= count;
    notifyAll();
  }

  private synchronized void removePending(CompletableFuture<Published> confirmed) {
    pending.remove(confirmed);
    if (pending.isEmpty()) {
      outstanding.publishers.remove(this);
    }
  }
}
