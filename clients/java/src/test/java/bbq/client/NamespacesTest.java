package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Server.PublishCall;
import bbq.client.Server.ServerStream;
import bbq.v1.AckRequest;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.PublishRequest;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.TransactRequest;
import bbq.v1.WatchStatsRequest;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.DynamicMessage;
import io.grpc.Status;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests the namespace header, and that one namespace's failures do not touch another. */
@Timeout(300)
class NamespacesTest {
  @Test
  void unaryCallsAndStreamsOfBothServicesSendTheHeader() throws Exception {
    try (Server server = Server.open(); Client client = server.client()) {
      client.publish("a/q", "x");
      client.publishToTopic("b/t", "key", Message.of("x"));
      client.publish("q", "x");
      client.ensureQueue("c/q");
      WatchStatsRequest watch = WatchStatsRequest.newBuilder().setPrefix("d/").build();
      assertThrows(CallException.class, () -> client.admin(calls -> calls.watchStats(watch).next()));
      client.subscribe("e/q");
      assertEquals(
          List.of("Publish a", "Publish b", "Publish null", "CreateQueue c", "WatchStats d", "Subscribe e"),
          List.copyOf(server.namespaces).subList(0, 6));
    }
  }

  @Test
  void everyRequestThatNamesAQueueOrTopicHasANamespace() {
    Set<String> without = Stream
        .of(QueueServiceGrpc.getServiceDescriptor(), AdminServiceGrpc.getServiceDescriptor())
        .flatMap(service -> service.getMethods().stream())
        .map(method -> ((ProtoMethodDescriptorSupplier) method.getSchemaDescriptor()).getMethodDescriptor())
        .filter(method -> {
          DynamicMessage.Builder request = DynamicMessage.newBuilder(method.getInputType());
          method.getInputType().getFields().stream()
              .filter(field -> field.getType() == FieldDescriptor.Type.STRING && !field.isRepeated())
              .forEach(field -> request.setField(field, "a/b"));
          return Namespaces.of(request).isEmpty();
        })
        .map(method -> method.getName()).collect(Collectors.toSet());
    assertEquals(Set.of("Transact", "GetServer", "ListTopics", "CreateToken", "ListTokens", "RotateToken",
        "RevokeToken", "CreateWebLogin", "Backup"), without);
  }

  @Test
  void aTransactionHasTheNamespaceOfItsFirstName() {
    TransactRequest.Builder request =
        TransactRequest.newBuilder().addPublishes(PublishRequest.newBuilder().setTopic("b/t"));
    assertEquals("b", Namespaces.of(request.build()));
    assertEquals("a", Namespaces.of(request.addAcks(AckRequest.newBuilder().setQueue("a/q")).build()));
  }

  @Test
  void anInvalidNamespaceIsLeftToTheServer() {
    for (String name : List.of("/q", "a b/q", "ü/q", "a\n/q", "x".repeat(129) + "/q")) {
      assertEquals("", Namespaces.of(AckRequest.newBuilder().setQueue(name)), name);
    }
  }

  @Test
  void anUnavailableNamespaceDoesNotTouchTheProducerOrStreamOfAnother() throws Exception {
    try (Server server = Server.scripted(); Client client = server.client()) {
      server.unansweredPublishes = new LinkedBlockingQueue<>();
      Subscription subscription = client.subscribe("up/q");
      ServerStream stream = Server.takeNext(server.streams);
      publishInBackground(client, "down/q");
      Server.takeNext(server.unansweredPublishes).answer().onError(Status.UNAVAILABLE.asRuntimeException());
      PublishCall stuck = Server.takeNext(server.unansweredPublishes);
      for (long sequence = 1; sequence <= 2; sequence++) {
        CompletableFuture<Long> published = publishInBackground(client, "up/q" + sequence);
        PublishCall call = Server.takeNext(server.unansweredPublishes);
        assertNotEquals(stuck.request().getProducerId(), call.request().getProducerId());
        assertEquals(sequence, call.request().getFirstUnconfirmedSequence());
        call.confirm();
        published.get();
      }
      stream.deliver("r1");
      assertEquals("r1", subscription.next().orElseThrow().text());
      assertTrue(server.streams.isEmpty());
      stuck.confirm();
    }
  }

  private static CompletableFuture<Long> publishInBackground(Client client, String queue) {
    return CompletableFuture.supplyAsync(
        () -> client.withDeadline(Duration.ofHours(1)).publish(queue, "x"), task -> new Thread(task).start());
  }
}
