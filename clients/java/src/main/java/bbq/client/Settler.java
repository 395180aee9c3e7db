package bbq.client;

import bbq.v1.PublishResponse;
import bbq.v1.ReceiptFailure;
import bbq.v1.TransactRequest;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;

/**
 * Batches the acks and nacks of one queue. One round of calls is in flight while the next one fills.
 *
 * <p>Invariant: a flush completes only after every settlement submitted before it.
 */
final class Settler implements Origin {
  /** Makes the calls of a delivery that are not batched. */
  private final Client client;
  /** Makes the acks and nacks; in a worker, with a longer deadline. */
  private final Client settling;
  private final String queue;
  private final Executor calls;
  /** The next round, grouped by nack options. The empty key holds the acks. */
  private Map<Optional<Nack>, List<Entry>> next = new LinkedHashMap<>();
  private final Set<CompletableFuture<Void>> pending = ConcurrentHashMap.newKeySet();
  private final Set<Settler> busy;
  private boolean running;
  /** The current round and its undelivered outcomes. Only the {@code SerialRunner} accesses these two. */
  private Iterator<Map.Entry<Optional<Nack>, List<Entry>>> round = Collections.emptyIterator();
  private final Deque<Runnable> outcomes = new ArrayDeque<>();

  private record Entry(String receipt, CompletableFuture<Void> settled, Tracing.Span span) {}

  /** The settler keeps itself in {@code busy} while it runs. */
  Settler(Client client, Client settling, Set<Settler> busy, String queue, Executor calls) {
    this.client = client;
    this.settling = settling;
    this.busy = busy;
    this.queue = queue;
    this.calls = calls;
  }

  @Override
  public String queue() {
    return queue;
  }

  @Override
  public PublishResponse transact(TransactRequest request) {
    return client.transact(request).get(0);
  }

  @Override
  public List<ReceiptFailure> extend(String receipt, Duration lease) {
    return client.extend(queue, List.of(receipt), lease);
  }

  /** Returns the number of settlements without an outcome. */
  int unconfirmed() {
    return pending.size();
  }

  @Override
  public synchronized CompletableFuture<Void> settle(String receipt, Optional<Nack> how, Tracing.Span span) {
    CompletableFuture<Void> settled = new CompletableFuture<>();
    next.computeIfAbsent(how, key -> new ArrayList<>()).add(new Entry(receipt, settled, span));
    pending.add(settled);
    settled.whenComplete((done, error) -> pending.remove(settled));
    if (!running) {
      running = true;
      busy.add(this);
      SerialRunner.start(calls, this::step);
    }
    return settled;
  }

  /** Nacks one or more messages that no handler has started. Holding the lock puts them into one call. */
  synchronized void returnUnstarted(List<String> receipts) {
    CompletableFuture<Void> last = null;
    for (String receipt : receipts) {
      last = settle(receipt, Optional.of(Nack.notStarted()), Tracing.NONE);
    }
    last.whenComplete((done, error) -> {
      if (error instanceof CallException) {
        Log.warn(receipts.size() + " prefetched messages of " + queue
            + " could not be returned, and are redelivered when their leases end: " + error.getMessage());
      }
    });
  }

  /** Completes when every settlement submitted so far has an outcome. */
  CompletableFuture<Void> flush() {
    return CompletableFuture.allOf(pending.toArray(CompletableFuture[]::new)).exceptionally(failed -> null);
  }

  /** Completes one future or makes one call. Returns false when there is nothing left to do. */
  private boolean step() {
    Runnable outcome = outcomes.poll();
    if (outcome != null) {
      outcome.run();
      return true;
    }
    if (!round.hasNext() && !startRound()) {
      return false;
    }
    Map.Entry<Optional<Nack>, List<Entry>> group = round.next();
    settle(group.getKey(), group.getValue());
    return true;
  }

  /**
   * Starts the next round. After returning false, this runner must not touch any state: a new one may start.
   */
  private synchronized boolean startRound() {
    running = !next.isEmpty();
    if (!running) {
      busy.remove(this);
    }
    round = next.entrySet().iterator();
    next = new LinkedHashMap<>();
    return running;
  }

  private void settle(Optional<Nack> how, List<Entry> entries) {
    List<String> receipts = entries.stream().map(Entry::receipt).toList();
    try {
      // The call belongs to the trace of its first receipt.
      List<ReceiptFailure> failures = entries.get(0).span().within(() ->
          how.isPresent()
              ? settling.nackInSpan(queue, receipts, how.get()) : settling.ackInSpan(queue, receipts));
      Map<String, ReceiptFailure> failed = new HashMap<>();
      failures.forEach(failure -> failed.put(failure.getReceipt(), failure));
      for (Entry entry : entries) {
        ReceiptFailure failure = failed.get(entry.receipt());
        if (failure == null) {
          outcomes.add(() -> entry.settled().complete(null));
        } else {
          outcomes.add(() -> entry.settled().completeExceptionally(new ReceiptException(failure)));
        }
      }
    } catch (RuntimeException error) {
      entries.forEach(entry -> outcomes.add(() -> entry.settled().completeExceptionally(error)));
    }
  }
}
