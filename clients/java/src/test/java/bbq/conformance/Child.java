package bbq.conformance;

import static bbq.conformance.Check.holds;

import bbq.client.Client;
import bbq.client.Publisher;
import java.io.File;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;

/** The parts of scenarios that need a process of their own, for its environment or its exit. */
final class Child {
  private Child() {}

  /** Runs {@link #main} in a new JVM, which must succeed, and returns its output. */
  static String run(Map<String, String> environment, String... arguments)
      throws IOException, InterruptedException {
    List<String> command =
        new ArrayList<>(
            List.of(
                Path.of(System.getProperty("java.home"), "bin", "java").toString(),
                "-XX:TieredStopAtLevel=1",
                "-XX:+UseSerialGC",
                "-cp",
                System.getProperty("java.class.path"),
                Child.class.getName()));
    command.addAll(List.of(arguments));
    ProcessBuilder builder = new ProcessBuilder(command).redirectErrorStream(true);
    builder.environment().putAll(environment);
    Process process = builder.start();
    String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
    holds(process.waitFor() == 0, "the child failed: " + output.replace('\n', ' '));
    return output;
  }

  public static void main(String[] args) {
    if (args[0].equals("server")) {
      useAServer();
      return;
    }
    Client client = Client.connect();
    Publisher publisher = client.publisher(args[1]);
    for (int i = 0; i < 1_000; i++) {
      publisher.publish(String.valueOf(i));
    }
    // This queue is missing. A second publish could throw the error, which nobody is meant to see.
    client.publisher(args[2]).publish("lost");
  }

  private static void useAServer() {
    List<File> directories = new ArrayList<>();
    Guide.withAServer(server -> {
      File directory = server.profilePath().getParent().toFile();
      directories.add(directory);
      holds(bytes(directory) < 8_000_000, "the server uses " + bytes(directory) + " bytes");
      holds(ProcessHandle.current().children().count() == 1, "the server is not a child process");
    });
    holds(!directories.get(0).exists(), "the server's directory is left");
    holds(ProcessHandle.current().children().count() == 0, "the server's process is left");
  }

  private static long bytes(File file) {
    File[] entries = file.listFiles();
    return entries == null ? file.length() : Arrays.stream(entries).mapToLong(Child::bytes).sum();
  }
}
