package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.PublishRequest;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.EnumSource;

/** Tests batching, which messages an error fails, and what closing waits for. */
@Timeout(300)
class PublisherTest {
  /** The timeout for events that must happen, and for a close that must see them. */
  private static final long BOUND_S = 60;
  private static final Duration BOUND = Duration.ofSeconds(BOUND_S);

  @ParameterizedTest
  @CsvSource({
    "INVALID_ARGUMENT, DELAY_NOT_SUPPORTED",
    "FAILED_PRECONDITION, PRIORITY_NOT_SUPPORTED",
    "FAILED_PRECONDITION, ORDERING_KEY_NOT_SUPPORTED",
    "FAILED_PRECONDITION, FAIRNESS_KEY_NOT_SUPPORTED",
    "FAILED_PRECONDITION, DEDUPLICATION_DISABLED",
    "RESOURCE_EXHAUSTED, LIMIT_EXCEEDED",
    "RESOURCE_EXHAUSTED, REQUEST_TOO_LARGE",
    "RESOURCE_EXHAUSTED, TOO_MANY_DELAYED_MESSAGES",
  })
  void oneRejectedMessageDoesNotFailItsBatch(String code, String reason) throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      server.refuses = bodies -> bodies.contains("bad");
      server.code = Status.Code.valueOf(code);
      server.reason = reason;
      Publisher publisher = client.publisher("q");
      CompletableFuture<Published> first = held(server, publisher);
      var confirmed = Stream.of("a", "b", "bad", "d", "e").map(publisher::publish).toList();
      server.gate.countDown();
      assertEquals("1", outcome(first));
      assertEquals(
          List.of("2", "3", reason, "4", "5"), confirmed.stream().map(PublisherTest::outcome).toList());
      assertEquals(5, server.publishes.stream().mapToInt(List::size).max().orElse(0));
      CallException error = assertThrows(CallException.class, publisher::flush);
      assertEquals(reason, error.reason().orElseThrow());
    }
  }

  @Test
  void aBodyMayBeReusedWhileItsMessageIsQueued() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      Publisher publisher = client.publisher("q");
      held(server, publisher);
      byte[] body = {'a'};
      publisher.publish(Message.of(body));
      body[0] = 'b';
      server.gate.countDown();
      publisher.flush();
      assertEquals(List.of(List.of("first"), List.of("a")), List.copyOf(server.publishes));
    }
  }

  @Test
  void aBatchIsNotBisectedForAnErrorOfTheWholeCall() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      server.refuses = bodies -> !bodies.contains("first");
      server.code = Status.Code.RESOURCE_EXHAUSTED;
      server.reason = "QUEUE_FULL";
      Publisher publisher = client.publisher("q");
      held(server, publisher);
      var confirmed = Stream.of("a", "b").map(publisher::publish).toList();
      server.gate.countDown();
      assertEquals(
          List.of("QUEUE_FULL", "QUEUE_FULL"), confirmed.stream().map(PublisherTest::outcome).toList());
      assertEquals(2, server.publishes.size());
    }
  }

  @Test
  void theByteLimitCountsTheEncodedSize() throws Exception {
    Message message = Message.of("body").attribute("ключ", "значение");
    int bytes = PublishRequest.newBuilder().addMessages(message.wire()).build().getSerializedSize();
    try (Server server = Server.gated(); Client client = server.client()) {
      Publisher publisher = client.publisher("q", new Publisher.Options(1_000, 3 * bytes, 1, 10_000));
      held(server, publisher);
      for (int i = 0; i < 7; i++) {
        publisher.publish(message);
      }
      server.gate.countDown();
      publisher.flush();
      assertEquals(List.of(1, 3, 3, 1), server.publishes.stream().map(List::size).toList());
    }
  }

  @Test
  void closingTheClientFlushesPublishersAndRejectsNewMessages() throws Exception {
    try (Server server = Server.gated()) {
      Client client = server.client();
      Publisher publisher =
          client.withDeadline(Duration.ofMinutes(10))
              .publisher("q", new Publisher.Options(2, 1024, 1, 10_000));
      var confirmed = Stream.of("a", "b", "c", "d", "e").map(publisher::publish).toList();
      CompletableFuture<Void> closing = closing(client, publisher);
      assertClosed("client", assertThrows(CallException.class, () -> publisher.publish("late")));
      server.gate.countDown();
      closing.get(BOUND_S, TimeUnit.SECONDS);
      assertEquals(List.of("1", "2", "3", "4", "5"), confirmed.stream().map(PublisherTest::outcome).toList());
      assertClosed("client", assertThrows(CallException.class, () -> client.publish("q", "late")));
      assertClosed("client", assertThrows(CallException.class, () -> client.publisher("q").publish("late")));
      assertClosed("client", assertThrows(CallException.class, () -> client.subscribe("q")));
      assertClosed("client", assertThrows(CallException.class, () -> client.ack("q", List.of("r1"))));
    }
  }

  @Test
  void closingTheClientThrowsIfAnAcceptedMessageIsUnconfirmed() throws Exception {
    try (Server server = withoutQueue()) {
      Client client = server.client();
      Publisher publisher = client.publisher("q");
      publisher.publish("a");
      CompletableFuture<Void> closing = closing(client, publisher);
      server.gate.countDown();
      Throwable error =
          assertThrows(ExecutionException.class, () -> closing.get(BOUND_S, TimeUnit.SECONDS)).getCause();
      assertEquals("QUEUE_NOT_FOUND", ((CallException) error).reason().orElseThrow());
      Client other = server.client();
      assertEquals("QUEUE_NOT_FOUND", outcome(other.publisher("q").publish("told")));
      other.close();
    }
  }

  @Test
  void closeDoesNotRepeatAnErrorThatWasAlreadyReported() throws Exception {
    try (Server server = withoutQueue()) {
      Client client = server.client();
      Publisher publisher = client.publisher("q");
      CountDownLatch told = new CountDownLatch(1);
      CountDownLatch began = new CountDownLatch(1);
      var handled = publisher.publish("a").handle((result, error) -> {
        told.countDown();
        return await(began);
      });
      server.gate.countDown();
      assertTrue(await(told));
      CompletableFuture<Void> closing = closing(client, publisher);
      began.countDown();
      assertTrue(handled.get(BOUND_S, TimeUnit.SECONDS));
      closing.get(BOUND_S, TimeUnit.SECONDS);
    }
  }

  @Test
  void closingAPublisherFlushesItAndLeavesTheClientOpen() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      Publisher publisher = client.publisher("q");
      CompletableFuture<Published> confirmed = publisher.publish("a");
      publisher.close();
      assertTrue(confirmed.isDone());
      assertClosed("publisher", assertThrows(CallException.class, () -> publisher.publish("late")));
      assertEquals(2, client.publish("q", "b"));
    }
  }

  @ParameterizedTest
  @EnumSource(Waiting.class)
  void aConfirmationCallbackMayBlockWithoutDeadlock(Waiting how) throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      Publisher publisher = client.publisher("q", new Publisher.Options(2, 1024, 1, 5));
      CompletableFuture<Published> first = publisher.publish("a");
      CompletableFuture<Boolean> waited = new CompletableFuture<>();
      List<CompletableFuture<Published>> others = new ArrayList<>();
      first.thenRun(() -> {
        how.call(client, publisher);
        waited.complete(others.stream().allMatch(CompletableFuture::isDone));
      }).whenComplete((done, error) -> waited.complete(false));
      Stream.of("b", "c", "d", "e").map(publisher::publish).forEach(others::add);
      server.gate.countDown();
      assertTrue(waited.get(BOUND_S, TimeUnit.SECONDS), "it did not wait for the others");
      assertEquals(List.of("2", "3", "4", "5"), others.stream().map(PublisherTest::outcome).toList());
    }
  }

  @Test
  void aConfirmationCallbackMayWaitForWindowSpace() throws Exception {
    try (Server server = Server.gated(); Client client = server.client()) {
      Publisher publisher = client.publisher("q", new Publisher.Options(1, 1024, 1, 2));
      CompletableFuture<Published> last =
          publisher.publish("a")
              .thenCompose(first -> Stream.of("c", "d", "e").map(publisher::publish).toList().get(2));
      publisher.publish("b");
      server.gate.countDown();
      assertEquals("5", outcome(last));
    }
  }

  private enum Waiting {
    FLUSH {
      @Override
      void call(Client client, Publisher publisher) {
        publisher.flush();
      }
    },
    CLOSE {
      @Override
      void call(Client client, Publisher publisher) {
        publisher.close();
      }
    },
    CLOSE_THE_CLIENT {
      @Override
      void call(Client client, Publisher publisher) {
        client.close(BOUND);
      }
    };

    abstract void call(Client client, Publisher publisher);
  }

  private static Server withoutQueue() throws Exception {
    Server server = Server.gated();
    server.refuses = bodies -> true;
    server.code = Status.Code.NOT_FOUND;
    server.reason = "QUEUE_NOT_FOUND";
    return server;
  }

  /** Blocks the call slot with one message, so that later ones form a batch. */
  private static CompletableFuture<Published> held(Server server, Publisher publisher)
      throws InterruptedException {
    CompletableFuture<Published> first = publisher.publish("first");
    assertTrue(server.arrived.await(BOUND_S, TimeUnit.SECONDS), "nothing was published");
    return first;
  }

  /** Starts closing the client, and returns once it rejects new messages. */
  private static CompletableFuture<Void> closing(Client client, Publisher publisher) {
    CompletableFuture<Void> closing = CompletableFuture.runAsync(() -> client.close(BOUND));
    while (!publisher.isClosed() && !closing.isDone()) {
      Thread.onSpinWait();
    }
    return closing;
  }

  private static boolean await(CountDownLatch latch) {
    try {
      return latch.await(BOUND_S, TimeUnit.SECONDS);
    } catch (InterruptedException interrupted) {
      return false;
    }
  }

  private static void assertClosed(String what, CallException error) {
    assertEquals(Status.Code.CANCELLED, error.code());
    assertTrue(error.getMessage().startsWith("the " + what + " was closed"), error.getMessage());
  }

  /** Returns the message's sequence number, or the reason of its error. */
  private static String outcome(CompletableFuture<Published> confirmed) {
    try {
      return String.valueOf(confirmed.orTimeout(BOUND_S, TimeUnit.SECONDS).join().sequence());
    } catch (CompletionException failed) {
      return ((CallException) failed.getCause()).reason().orElseThrow();
    }
  }
}
