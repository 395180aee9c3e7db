package bbq.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import bbq.client.testing.TestServer;
import bbq.v1.CreateTokenRequest;
import bbq.v1.GetQueueRequest;
import bbq.v1.Grant;
import bbq.v1.PeekMessagesRequest;
import bbq.v1.PeekedMessage;
import bbq.v1.Permission;
import bbq.v1.QueueStats;
import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/**
 * The real server that all tests share, and ways to wait for it. {@code BBQ_BINARY} names its
 * program.
 */
final class Fixtures {
  private static final Duration TIMEOUT = Duration.ofSeconds(90);
  private static TestServer server;

  private Fixtures() {}

  /** The server ends with this JVM. */
  static synchronized TestServer server() {
    if (server == null) {
      server = TestServer.start();
    }
    return server;
  }

  static Client admin() {
    return server().client();
  }

  static String newQueue() {
    return newQueue(new QueueSettings());
  }

  static String newQueue(QueueSettings settings) {
    String name = "q-" + UUID.randomUUID();
    admin().ensureQueue(name, settings);
    return name;
  }

  /** Returns the profile of a new token that has only this permission on a queue. */
  static Profile profileWith(Permission permission, String queue) {
    CreateTokenRequest request =
        CreateTokenRequest.newBuilder()
            .setName("t-" + UUID.randomUUID())
            .addGrants(Grant.newBuilder().setPermission(permission).setQueuePattern(queue))
            .build();
    return server()
        .profile()
        .withToken(admin().admin(calls -> calls.createToken(request)).getSecret());
  }

  static QueueStats stats(String queue) {
    GetQueueRequest request = GetQueueRequest.newBuilder().setName(queue).build();
    return admin().admin(calls -> calls.getQueue(request)).getQueue().getStats();
  }

  static List<PeekedMessage> peek(String queue) {
    PeekMessagesRequest request =
        PeekMessagesRequest.newBuilder().setQueue(queue).setPageSize(1_000).build();
    return admin().admin(calls -> calls.peekMessages(request)).getMessagesList();
  }

  static void untilCounts(String queue, long ready, long leased) {
    until(
        ready + " ready and " + leased + " leased",
        () -> {
          QueueStats stats = stats(queue);
          return stats.getReady() == ready && stats.getLeased() == leased;
        });
  }

  /** Polls until the condition holds. */
  static void until(String what, BooleanSupplier condition) {
    var deadline = Waits.deadline(TIMEOUT);
    while (!condition.getAsBoolean()) {
      assertFalse(deadline.isExpired(), "timed out waiting for: " + what);
      Waits.untilDone(new CompletableFuture<>(), Waits.deadline(Duration.ofMillis(10)));
    }
  }

  static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
    return Objects.requireNonNull(
        queue.poll(TIMEOUT.toSeconds(), TimeUnit.SECONDS), "nothing came");
  }

  static <T> CompletableFuture<T> inBackground(Supplier<T> work) {
    return CompletableFuture.supplyAsync(work, Threads::run);
  }

  static CallException failureOf(CompletableFuture<?> future) {
    Throwable cause = assertThrows(ExecutionException.class, future::get).getCause();
    return assertInstanceOf(CallException.class, cause);
  }

  /** Reads a test-only certificate or key from the resources. */
  static String pem(String name) throws IOException {
    try (InputStream file = Fixtures.class.getResourceAsStream(name)) {
      return new String(file.readAllBytes(), StandardCharsets.UTF_8);
    }
  }

  /** Returns an error like the server's for a call that it has not applied. */
  static StatusRuntimeException rejection(Status.Code code, String reason, Any... moreDetails) {
    ErrorInfo info =
        ErrorInfo.newBuilder()
            .setReason(reason)
            .setDomain("bbq.v1")
            .putMetadata("applied", "no")
            .build();
    return StatusProto.toStatusRuntimeException(
        com.google.rpc.Status.newBuilder()
            .setCode(code.value())
            .setMessage(reason)
            .addDetails(Any.pack(info))
            .addAllDetails(List.of(moreDetails))
            .build());
  }
}
