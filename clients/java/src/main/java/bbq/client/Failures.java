package bbq.client;

import java.io.PrintWriter;
import java.io.Writer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Set;
import java.util.function.Supplier;
import java.util.stream.Collectors;

/**
 * Reads what a handler has thrown. Any method of a {@link Throwable} may be overridden to throw or
 * to return a cycle, and nothing here fails because of that.
 */
final class Failures {
  /** The limit of a message that frames or causes follow. */
  private static final int MESSAGE_BYTES_MAX = 512;

  /** The most room that the frames must leave for the causes. */
  private static final int CAUSES_BYTES_RESERVED = 256;

  private static final int CAUSES_MAX = 100;
  private static final String HANDLER_CALLER = Endings.class.getName();

  private Failures() {}

  /** Returns the failure followed by its causes. */
  static List<Throwable> chain(Throwable failure) {
    List<Throwable> chain = new ArrayList<>();
    for (Throwable next = failure; next != null && chain.size() <= CAUSES_MAX; ) {
      Throwable link = next;
      if (chain.stream().anyMatch(known -> known == link)) {
        break;
      }
      chain.add(link);
      next = orElse(link::getCause, null);
    }
    return chain;
  }

  /**
   * Returns a nack's reason: {@code Type: message}, the application's frames innermost first, the
   * causes.
   */
  static String report(Throwable failure) {
    List<String> frames = frames(failure);
    String causes =
        chain(failure).stream()
            .skip(1)
            .map(cause ->
                "\nCaused by: "
                    + headline(cause, CAUSES_BYTES_RESERVED)
                    + frames(cause).stream().findFirst().orElse(""))
            .collect(Collectors.joining());
    boolean isAlone = frames.isEmpty() && causes.isEmpty();
    String headline = headline(failure, isAlone ? Nack.REASON_BYTES_MAX : MESSAGE_BYTES_MAX);
    int room = Nack.REASON_BYTES_MAX - Math.min(Nack.bytes(causes), CAUSES_BYTES_RESERVED);
    int kept = Math.min(1, frames.size());
    while (kept < frames.size() && Nack.bytes(headline + bothEnds(frames, kept + 1)) <= room) {
      kept++;
    }
    return headline + bothEnds(frames, kept) + causes;
  }

  /**
   * Joins {@code kept} frames. The innermost show what failed, and the outermost are the handler's
   * own.
   */
  private static String bothEnds(List<String> frames, int kept) {
    int inner = kept / 2;
    int outer = kept - inner;
    return String.join("", frames.subList(0, inner))
        + (kept < frames.size() ? "\n\t..." : "")
        + String.join("", frames.subList(frames.size() - outer, frames.size()));
  }

  /** Returns {@code Type: message} in one line. */
  static String headline(Throwable failure) {
    return headline(failure, Nack.REASON_BYTES_MAX);
  }

  private static String headline(Throwable failure, int messageBytesMax) {
    String message =
        Nack.truncate(message(failure), messageBytesMax).replaceAll("\\s*\\R\\s*", " ");
    return failure.getClass().getName() + (message.isEmpty() ? "" : ": " + message);
  }

  /** Returns the message, or an empty string. */
  static String message(Throwable failure) {
    String message = orElse(failure::getMessage, "(its getMessage() throws)");
    return message == null ? "" : message;
  }

  /** Returns the failure, or a stand-in if printing it would throw or write control characters. */
  static Throwable printable(Throwable failure) {
    // Unlike the line breaks between frames, those in a message are part of one printed object.
    boolean[] isSafe = {true};
    PrintWriter inspector =
        new PrintWriter(Writer.nullWriter()) {
          @Override
          public void println(Object line) {
            String text = String.valueOf(line);
            isSafe[0] &= Log.escape(text).equals(text);
          }
        };
    try {
      failure.printStackTrace(inspector);
    } catch (Throwable unprintable) {
      isSafe[0] = false;
    }
    return isSafe[0]
        ? failure
        : standIn(failure, Collections.newSetFromMap(new IdentityHashMap<>()));
  }

  /**
   * Copies the escaped text, the frames, and the causes and suppressed errors that are not in
   * {@code seen}.
   */
  private static Throwable standIn(Throwable failure, Set<Throwable> seen) {
    seen.add(failure);
    Throwable standIn =
        new Throwable(Log.escape(failure.getClass().getName() + ": " + message(failure)));
    standIn.setStackTrace(stackTrace(failure));
    Throwable cause = orElse(failure::getCause, null);
    if (cause != null && !seen.contains(cause) && seen.size() <= CAUSES_MAX) {
      standIn.initCause(standIn(cause, seen));
    }
    for (Throwable suppressed : failure.getSuppressed()) {
      if (!seen.contains(suppressed) && seen.size() <= CAUSES_MAX) {
        standIn.addSuppressed(standIn(suppressed, seen));
      }
    }
    return standIn;
  }

  /**
   * Returns one line for each frame, except for the client's own and those that led to the handler.
   */
  private static List<String> frames(Throwable failure) {
    List<StackTraceElement> frames =
        Arrays.stream(stackTrace(failure))
            .takeWhile(frame -> !frame.getClassName().equals(HANDLER_CALLER))
            .filter(frame -> !frame.getClassName().startsWith("bbq.client."))
            .toList();
    // The stack of a failed future ends in the frames of a thread pool.
    int end = frames.size();
    while (end > 0 && frames.get(end - 1).getClassName().startsWith("java.")) {
      end--;
    }
    return (end == 0 ? frames : frames.subList(0, end))
        .stream()
            .map(frame ->
                "\n\tat "
                    + new StackTraceElement(
                        frame.getClassName(),
                        frame.getMethodName(),
                        frame.getFileName(),
                        frame.getLineNumber()))
            .toList();
  }

  private static StackTraceElement[] stackTrace(Throwable failure) {
    return orElse(
        () -> List.of(failure.getStackTrace()).toArray(StackTraceElement[]::new),
        new StackTraceElement[0]);
  }

  private static <T> T orElse(Supplier<T> overridable, T fallback) {
    try {
      return overridable.get();
    } catch (Throwable broken) {
      return fallback;
    }
  }
}
