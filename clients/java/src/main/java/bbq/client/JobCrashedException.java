package bbq.client;

/**
 * The failure of a job that arrives with its {@link Kind#attempts} used up. The handler does not
 * run again.
 */
public final class JobCrashedException extends BbqException {
  private static final long serialVersionUID = 1L;

  JobCrashedException(Kind<?> kind) {
    super(
        "attempt "
            + kind.attemptsMax()
            + ", the last of "
            + kind
            + ", ended with a crash or a lost lease, or ran in a release that allows more attempts",
        null);
  }
}
