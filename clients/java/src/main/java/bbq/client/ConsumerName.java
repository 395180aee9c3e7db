package bbq.client;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;

/**
 * The default name of a consumer, {@code PROGRAM@HOST:PID}, which lets an operator find its
 * process.
 */
final class ConsumerName {
  /**
   * Each of the two names is cut to this, so that the whole stays within the server's 128 bytes.
   */
  private static final int PART_BYTES_MAX = 56;

  private static final String DEFAULT =
      of(
          program(
              System.getProperty("sun.java.command", ""),
              System.getProperty("java.class.path", "")),
          host(),
          ProcessHandle.current().pid());

  private ConsumerName() {}

  static String orDefault(String name) {
    return name == null || name.isEmpty() ? DEFAULT : name;
  }

  static String of(String program, String host, long pid) {
    return Nack.truncate(program, PART_BYTES_MAX)
        + "@"
        + Nack.truncate(host, PART_BYTES_MAX)
        + ":"
        + pid;
  }

  /** Returns the base name of the jar, source file or main class. Arguments may be secret. */
  static String program(String command, String classPath) {
    // With -jar, the class path is the jar, whose path may contain spaces.
    boolean isJar = classPath.endsWith(".jar") && command.startsWith(classPath);
    String[] words = command.split(" ");
    boolean isSource = words[0].contains("com.sun.tools.javac.launcher.") && words.length > 1;
    String name = (isJar ? classPath : words[isSource ? 1 : 0]).replaceFirst(".*[/\\\\]", "");
    name = isJar || isSource ? name : name.replaceFirst(".*\\.", "");
    return name.isEmpty() ? "java" : name;
  }

  private static String host() {
    try {
      // Linux has the name without a DNS lookup, which can be slow or fail.
      Path kernel = Path.of("/proc/sys/kernel/hostname");
      return Files.exists(kernel)
          ? Files.readString(kernel).strip()
          : InetAddress.getLocalHost().getHostName();
    } catch (IOException unknown) {
      return "unknown";
    }
  }
}
