package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import bbq.client.testing.TestServer;
import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Runs the README's program with kinds. The tests in tests/interop run its other programs. */
@Timeout(300)
class ReadmeTest {
  @Test
  void theProgramWithKindsRunsAJobAndDeclaresItsSchedule(@TempDir Path directory) throws Exception {
    String section = Files.readString(Path.of("README.md")).split("## Many kinds of job")[1];
    Path source = directory.resolve("Jobs.java");
    Files.writeString(source, section.split("```(java)?\n")[1]);
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    try (TestServer server = TestServer.start()) {
      ProcessBuilder command =
          new ProcessBuilder(java, "-cp", System.getProperty("java.class.path"), source.toString())
              .redirectError(ProcessBuilder.Redirect.INHERIT);
      command.environment().keySet().removeIf(name -> name.startsWith("BBQ_"));
      command.environment().put(Profile.VARIABLE, server.profilePath().toString());
      Process program = command.start();
      try {
        String line =
            Fixtures.inBackground(() -> program.inputReader().lines().findFirst()).get().orElse("");
        assertEquals("welcome, user 7", line);
        assertEquals(
            "0 9 * * *", server.client().getSchedule("shop.cron.welcome").getSpec().getCron());
      } finally {
        program.destroyForcibly().waitFor();
      }
    }
  }
}
