package bbq.client;

/** The base class of this client's exceptions, all of which are unchecked. */
public abstract sealed class BbqException extends RuntimeException
    permits CallException,
        ReceiptException,
        ProfileException,
        JobTimeoutException,
        JobCrashedException {
  private static final long serialVersionUID = 1L;

  BbqException(String message, Throwable cause) {
    super(message, cause);
  }
}
