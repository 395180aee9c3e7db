package bbq.client;

/**
 * The failure of a job whose handler does not run again after a crash or a lost lease: either its
 * {@link Kind#attempts} are used up, or the queue's last attempt is left to the failure hook.
 */
public final class JobCrashedException extends BbqException {
  private static final long serialVersionUID = 1L;

  JobCrashedException(int attempt) {
    super("attempt " + attempt + " ended with a crash or a lost lease", null);
  }
}
