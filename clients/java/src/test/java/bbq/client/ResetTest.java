package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import bbq.client.Server.ServerStream;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A proxy resets its streams when it loses the server. */
@Timeout(300)
class ResetTest {
  private static final int INTERNAL_ERROR = 2;
  private static final int CANCEL = 8;

  @Test
  void aResetIsALostConnectionButAnInternalStatusFailsAPublish() throws Exception {
    try (Server server = Server.scripted();
        Proxy proxy = new Proxy(server.port());
        Client client = Client.connect(Profile.of(proxy.withResets(), null, null))) {
      Subscription subscription = client.subscribe("q");
      ServerStream first = Server.takeNext(server.streams);
      first.deliver("r1");
      subscription.next(Duration.ofSeconds(60)).orElseThrow().ack();
      proxy.resets.add(INTERNAL_ERROR);
      first.deliver("r2");
      Server.takeNext(server.streams).deliver("r3");
      subscription.next(Duration.ofSeconds(60)).orElseThrow().ack();

      proxy.resets.addAll(List.of(INTERNAL_ERROR, CANCEL));
      client.publish("q", "a");
      server.failures.add(Status.INTERNAL.asRuntimeException());
      assertEquals(
          Status.Code.INTERNAL, assertThrows(CallException.class, () -> client.publish("q", "b")).code());
      assertEquals(List.of("1/1", "1/1", "1/1", "2/2"), List.copyOf(server.calls));
    }
  }
}
