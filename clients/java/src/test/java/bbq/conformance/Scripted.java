package bbq.conformance;

import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Permanent;
import bbq.client.Profile;
import bbq.client.RetryAfter;
import bbq.client.Snooze;
import bbq.client.WorkOptions;
import java.io.IOException;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadLocalRandom;

/** The scenario {@code scripted}: a worker and publisher that obeys the lines on standard input. */
final class Scripted {
  private final Host host;
  private final String queue;
  private final CompletableFuture<Client> connected = new CompletableFuture<>();
  /** The command that each running handler waits for, keyed by sequence. */
  private final Map<String, CompletableFuture<String>> waiting = new ConcurrentHashMap<>();

  Scripted(Host host, String queue) {
    this.host = host;
    this.queue = queue;
  }

  void run(int concurrency) throws InterruptedException {
    inBackground(() -> {
      host.lines().map(line -> line.split(" ", 2)).forEach(this::dispatch);
      Runtime.getRuntime().halt(0);
    });
    Profile found = Profile.find();
    Profile profile = new Profile(found.url(), found.ca(), found.token(), found.clientCertificate(),
        found.clientKey(), "http2", found.tokenFile());
    try (Client client = Client.connect(profile, Duration.ofHours(1))) {
      System.err.println("ready");
      connected.complete(client);
      if (concurrency == 0) {
        new CountDownLatch(1).await();
      }
      client.work(queue, this::handle, new WorkOptions().concurrency(concurrency));
    }
  }

  private void dispatch(String[] words) {
    if (words[0].equals("publish")) {
      String[] arguments = words[1].split(" ");
      inBackground(() -> publish(arguments[0], Integer.parseInt(arguments[1])));
    } else {
      Optional.ofNullable(waiting.remove(words[0])).ifPresent(job -> job.complete(words[1]));
    }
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
    CompletableFuture<String> command = new CompletableFuture<>();
    waiting.put(sequence, command);
    host.say("start " + sequence + " " + job.attempt());
    try {
      obey(command.get().split(" ", 2));
    } catch (InterruptedException cancelled) {
      waiting.remove(sequence, command);
      host.say("cancelled " + sequence);
    }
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
