package shop;

import bbq.client.CallException;
import bbq.client.Client;
import bbq.client.Message;
import java.time.Duration;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

/** A Spring Boot application that publishes each order to the queue {@code orders}. */
@SpringBootApplication
public class Shop {
  public static void main(String[] args) {
    SpringApplication.run(Shop.class, args);
  }

  /** Reads BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE. On SIGTERM, Spring finishes the requests, then closes it. */
  @Bean
  Client bbq() {
    return Client.connect();
  }

  record Order(long id) {}

  @RestController
  static class Orders {
    private final Client bbq;

    Orders(Client bbq) {
      this.bbq = bbq.withDeadline(Duration.ofSeconds(5));
    }

    @GetMapping("/healthz")
    String health() {
      return "ok";
    }

    /** Answers 202 once the server has stored the order, and 503 if it has not confirmed that in 5 s. */
    @PostMapping("/orders")
    ResponseEntity<String> place(@RequestBody Order order) {
      try {
        bbq.publish("orders", Message.ofJson(order));
        return ResponseEntity.accepted().build();
      } catch (CallException error) {
        System.getLogger("shop").log(System.Logger.Level.WARNING, error.getMessage());
        return ResponseEntity.status(HttpStatus.SERVICE_UNAVAILABLE).body("the order was not confirmed");
      }
    }
  }
}
