package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.ServerStream;
import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Tests how a process with a worker exits on a signal. */
@Timeout(300)
class SignalsTest {
  private static final String WORKER = "<!-- test:worker -->\n```java\n";
  @TempDir Path directory;

  @ParameterizedTest
  @ValueSource(strings = {"TERM", "INT"})
  void theWorkerOfTheReadmeFinishesItsMessageAndExitsWithZero(String signal) throws Exception {
    String readme = Files.readString(Path.of("README.md"));
    int begin = readme.indexOf(WORKER) + WORKER.length();
    String source = readme.substring(begin, readme.indexOf("```", begin));
    // The message is still being handled when the signal comes.
    String slow = source.replace("job.text());", "job.text());\nThread.sleep(1_000);");
    assertTrue(slow.contains("sleep"));
    assertEquals(0, exitOf(slow, signal));
  }

  @Test
  void theProcessExitsEvenIfAnotherThreadKeepsItAlive() throws Exception {
    assertEquals(0, exitOf("""
        import bbq.client.*;

        class Kept {
          public static void main(String[] args) {
            new Thread(() -> {
              while (true) {
                java.util.concurrent.locks.LockSupport.park();
              }
            }).start();
            try (var client = Client.connect()) {
              client.work("mails", job -> { System.out.println(job.text()); });
            }
          }
        }
        """, "TERM"));
  }

  @Test
  void aWorkerOffTheMainThreadLeavesTheSignalToTheJvmAndStillFinishesItsMessage() throws Exception {
    assertEquals(143, exitOf("""
        import bbq.client.*;
        import java.util.concurrent.CountDownLatch;

        class Hosted {
          public static void main(String[] args) {
            var client = Client.connect();
            var exiting = new CountDownLatch(1);
            Runtime.getRuntime().addShutdownHook(new Thread(() -> {
              exiting.countDown();
              client.close();
            }));
            new Thread(() -> client.work("mails", job -> {
              System.out.println(job.text());
              exiting.await();
              Thread.sleep(200);
            })).start();
          }
        }
        """, "TERM"));
  }

  @Test
  void aHandlerThatCallsSystemExitIsLoggedAndNackedWithAReason() throws Exception {
    try (Server server = Server.scripted()) {
      Process process = start("""
          class Quitter {
            public static void main(String[] args) {
              bbq.client.Client.connect().work("mails", job -> { System.exit(3); });
            }
          }
          """, server);
      try {
        Server.takeNext(server.streams).deliver("r1");
        String reason = Server.takeNext(server.nacks).getReason();
        assertTrue(reason.contains("called System.exit") && reason.contains("Quitter"), reason);
        assertEquals(3, process.waitFor());
        String said = Files.readString(directory.resolve("stderr"));
        assertTrue(said.contains("bbq: attempt 1") && said.contains("at Quitter"), said);
      } finally {
        process.destroyForcibly();
      }
    }
  }

  /** Runs a program, delivers one message, sends a signal, and returns the exit code. */
  private int exitOf(String source, String signal) throws Exception {
    try (Server server = Server.scripted()) {
      Process process = start(source, server);
      try (BufferedReader said = process.inputReader()) {
        ServerStream stream = Server.takeNext(server.streams);
        stream.deliver("r1");
        assertTrue(said.readLine().endsWith("r1"));
        new ProcessBuilder("kill", "-" + signal, String.valueOf(process.pid())).start().waitFor();
        assertTrue(process.waitFor(60, TimeUnit.SECONDS), "it goes on");
        assertEquals("r1", Server.takeNext(server.acks).getReceipts(0));
        return process.exitValue();
      } finally {
        process.destroyForcibly();
      }
    }
  }

  private Process start(String source, Server server) throws IOException {
    Path file = Files.writeString(directory.resolve("Program.java"), source);
    Path profile = Files.writeString(
        directory.resolve("client.toml"), "url = \"http://127.0.0.1:" + server.port() + "\"\n");
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    String classes = System.getProperty("surefire.test.class.path", System.getProperty("java.class.path"));
    ProcessBuilder builder =
        new ProcessBuilder(java, "-XX:TieredStopAtLevel=1", "-cp", classes, file.toString());
    builder.environment().put(Profile.VARIABLE, profile.toString());
    return builder.redirectError(directory.resolve("stderr").toFile()).redirectInput(new File("/dev/null"))
        .start();
  }
}
