package bbq.conformance;

import bbq.client.Client;
import bbq.client.Profile;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Runs one scenario of clients/conformance/scenarios.md. */
final class Runner {
  private Runner() {}

  public static void main(String[] args) {
    Host host = new Host();
    // A worker may get SIGTERM before it has started.
    Thread early = new Thread(() -> Runtime.getRuntime().halt(0));
    boolean isWorker = List.of(args).contains("work") || List.of(args).contains("scripted");
    if (isWorker) {
      Runtime.getRuntime().addShutdownHook(early);
    }
    try {
      Map<String, String> options = new HashMap<>();
      for (int i = 0; i + 1 < args.length; i += 2) {
        options.put(args[i], args[i + 1]);
      }
      // This client's `auto` is HTTP/2.
      Check.holds(List.of("h2", "auto").contains(options.get("--transport")), "the transport is not HTTP/2");
      int subscriptions = Integer.parseInt(options.get("--subscriptions"));
      if (options.get("--scenario").equals("scripted")) {
        new Scripted(host, options.get("--queue")).run(subscriptions);
        return;
      }
      // A worker may start while the server restarts.
      try (Client client = Client.connectLazily(Profile.find())) {
        int messages = Integer.parseInt(options.getOrDefault("--messages", "0"));
        new Scenarios(host, client, options.get("--queue"), messages, subscriptions)
            .run(options.get("--scenario"));
      }
      if (isWorker) {
        return;
      }
      host.say(Map.of("result", "passed"));
    } catch (Exception | AssertionError failed) {
      Runtime.getRuntime().removeShutdownHook(early);
      failed.printStackTrace();
      host.say(Map.of("result", "failed", "why", String.valueOf(failed).lines().findFirst().orElse("")));
      System.exit(1);
    }
  }
}
