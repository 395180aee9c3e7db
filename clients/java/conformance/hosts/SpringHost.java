package host;

import bbq.client.Client;
import bbq.client.ClientOptions;
import bbq.client.Profile;
import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/**
 * A program of conformance/oldest: checks that one trace leads from an HTTP request to the handler.
 */
@SpringBootApplication
public class SpringHost {
  private static final String TRACE = "0af7651916cd43dd8448eb211c80319c";

  @Bean
  Client bbq(OpenTelemetry openTelemetry) {
    return Client.connect(Profile.find(), new ClientOptions().openTelemetry(openTelemetry));
  }

  @RestController
  static class Jobs {
    private final Client bbq;

    Jobs(Client bbq) {
      this.bbq = bbq;
    }

    @PostMapping("/jobs")
    void publish() {
      bbq.publish("jobs", "hello");
    }
  }

  public static void main(String[] args) throws Exception {
    var handlerTrace = new AtomicReference<String>();
    try (var spring = SpringApplication.run(SpringHost.class, args)) {
      post(spring.getEnvironment().getProperty("local.server.port"));
      Thread working = Thread.currentThread();
      spring
          .getBean(Client.class)
          .work(
              "jobs",
              job -> {
                System.out.println(job.text());
                handlerTrace.set(Span.current().getSpanContext().getTraceId());
                working.interrupt();
              });
      Thread.interrupted();
    }
    if (GlobalOpenTelemetry.isSet()) {
      throw new AssertionError("the host has a global instance");
    }
    if (!TRACE.equals(handlerTrace.get())) {
      throw new AssertionError("the handler ran in the trace " + handlerTrace.get());
    }
  }

  private static void post(String port) throws Exception {
    HttpRequest request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/jobs"))
            .header("traceparent", "00-" + TRACE + "-b7ad6b7169203331-01")
            .POST(HttpRequest.BodyPublishers.noBody())
            .build();
    var response = HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString());
    if (response.statusCode() != 200) {
      throw new AssertionError("the request failed: " + response.body());
    }
  }
}
