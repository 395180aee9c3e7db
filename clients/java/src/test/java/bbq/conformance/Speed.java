package bbq.conformance;

import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Handler;
import bbq.client.Message;
import bbq.client.Subscription;
import bbq.v1.DeleteQueueRequest;
import bbq.v1.GetQueueRequest;
import bbq.v1.QueueStats;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;

/** Measures how fast each consumer API drains a queue of 1 KiB messages, with default options. */
final class Speed {
  private static final int FILL_BATCH = 500;

  private record Path(String name, int messages, Consumer<Speed> drain) {}

  private static final List<Path> PATHS =
      List.of(
          new Path("work", 5_000, speed -> speed.work(job -> {})),
          new Path(
              "work-ack-and-publish",
              5_000,
              speed -> speed.work(job -> job.ackAndPublish(speed.results, Message.of(job.body())))),
          new Path("subscribe-ack", 1_000, speed -> speed.subscribe(Delivery::ack)),
          new Path("subscribe-ack-async", 10_000, speed -> speed.subscribe(Delivery::ackAsync)),
          new Path("receive-10", 5_000, Speed::receive));

  private final Client client;
  private final Path path;
  private final String queue = "speed-" + UUID.randomUUID();
  private final String results = queue + "-results";

  private Speed(Client client, Path path) {
    this.client = client;
    this.path = path;
  }

  public static void main(String[] names) {
    try (Client client = Client.connect()) {
      for (Path path : PATHS) {
        if (names.length == 0 || List.of(names).contains(path.name())) {
          // The first run loads and compiles the code.
          new Speed(client, path).measure();
          System.out.println(new Speed(client, path).measure());
        }
      }
    }
  }

  private String measure() {
    fill();
    long before = cpuNanos();
    long begun = System.nanoTime();
    path.drain().accept(this);
    double rate = path.messages() * 1e9 / (System.nanoTime() - begun);
    double cost = (cpuNanos() - before) / 1e3 / path.messages();
    delete();
    return String.format(
        Locale.ROOT, "%-22s %8.0f messages/s %7.1f µs CPU/message", path.name(), rate, cost);
  }

  private void fill() {
    client.ensureQueue(queue);
    client.ensureQueue(results);
    byte[] body = new byte[1_024];
    new Random().nextBytes(body);
    for (int left = path.messages(); left > 0; left -= FILL_BATCH) {
      client.publishAll(queue, Collections.nCopies(Math.min(left, FILL_BATCH), Message.of(body)));
    }
  }

  private void delete() {
    QueueStats stats =
        client
            .admin(calls -> calls.getQueue(GetQueueRequest.newBuilder().setName(queue).build()))
            .getQueue()
            .getStats();
    if (stats.getReady() > 0 || stats.getLeased() > 0) {
      throw new IllegalStateException(queue + " is not empty: " + stats);
    }
    for (String name : List.of(queue, results)) {
      client.admin(
          calls -> calls.deleteQueue(DeleteQueueRequest.newBuilder().setName(name).build()));
    }
  }

  private void work(Handler handler) {
    Thread working = Thread.currentThread();
    AtomicInteger begun = new AtomicInteger();
    client.work(
        queue,
        job -> {
          if (begun.incrementAndGet() == path.messages()) {
            working.interrupt();
          }
          handler.handle(job);
        });
    Thread.interrupted();
  }

  private void subscribe(Consumer<Delivery> ack) {
    try (Subscription jobs = client.subscribe(queue)) {
      for (int i = 0; i < path.messages(); i++) {
        ack.accept(jobs.next().orElseThrow());
      }
    }
  }

  private void receive() {
    for (int left = path.messages(); left > 0; ) {
      List<String> receipts =
          client.receive(queue, 10, Duration.ofSeconds(1)).stream().map(Delivery::receipt).toList();
      client.ack(queue, receipts);
      left -= receipts.size();
    }
  }

  private static long cpuNanos() {
    return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toNanos();
  }
}
