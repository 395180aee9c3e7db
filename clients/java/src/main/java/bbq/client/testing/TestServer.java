package bbq.client.testing;

import bbq.client.Client;
import bbq.client.Profile;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.ObjectMapper;

/**
 * A real, throw-away server on a free loopback port: {@code try (var server = TestServer.start())}.
 *
 * <p>It runs {@code bbq serve --ephemeral}, which deletes its data and exits when its standard
 * input ends, and so also when this JVM is killed. {@code BBQ_URL}, the token variables and the
 * like are ignored, so that a test cannot reach another server.
 */
public final class TestServer implements AutoCloseable {
  private static final String BINARY_VARIABLE = "BBQ_BINARY";

  /** How long the server may take to start, and to stop. */
  private static final long TIMEOUT_S = 60;

  private final Process process;
  private final Path profilePath;
  private final Profile profile;
  private final Client client;

  private TestServer(Process process, Path profilePath) {
    this.process = process;
    this.profilePath = profilePath;
    profile = Profile.load(profilePath);
    client = Client.connect(profile);
  }

  /**
   * Starts the program that {@code BBQ_BINARY} names, else {@code bbq} on the {@code PATH}, and
   * connects.
   *
   * @throws IllegalStateException if the program is missing or does not start a server
   */
  public static TestServer start() {
    String binary = System.getenv().getOrDefault(BINARY_VARIABLE, "").strip();
    return start(Path.of(binary.isEmpty() ? "bbq" : binary));
  }

  /** Like {@link #start()}, with this program. */
  public static TestServer start(Path binary) {
    Process process;
    try {
      process =
          new ProcessBuilder(binary.toString(), "serve", "--ephemeral")
              .redirectError(ProcessBuilder.Redirect.INHERIT)
              .start();
    } catch (IOException missing) {
      throw new IllegalStateException(
          "cannot run "
              + binary
              + "; put the server `bbq` on the PATH, or set "
              + BINARY_VARIABLE
              + " to its path",
          missing);
    }
    try {
      return new TestServer(process, awaitProfile(process, binary));
    } catch (RuntimeException failed) {
      stop(process);
      throw failed;
    }
  }

  private static Path awaitProfile(Process process, Path binary) {
    FutureTask<JsonNode> ready =
        new FutureTask<>(() ->
            new ObjectMapper()
                .readTree(process.inputReader(StandardCharsets.UTF_8).readLine())
                .required("profile"));
    Thread reader = new Thread(ready, "bbq-test-server");
    reader.setDaemon(true);
    reader.start();
    try {
      return Path.of(ready.get(TIMEOUT_S, TimeUnit.SECONDS).asString());
    } catch (ExecutionException | TimeoutException failed) {
      throw new IllegalStateException(
          "`"
              + binary
              + " serve --ephemeral` ended, or was not ready within "
              + TIMEOUT_S
              + " s; see its standard error, and check its version",
          failed);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      throw new IllegalStateException(
          "interrupted while the test server was starting", interrupted);
    }
  }

  /** Returns the URL, {@code https://127.0.0.1:PORT}. */
  public String url() {
    return profile.url();
  }

  /** Returns an administrator's profile, for further clients. */
  public Profile profile() {
    return profile;
  }

  /** Returns the file of that profile, for {@code BBQ_PROFILE} in a child process. */
  public Path profilePath() {
    return profilePath;
  }

  /** Returns a connected client, which {@link #close} closes. */
  public Client client() {
    return client;
  }

  /** Closes the client, and waits until the server has deleted its data and exited. */
  @Override
  public void close() {
    try {
      client.close();
    } finally {
      stop(process);
    }
  }

  private static void stop(Process process) {
    // This sends SIGTERM and closes the pipes.
    process.destroy();
    if (process.onExit().completeOnTimeout(null, TIMEOUT_S, TimeUnit.SECONDS).join() == null) {
      process.destroyForcibly().onExit().join();
    }
  }
}
