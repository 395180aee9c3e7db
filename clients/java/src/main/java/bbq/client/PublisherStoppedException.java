package bbq.client;

/**
 * A {@link Publisher} has stopped, because a message has failed. The code and the reason are those
 * of that message.
 *
 * <p>The counts cover the messages since the publisher's last flush or error. With one call in
 * flight, the stored messages come first, and the unknown ones follow them. {@link #isUnprocessed}
 * is true only if no message is stored or unknown.
 */
public final class PublisherStoppedException extends CallException {
  private static final long serialVersionUID = 1L;

  private final long stored;
  private final long notStored;
  private final long unknown;

  PublisherStoppedException(CallException first, long stored, long notStored, long unknown) {
    super(
        (stored == 0 && unknown == 0 ? first.unsent() : first.withUnknownOutcome())
            .withNote(
                "the publisher has stopped: "
                    + (stored + " stored, " + notStored + " not stored, " + unknown + " unknown")
                    + "; resume after the stored messages, unless several calls were in flight"));
    this.stored = stored;
    this.notStored = notStored;
    this.unknown = unknown;
  }

  /** Returns how many messages the server has confirmed, including duplicates. */
  public long stored() {
    return stored;
  }

  /**
   * Returns how many messages were refused or never sent, including the one whose {@code publish}
   * threw this exception.
   */
  public long notStored() {
    return notStored;
  }

  /** Returns how many messages got no answer. Publishing them again may store them twice. */
  public long unknown() {
    return unknown;
  }
}
