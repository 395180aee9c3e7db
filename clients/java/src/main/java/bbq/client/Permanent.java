package bbq.client;

/** Thrown by a handler when a retry cannot succeed. The message is dead-lettered immediately. */
public class Permanent extends RuntimeException {
  private static final long serialVersionUID = 1L;

  /** Creates the exception. The reason is stored with the dead letter. */
  public Permanent(String reason) {
    super(reason);
  }

  /** Creates the exception with a cause. */
  public Permanent(String reason, Throwable cause) {
    super(reason, cause);
  }
}
