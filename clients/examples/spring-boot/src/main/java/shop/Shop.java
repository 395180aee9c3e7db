package shop;

import bbq.client.Client;
import bbq.client.Message;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.ResponseStatus;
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
      this.bbq = bbq;
    }

    @GetMapping("/healthz")
    String health() {
      return "ok";
    }

    /** Answers only once the server has stored the order. */
    @PostMapping("/orders")
    @ResponseStatus(HttpStatus.ACCEPTED)
    void place(@RequestBody Order order) {
      bbq.publish("orders", Message.ofJson(order));
    }
  }
}
