package bbq.conformance;

import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Permanent;
import bbq.client.Profile;
import bbq.client.QueueHandlers;
import bbq.client.RetryAfter;
import bbq.client.Snooze;
import bbq.client.WorkOptions;
import java.io.IOException;
import java.time.Duration;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;

/** The scenario {@code scripted}: a worker and publisher that obeys the lines on standard input. */
final class Scripted {
  private final Host host;
  private final String queue;
  private final CompletableFuture<Client> connected = new CompletableFuture<>();

  /** The handlers that wait for a line, oldest first. */
  private final Queue<Waiting> waiting = new ConcurrentLinkedQueue<>();

  private record Waiting(
      String sequence, CompletableFuture<String> command, AtomicBoolean isStubborn) {}

  Scripted(Host host, String queue) {
    this.host = host;
    this.queue = queue;
  }

  void run(Profile profile, int concurrency) throws InterruptedException {
    inBackground(() -> {
      host.lines().map(line -> line.split(" ", 2)).forEach(this::dispatch);
      Runtime.getRuntime().halt(0);
    });
    try (Client client = Client.connect(profile, Duration.ofHours(1))) {
      System.err.println("ready");
      connected.complete(client);
      if (concurrency == 0) {
        new CountDownLatch(1).await();
      }
      QueueHandlers handlers = new QueueHandlers();
      for (String name : queue.split(",")) {
        handlers = handlers.on(name, this::handle);
      }
      WorkOptions options = new WorkOptions().concurrency(concurrency);
      String grace = System.getenv("BBQ_SCRIPTED_GRACE_MS");
      Runner.startsWorking();
      client.work(handlers, grace == null ? options : options.grace(milliseconds(grace)));
    }
  }

  private void dispatch(String[] words) {
    if (words[0].equals("publish")) {
      String[] arguments = words[1].split(" ");
      inBackground(() -> publish(arguments[0], Integer.parseInt(arguments[1])));
      return;
    }
    waiting.stream()
        .filter(job -> job.sequence().equals(words[0]))
        .findFirst()
        .ifPresent(job -> {
          if (words[1].equals("stubborn")) {
            job.isStubborn().set(true);
            host.say("stubborn " + job.sequence());
          } else {
            waiting.remove(job);
            job.command().complete(words[1]);
          }
        });
  }

  private void publish(String id, int bytes) {
    byte[] body = new byte[bytes];
    ThreadLocalRandom.current().nextBytes(body);
    try {
      connected.join().publish(queue + "-out", body);
      host.say("published " + id);
    } catch (RuntimeException error) {
      host.say("failed " + id + " " + error.toString().replaceAll("\\R", " "));
    }
  }

  private void handle(Delivery job) throws Exception {
    String sequence = String.valueOf(job.sequence());
    Waiting own = new Waiting(sequence, new CompletableFuture<>(), new AtomicBoolean());
    waiting.add(own);
    host.say("start " + sequence + " " + job.attempt());
    try {
      own.command().get();
    } catch (InterruptedException cancelled) {
      if (!own.isStubborn().get()) {
        waiting.remove(own);
        own.command().complete("ok");
      }
      host.say("cancelled " + sequence);
    }
    obey(own.command().join().split(" ", 2));
  }

  private static void obey(String[] command) throws IOException {
    switch (command[0]) {
      case "fail" -> throw new IOException(command.length > 1 ? command[1] : "");
      case "permanent" -> throw new Permanent("no attempt can succeed");
      case "retry-after" -> throw new RetryAfter(milliseconds(command[1]), "retry later");
      case "snooze" -> throw new Snooze(milliseconds(command[1]));
      default -> Check.same("ok", command[0], "the command");
    }
  }

  private static Duration milliseconds(String text) {
    return Duration.ofMillis((long) Double.parseDouble(text));
  }

  private static void inBackground(Runnable work) {
    Thread thread = new Thread(work);
    thread.setDaemon(true);
    thread.start();
  }
}
