package bbq.client;

import io.grpc.Deadline;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.FileTime;
import java.time.Duration;
import java.time.Instant;

/**
 * The file whose modification time tells a probe that a worker runs. Only the thread in {@code
 * work} touches the file, so the file ages if that thread or the worker's lock is stuck.
 */
final class LivenessFile {
  static final String VARIABLE = "BBQ_LIVENESS_FILE";
  private static final Duration INTERVAL = Duration.ofSeconds(5);

  /** Null if the worker has no liveness file. */
  private final Path path;

  private final Log log;
  private Deadline dueAt = Waits.deadline(INTERVAL);
  private boolean isFailing;

  /** Creates and touches the file, or throws {@link UncheckedIOException}. */
  LivenessFile(Path path, Log log) {
    this.path = path;
    this.log = log;
    if (path != null) {
      touch();
    }
  }

  /** Returns the path in the environment variable, or null if that is unset or empty. */
  static Path fromEnvironment() {
    String value = System.getenv().getOrDefault(VARIABLE, "");
    return value.isBlank() ? null : Path.of(value);
  }

  /** Touches the file if 5 s have passed. A series of failures is logged once. */
  void touchIfDue() {
    if (path == null || !dueAt.isExpired()) {
      return;
    }
    dueAt = Waits.deadline(INTERVAL);
    try {
      touch();
      isFailing = false;
    } catch (UncheckedIOException error) {
      if (!isFailing) {
        log.warn(error.getMessage());
      }
      isFailing = true;
    }
  }

  private void touch() {
    try {
      // Unlike a channel, this stream also works on an interrupted thread.
      new FileOutputStream(path.toFile(), true).close();
      Files.setLastModifiedTime(path, FileTime.from(Instant.now()));
    } catch (IOException error) {
      throw new UncheckedIOException(
          "cannot write the liveness file "
              + path
              + " (`livenessFile` or "
              + VARIABLE
              + "): "
              + error,
          error);
    }
  }
}
