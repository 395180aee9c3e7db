package bbq.client;

import static bbq.client.Fixtures.newQueue;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;

import bbq.client.Relay.Call;
import bbq.v1.AckRequest;
import bbq.v1.AdminServiceGrpc;
import bbq.v1.PublishRequest;
import bbq.v1.QueueServiceGrpc;
import bbq.v1.TransactRequest;
import bbq.v1.WatchStatsRequest;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.DynamicMessage;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests the namespace header, and that each namespace has its own producer. */
@Timeout(300)
class NamespacesTest {
  @Test
  void unaryCallsAndStreamsOfBothServicesSendTheHeader() throws Exception {
    try (Relay relay = new Relay();
        Client client = relay.client()) {
      client.ensureQueue("a/q");
      client.ensureQueue("b/q");
      client.publish("a/q", "x");
      client.publish("b/q", "x");
      client.publish(newQueue(), "x");
      client.subscribe("a/q").next().orElseThrow().ack();
      WatchStatsRequest watch = WatchStatsRequest.newBuilder().setPrefix("a/").build();
      client.admin(calls -> calls.watchStats(watch).next());
      for (String method :
          List.of("UpdateQueue", "Publish", "Subscribe", "Heartbeat", "WatchStats")) {
        assertEquals("a", relay.calls(method).get(0).header("bbq-namespace"), method);
      }
      List<Call> publishes = relay.calls("Publish");
      assertNull(publishes.get(2).header("bbq-namespace"));
      assertEquals(
          3,
          publishes.stream()
              .map(one -> one.request(PublishRequest.parser()).getProducerId())
              .distinct()
              .count());
    }
  }

  @Test
  void everyRequestThatNamesAQueueOrTopicHasANamespace() {
    Set<String> without =
        Stream.of(QueueServiceGrpc.getServiceDescriptor(), AdminServiceGrpc.getServiceDescriptor())
            .flatMap(service -> service.getMethods().stream())
            .map(method ->
                ((ProtoMethodDescriptorSupplier) method.getSchemaDescriptor())
                    .getMethodDescriptor())
            .filter(method -> {
              DynamicMessage.Builder request = DynamicMessage.newBuilder(method.getInputType());
              method.getInputType().getFields().stream()
                  .filter(field ->
                      field.getType() == FieldDescriptor.Type.STRING && !field.isRepeated())
                  .forEach(field -> request.setField(field, "a/b"));
              return Namespaces.of(request).isEmpty();
            })
            .map(method -> method.getName())
            .collect(Collectors.toSet());
    assertEquals(
        Set.of(
            "Transact",
            "GetServer",
            "ListTopics",
            "CreateToken",
            "ListTokens",
            "RotateToken",
            "RevokeToken",
            "CreateWebLogin",
            "Backup"),
        without);
  }

  @Test
  void aTransactionHasTheNamespaceOfItsFirstName() {
    TransactRequest.Builder request =
        TransactRequest.newBuilder().addPublishes(PublishRequest.newBuilder().setTopic("b/t"));
    assertEquals("b", Namespaces.of(request.build()));
    assertEquals(
        "a", Namespaces.of(request.addAcks(AckRequest.newBuilder().setQueue("a/q")).build()));
  }

  @Test
  void anInvalidNamespaceIsLeftToTheServer() {
    for (String name : List.of("/q", "a b/q", "ü/q", "a\n/q", "x".repeat(129) + "/q")) {
      assertEquals("", Namespaces.of(AckRequest.newBuilder().setQueue(name)), name);
    }
  }
}
