package shop;

import bbq.client.CallException;
import bbq.client.Client;
import bbq.client.ClientOptions;
import bbq.client.Delivery;
import bbq.client.Message;
import bbq.client.Profile;
import io.opentelemetry.api.OpenTelemetry;
import java.time.Duration;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

/**
 * A Spring Boot application that publishes each order to {@code orders}, and works on {@code
 * mails}.
 */
@SpringBootApplication
public class Shop {
  public static void main(String[] args) {
    SpringApplication.run(Shop.class, args);
  }

  /**
   * Reads BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE. On SIGTERM, Spring finishes the requests, then closes
   * it. Spring sets no global OpenTelemetry instance, so traces need this one to reach the workers.
   */
  @Bean
  Client bbq(OpenTelemetry openTelemetry) {
    return Client.connect(Profile.find(), new ClientOptions().openTelemetry(openTelemetry));
  }

  /** A worker that Spring stops before it closes the beans that its handler uses. */
  @Component
  static class Mailer implements SmartLifecycle {
    private final Client bbq;
    private volatile Thread worker;

    Mailer(Client bbq) {
      this.bbq = bbq;
    }

    void send(Delivery job) {
      System.out.println("sending " + job.text());
    }

    @Override
    public void start() {
      bbq.ensureQueue("mails");
      worker = new Thread(() -> bbq.work("mails", this::send), "mailer");
      worker.start();
    }

    /** Running handlers get 25 s to finish. */
    @Override
    public void stop() {
      worker.interrupt();
      try {
        worker.join();
      } catch (InterruptedException interrupted) {
        Thread.currentThread().interrupt();
      }
    }

    @Override
    public boolean isRunning() {
      return worker != null && worker.isAlive();
    }
  }

  record Order(long id) {}

  @RestController
  static class Orders {
    private final Client bbq;
    private final Mailer mailer;

    Orders(Client bbq, Mailer mailer) {
      this.bbq = bbq.withDeadline(Duration.ofSeconds(5));
      this.mailer = mailer;
    }

    /** Fails once the worker has, so that the application is restarted. */
    @GetMapping("/healthz")
    ResponseEntity<Void> health() {
      return ResponseEntity.status(
              mailer.isRunning() ? HttpStatus.OK : HttpStatus.SERVICE_UNAVAILABLE)
          .build();
    }

    /**
     * Answers 202 once the server has stored the order, and 503 if it has not confirmed that in 5
     * s.
     */
    @PostMapping("/orders")
    ResponseEntity<String> place(@RequestBody Order order) {
      try {
        bbq.publish("orders", Message.ofJson(order));
        return ResponseEntity.accepted().build();
      } catch (CallException error) {
        System.getLogger("shop").log(System.Logger.Level.WARNING, error.getMessage());
        return ResponseEntity.status(HttpStatus.SERVICE_UNAVAILABLE)
            .body("the order was not confirmed");
      }
    }
  }
}
