package bbq.client;

import bbq.v1.UpdateQueueRequest;
import io.grpc.Context;
import io.grpc.Status;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * What a worker does before it takes jobs of a {@link Kind}: it creates the kinds' missing queues,
 * fits their options to the queues' settings, and ensures their schedules.
 *
 * <p>Invariants: an existing queue is never changed, and needs only the permission {@code consume}.
 * A kind is checked only against the queue that it declares.
 */
final class StartChecks {
  /** Shorter than a call's usual deadline, so that an outage is logged early. */
  private static final Duration CALL_TIMEOUT = Duration.ofSeconds(5);

  private final Client client;
  private final Connection connection;
  private final Map<String, Router> routersByQueue = new LinkedHashMap<>();

  StartChecks(Client client, Connection connection, QueueHandlers handlers) {
    this.client = client.withDeadline(CALL_TIMEOUT);
    this.connection = connection;
    for (Map.Entry<String, Handler> served : handlers.byQueue().entrySet()) {
      if (served.getValue() instanceof Router router
          && router.kinds().stream().anyMatch(kind -> kind.isInQueue(served.getKey()))) {
        routersByQueue.put(served.getKey(), router);
      }
    }
  }

  boolean isEmpty() {
    return routersByQueue.isEmpty();
  }

  /**
   * Waits for the server until the current gRPC context is cancelled. Throws {@link CallException}
   * if the worker must not start.
   */
  void run() {
    Backoff backoff = new Backoff();
    boolean isOutageLogged = false;
    while (true) {
      try {
        routersByQueue.forEach(this::check);
        break;
      } catch (CallException error) {
        boolean isOutage =
            error.code() == Status.Code.DEADLINE_EXCEEDED
                || (error.isTransient() && !error.needsPerson());
        if (!isOutage || Context.current().isCancelled()) {
          throw error;
        }
        if (!isOutageLogged) {
          isOutageLogged = true;
          connection.log().warn("the worker is waiting for the server: " + error.getMessage());
        }
        connection.pause(backoff.next(error));
      }
    }
    if (isOutageLogged) {
      connection.log().warn("the server is back");
    }
    // Beside the worker, because no job may wait for a mere warning.
    routersByQueue.forEach(
        (queue, router) -> Threads.run(schedules(queue, router)::reportUndeclared));
  }

  private void check(String queue, Router router) {
    UpdateQueueRequest request =
        UpdateQueueRequest.newBuilder().setName(queue).setAllowMissing(true).build();
    bbq.v1.Queue found = client.admin(calls -> calls.updateQueue(request)).getQueue();
    router.fitTo(queue, found.getSettings(), connection.log());
    schedules(queue, router).ensure();
  }

  private CronSchedules schedules(String queue, Router router) {
    return new CronSchedules(client, connection.log(), router, queue);
  }
}
