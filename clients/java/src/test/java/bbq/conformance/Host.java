package bbq.conformance;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.stream.Stream;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.ObjectMapper;

/** The test process that started this runner. Each request and response is one line of JSON. */
final class Host {
  private static final ObjectMapper JSON = new ObjectMapper();
  private final BufferedReader in =
      new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
  private final PrintStream out = new PrintStream(System.out, true, StandardCharsets.UTF_8);

  /** Sends one line to the host. */
  void say(Map<String, String> line) {
    out.println(JSON.writeValueAsString(line));
  }

  /** Sends one line of plain text. */
  void say(String line) {
    out.println(line);
  }

  /** Returns the host's lines, until it closes standard input. */
  Stream<String> lines() {
    return in.lines();
  }

  /** Asks the host for something and waits until it is done. */
  JsonNode ask(String what) {
    say(Map.of("ask", what));
    try {
      String answer = in.readLine();
      Check.holds(answer != null, "the host is gone");
      return JSON.readTree(answer);
    } catch (IOException error) {
      throw new AssertionError(error);
    }
  }
}
