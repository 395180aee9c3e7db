package bbq.conformance;

import bbq.client.Client;
import bbq.client.Profile;
import java.security.Security;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Runs one scenario of clients/conformance/scenarios.md. */
final class Runner {
  private static volatile boolean isWorking;

  private Runner() {}

  public static void main(String[] args) {
    Host host = new Host();
    if (List.of(args).equals(List.of("--scenario", "values"))) {
      Values.serve(host);
      return;
    }
    boolean isWorker = List.of(args).contains("work") || List.of(args).contains("scripted");
    if (isWorker) {
      exitWithZeroAfterSigterm();
    }
    // The JVM would keep using an address for 30 s after its name has moved.
    Security.setProperty("networkaddress.cache.ttl", "1");
    Security.setProperty("networkaddress.cache.negative.ttl", "1");
    try {
      Map<String, String> options = new HashMap<>();
      for (int i = 0; i + 1 < args.length; i += 2) {
        options.put(args[i], args[i + 1]);
      }
      Check.holds(
          List.of("h2", "auto").contains(options.get("--transport")),
          "the transport is not HTTP/2");
      Profile profile =
          options.get("--transport").equals("auto") ? Profile.find() : http2(Profile.find());
      int subscriptions = Integer.parseInt(options.get("--subscriptions"));
      if (options.get("--scenario").equals("scripted")) {
        new Scripted(host, options.get("--queue")).run(profile, subscriptions);
        return;
      }
      // A worker may start while the server restarts.
      try (Client client = Client.connectLazily(profile)) {
        int messages = Integer.parseInt(options.getOrDefault("--messages", "0"));
        new Scenarios(host, client, options.get("--queue"), messages, subscriptions)
            .run(options.get("--scenario"));
      }
      if (isWorker) {
        return;
      }
      host.say(Map.of("result", "passed"));
    } catch (Exception | AssertionError failed) {
      failed.printStackTrace();
      if (!isWorker) {
        host.say(
            Map.of(
                "result", "failed", "why", String.valueOf(failed).lines().findFirst().orElse("")));
      }
      Runtime.getRuntime().halt(1);
    }
  }

  /** From now on, the client's shutdown hook makes the main thread return after a SIGTERM. */
  static void startsWorking() {
    isWorking = true;
  }

  /** The JVM's own exit code would be 143. */
  private static void exitWithZeroAfterSigterm() {
    Thread main = Thread.currentThread();
    Runtime.getRuntime()
        .addShutdownHook(
            new Thread(() -> {
              try {
                if (isWorking) {
                  main.join();
                }
                Runtime.getRuntime().halt(0);
              } catch (InterruptedException interrupted) {
                throw new AssertionError(interrupted);
              }
            }));
  }

  private static Profile http2(Profile found) {
    return new Profile(
        found.url(),
        found.ca(),
        found.token(),
        found.clientCertificate(),
        found.clientKey(),
        "http2",
        found.tokenFile(),
        found.discovery(),
        found.allowPlaintext());
  }
}
