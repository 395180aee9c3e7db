package example;

import io.awspring.cloud.sqs.annotation.SqsListener;
import io.awspring.cloud.sqs.operations.SqsTemplate;
import java.nio.ByteBuffer;
import java.util.HexFormat;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.messaging.handler.annotation.Header;
import software.amazon.awssdk.core.SdkBytes;

/** Sends to queues that do not exist yet, and prints what its listeners get. */
@SpringBootApplication
public class Application {
  private final AtomicBoolean failed = new AtomicBoolean();

  public static void main(String[] arguments) {
    var template = SpringApplication.run(Application.class, arguments).getBean(SqsTemplate.class);
    var bytes = ByteBuffer.wrap(HexFormat.of().parseHex("00ff0d0a80"));
    template.send(
        to -> to.queue("orders").payload("hello").header("picture", bytes).header("count", 7));
    for (var step : "abcde".split("")) {
      template.send(to -> to.queue("steps.fifo").payload(step).messageGroupId("one"));
    }
  }

  @SqsListener("orders")
  void order(String body, @Header("picture") SdkBytes picture, @Header("count") int count) {
    System.out.printf(
        "order %s %s %d%n", body, HexFormat.of().formatHex(picture.asByteArray()), count);
  }

  @SqsListener(value = "steps.fifo", messageVisibilitySeconds = "5")
  void step(String body) {
    if (body.equals("c") && !failed.getAndSet(true)) {
      System.out.println("step c failed");
      throw new IllegalStateException("the listener fails once");
    }
    System.out.println("step " + body);
  }
}
