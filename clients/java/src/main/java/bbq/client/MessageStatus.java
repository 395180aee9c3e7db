package bbq.client;

import bbq.v1.JobState;
import com.google.protobuf.ByteString;
import java.lang.reflect.Type;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import tools.jackson.core.type.TypeReference;

/**
 * The state of a message with an id or, once it has finished, its outcome. Immutable. All times are
 * by the server's clock.
 */
public final class MessageStatus {
  /** Where a message is in its life cycle. */
  public enum State {
    /** Waiting for its delay, the queue's delay or a snooze to end. */
    SCHEDULED,
    /** Waiting for a consumer, or for an earlier message with the same id or ordering key. */
    READY,
    /** Leased to a consumer. */
    RUNNING,
    /** Waiting for the next attempt after a failed one. */
    RETRYING,
    /** Acked. In an at-most-once queue, that happens before the message is processed. */
    SUCCEEDED,
    /** It became a dead letter. A redrive makes it ready again. */
    DEAD,
    /** Removed by {@link Client#cancelMessage}. */
    CANCELLED,
    /** Its time to live passed. */
    EXPIRED,
    /** Removed for the {@link MessageStatus#dropReason}. */
    DROPPED,
    /** A newer message with the same id took its place. */
    REPLACED,
    /** A state that is newer than this client. */
    UNKNOWN
  }

  /** Why a message is {@link State#DROPPED}. */
  public enum DropReason {
    /** Its queue was purged. */
    PURGED,
    /** It was deleted from its queue. */
    DELETED,
    /** A redrive moved it to another queue. */
    MOVED,
    /** Its queue was full, and dropped it for a newer message. */
    OVERFLOW,
    /** A reason that is newer than this client. */
    UNKNOWN
  }

  /**
   * A failed attempt before a message's last failure. Of equal errors in a row, only the first is
   * kept.
   *
   * @param error the first line of the error, cut to 200 bytes
   * @param failedAt when the attempt failed
   */
  public record EarlierError(String error, Instant failedAt) {}

  /**
   * An operator's pause of one kind or one fairness key.
   *
   * @param kind the paused kind; empty if a key is paused
   * @param fairnessKey the paused key; empty if a kind is paused
   * @param pausedAt when the pause began
   * @param pausedUntil when the pause ends; empty if the pause lasts until a resume
   */
  public record Pause(
      String kind, String fairnessKey, Instant pausedAt, Optional<Instant> pausedUntil) {}

  private final bbq.v1.MessageStatus wire;

  MessageStatus(bbq.v1.MessageStatus wire) {
    this.wire = wire;
  }

  /** Returns the id that the message was published with. */
  public String id() {
    return wire.getId();
  }

  /** Returns the type of the job, or an empty string. */
  public String kind() {
    return wire.getKind();
  }

  /** Returns the state. */
  public State state() {
    return switch (wire.getState()) {
      case JOB_STATE_SCHEDULED -> State.SCHEDULED;
      case JOB_STATE_READY -> State.READY;
      case JOB_STATE_RUNNING -> State.RUNNING;
      case JOB_STATE_RETRYING -> State.RETRYING;
      case JOB_STATE_SUCCEEDED -> State.SUCCEEDED;
      case JOB_STATE_DEAD -> State.DEAD;
      case JOB_STATE_CANCELLED -> State.CANCELLED;
      case JOB_STATE_EXPIRED -> State.EXPIRED;
      case JOB_STATE_DROPPED -> State.DROPPED;
      case JOB_STATE_REPLACED -> State.REPLACED;
      case JOB_STATE_UNSPECIFIED, UNRECOGNIZED -> State.UNKNOWN;
    };
  }

  /** Whether the state is final: {@code SUCCEEDED} or a later one. */
  public boolean isFinished() {
    return wire.getStateValue() >= JobState.JOB_STATE_SUCCEEDED_VALUE;
  }

  /** Returns the message's sequence number in its queue. A redrive or a replacement changes it. */
  public long sequence() {
    return wire.getSequence();
  }

  /** When the server first accepted the message. */
  public Instant publishedAt() {
    return Times.instant(wire.getPublishedAt());
  }

  /** When a scheduled or retrying message becomes ready. Empty if it is ready already. */
  public Optional<Instant> readyAt() {
    return wire.hasReadyAt() ? Optional.of(Times.instant(wire.getReadyAt())) : Optional.empty();
  }

  /** When the running attempt began, or the one that ended the message. Otherwise empty. */
  public Optional<Instant> startedAt() {
    return wire.hasStartedAt() ? Optional.of(Times.instant(wire.getStartedAt())) : Optional.empty();
  }

  /** When the message finished. Empty before that. */
  public Optional<Instant> finishedAt() {
    return wire.hasFinishedAt()
        ? Optional.of(Times.instant(wire.getFinishedAt()))
        : Optional.empty();
  }

  /** Returns the number of attempts so far, including a running one. */
  public int attempts() {
    return wire.getAttempts();
  }

  /**
   * Returns why the latest failed attempt failed, why the message is dead, or why the message waits
   * for another worker. Otherwise empty.
   */
  public String lastError() {
    return wire.getLastError();
  }

  /**
   * Returns the errors before {@link #lastError}, oldest first: the first error and the latest
   * three. Empty once the message has finished, unless the message is a dead letter.
   */
  public List<EarlierError> earlierErrors() {
    return wire.getEarlierErrorsList().stream()
        .map(earlier -> new EarlierError(earlier.getError(), Times.instant(earlier.getFailedAt())))
        .toList();
  }

  /**
   * Returns the pause of the message's kind or fairness key, while that pause keeps the message
   * from being delivered.
   */
  public Optional<Pause> pause() {
    if (!wire.hasPause()) {
      return Optional.empty();
    }
    bbq.v1.Pause pause = wire.getPause();
    Optional<Instant> until =
        pause.hasPausedUntil()
            ? Optional.of(Times.instant(pause.getPausedUntil()))
            : Optional.empty();
    return Optional.of(
        new Pause(
            pause.getKind(), pause.getFairnessKey(), Times.instant(pause.getPausedAt()), until));
  }

  /**
   * Returns the latest {@link Delivery#reportProgress progress} of the running attempt, or no
   * bytes.
   */
  public byte[] progress() {
    return wire.getProgress().toByteArray();
  }

  /**
   * Returns the progress decoded as UTF-8.
   *
   * @throws IllegalArgumentException if it is not UTF-8
   */
  public String progressText() {
    return Utf8.decode("the progress", wire.getProgress(), IllegalArgumentException::new);
  }

  /** Decodes the progress like {@link #resultJson(Class)}. */
  public <T> Optional<T> progressJson(Class<T> type) {
    return json("progress", wire.getProgress(), type);
  }

  /** Returns the {@link Delivery#setResult result} of a message that has succeeded, or no bytes. */
  public byte[] result() {
    return wire.getResult().toByteArray();
  }

  /**
   * Returns the result decoded as UTF-8.
   *
   * @throws IllegalArgumentException if it is not UTF-8
   */
  public String resultText() {
    return Utf8.decode("the result", wire.getResult(), IllegalArgumentException::new);
  }

  /**
   * Decodes the result as JSON. Empty if there is none. For a {@code String}, use {@link
   * #resultText}.
   *
   * @throws IllegalArgumentException if it is not JSON of this type
   */
  public <T> Optional<T> resultJson(Class<T> type) {
    return json("result", wire.getResult(), type);
  }

  /** Like {@link #resultJson(Class)}, for a generic type. */
  public <T> Optional<T> resultJson(TypeReference<T> type) {
    return json("result", wire.getResult(), type.getType());
  }

  /**
   * Whether the ack had a result that was not kept: it exceeded 16 KiB, or the server had no room
   * for it.
   */
  public boolean isResultDropped() {
    return wire.getResultDropped();
  }

  /** Whether the message is running, and its consumer has been asked to stop. */
  public boolean isCancelRequested() {
    return wire.getCancelRequested();
  }

  /** Returns why the message was dropped. Empty in every other state. */
  public Optional<DropReason> dropReason() {
    return switch (wire.getDropReason()) {
      case DROP_REASON_UNSPECIFIED -> Optional.empty();
      case DROP_REASON_PURGED -> Optional.of(DropReason.PURGED);
      case DROP_REASON_DELETED -> Optional.of(DropReason.DELETED);
      case DROP_REASON_MOVED -> Optional.of(DropReason.MOVED);
      case DROP_REASON_OVERFLOW -> Optional.of(DropReason.OVERFLOW);
      case UNRECOGNIZED -> Optional.of(DropReason.UNKNOWN);
    };
  }

  long version() {
    return wire.getVersion();
  }

  private <T> Optional<T> json(String what, ByteString bytes, Type type) {
    try {
      return bytes.isEmpty() ? Optional.empty() : Optional.of(Json.decode(bytes, type));
    } catch (Permanent invalid) {
      // Inside a handler, Permanent would dead-letter a message that is not at fault.
      throw new IllegalArgumentException(
          "the "
              + what
              + " of the message "
              + id()
              + " is not JSON for a "
              + type.getTypeName()
              + "; read it with "
              + what
              + "Text()");
    }
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof MessageStatus status && wire.equals(status.wire);
  }

  @Override
  public int hashCode() {
    return wire.hashCode();
  }

  /** Leaves out the result and the progress, which may be secret. */
  @Override
  public String toString() {
    return "MessageStatus[" + id() + ", " + state() + ", attempts=" + attempts() + "]";
  }
}
