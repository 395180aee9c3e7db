package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.v1.AdminServiceGrpc.AdminServiceBlockingStub;
import bbq.v1.AdminServiceGrpc.AdminServiceImplBase;
import bbq.v1.CreateTokenRequest;
import bbq.v1.CreateTokenResponse;
import bbq.v1.GetQueueRequest;
import bbq.v1.GetQueueResponse;
import bbq.v1.ListSchedulesRequest;
import bbq.v1.ListSchedulesResponse;
import bbq.v1.Schedule;
import bbq.v1.WatchStatsRequest;
import bbq.v1.WatchStatsResponse;
import com.google.protobuf.Any;
import com.google.rpc.RetryInfo;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.InsecureServerCredentials;
import io.grpc.Status;
import io.grpc.stub.StreamObserver;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Function;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests which AdminService calls are retried. */
@Timeout(300)
class AdminTest extends AdminServiceImplBase {
  private static final WatchStatsRequest WATCH = WatchStatsRequest.getDefaultInstance();
  private static final GetQueueRequest GET = GetQueueRequest.getDefaultInstance();
  private static final CreateTokenRequest CREATE = CreateTokenRequest.getDefaultInstance();
  private final java.util.Queue<String> made = new ConcurrentLinkedQueue<>();

  /** The errors of the next calls, in order. Calls succeed once it is empty. */
  private final java.util.Queue<Throwable> failures = new ConcurrentLinkedQueue<>();

  private io.grpc.Server server;
  private Client client;

  @BeforeEach
  void serve() throws Exception {
    server =
        Grpc.newServerBuilderForPort(0, InsecureServerCredentials.create())
            .addService(this)
            .build()
            .start();
    client = Client.connect(Profile.of("http://127.0.0.1:" + server.getPort(), null, null));
  }

  @AfterEach
  void end() {
    client.close();
    server.shutdownNow();
  }

  @Test
  void anIdempotentCallIsRetriedAfterALostResponse() {
    failures.add(Status.UNAVAILABLE.asRuntimeException());
    client.admin(calls -> calls.getQueue(GET));
    assertEquals(List.of("get", "get"), List.copyOf(made));
  }

  @Test
  void aNonIdempotentCallIsRetriedOnlyIfUnprocessed() {
    failures.add(full());
    client.admin(calls -> calls.createToken(CREATE));
    failures.add(Status.UNAVAILABLE.asRuntimeException());
    fails(Status.Code.UNAVAILABLE, calls -> calls.createToken(CREATE));
    assertEquals(List.of("create", "create", "create"), List.copyOf(made));
  }

  @Test
  void eachCallInOneLambdaIsRetriedSeparately() {
    client.admin(calls -> {
      calls.createToken(CREATE);
      failures.add(Status.UNAVAILABLE.asRuntimeException());
      return calls.getQueue(GET);
    });
    assertEquals(List.of("create", "get", "get"), List.copyOf(made));
  }

  @Test
  void aStreamHasNoDeadlineAndNoHeartbeats() {
    Iterator<WatchStatsResponse> reports =
        client.withDeadline(Duration.ofSeconds(5)).admin(calls -> calls.watchStats(WATCH));
    assertTrue(reports.next().getTruncated());
    assertFalse(reports.hasNext());
    assertEquals(List.of("watch without a deadline"), List.copyOf(made));
  }

  @Test
  void theMaskNamesTheGivenSettingsEvenIfTheyAreZero() {
    QueueSettings settings = new QueueSettings().maxAttempts(0).retryBackoff(Duration.ZERO);
    assertTrue(settings.wire().hasMaxAttempts() && settings.wire().getRetryBackoff().hasInitial());
    assertEquals(
        Set.of("max_attempts", "retry_backoff"), Set.copyOf(settings.mask().getPathsList()));
  }

  @Test
  void everyFieldOfTheSettingsHasASetter() {
    Duration time = Duration.ofSeconds(1);
    QueueSettings all =
        new QueueSettings()
            .ordering(QueueSettings.Ordering.FIFO)
            .delivery(QueueSettings.DeliveryMode.AT_MOST_ONCE)
            .durability(QueueSettings.Durability.BUFFERED)
            .overflow(QueueSettings.Overflow.DROP_OLDEST)
            .leaseDuration(time)
            .maxAttempts(1)
            .retryBackoff(time)
            .processingTimeout(time)
            .delay(time)
            .deadLetterQueue("x")
            .discardDeadLetters(true)
            .deadLetterExpired(true)
            .timeToLive(time)
            .maxMessages(1)
            .maxBytes(1)
            .deduplicationWindow(time)
            .singleActiveConsumer(true)
            .paused(true)
            .description("x")
            .rateLimit(1, time)
            .rateLimitPerKey(1, time)
            .maxInFlightPerKey(1)
            .circuitBreaker(1)
            .outcomeRetention(time)
            .maxInFlight(1);
    assertEquals(
        bbq.v1.QueueSettings.getDescriptor().getFields().size(), all.wire().getAllFields().size());
  }

  @Test
  void listSchedulesReadsAllPages() {
    assertEquals(
        List.of("q", "q2"), client.listSchedules("q").stream().map(Schedule::getName).toList());
  }

  @Override
  public void listSchedules(
      ListSchedulesRequest request, StreamObserver<ListSchedulesResponse> answer) {
    String token = request.getPageToken();
    answer(
        "list",
        answer,
        ListSchedulesResponse.newBuilder()
            .setNextPageToken(token.isEmpty() ? "2" : "")
            .addSchedules(Schedule.newBuilder().setName(request.getQueue() + token))
            .build());
  }

  @Override
  public void watchStats(WatchStatsRequest request, StreamObserver<WatchStatsResponse> answer) {
    answer.onNext(WatchStatsResponse.getDefaultInstance());
    answer.onNext(WatchStatsResponse.newBuilder().setTruncated(true).build());
    answer.onNext(WatchStatsResponse.getDefaultInstance());
    made.add(Context.current().getDeadline() == null ? "watch without a deadline" : "watch");
    answer.onCompleted();
  }

  @Override
  public void getQueue(GetQueueRequest request, StreamObserver<GetQueueResponse> answer) {
    answer("get", answer, GetQueueResponse.getDefaultInstance());
  }

  @Override
  public void createToken(CreateTokenRequest request, StreamObserver<CreateTokenResponse> answer) {
    answer("create", answer, CreateTokenResponse.getDefaultInstance());
  }

  private <R> void answer(String call, StreamObserver<R> answer, R response) {
    made.add(call);
    Throwable failure = failures.poll();
    if (failure != null) {
      answer.onError(failure);
      return;
    }
    answer.onNext(response);
    answer.onCompleted();
  }

  private void fails(Status.Code code, Function<AdminServiceBlockingStub, Object> call) {
    CallException error = assertThrows(CallException.class, () -> client.admin(call));
    assertEquals(code, error.code());
  }

  /** A retryable rejection. */
  private static Throwable full() {
    Any retryNow = Any.pack(RetryInfo.getDefaultInstance());
    return Fixtures.rejection(Status.Code.RESOURCE_EXHAUSTED, "TOO_MANY_CALLS", retryNow);
  }
}
