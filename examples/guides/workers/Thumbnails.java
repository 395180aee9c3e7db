// The worker of docs/guides/workers.md.

import bbq.client.Client;
import bbq.client.Delivery;
import bbq.client.Permanent;
import bbq.client.WorkOptions;

class Thumbnails {
  static void resize(Delivery job) {
    var image = job.text();
    if (image.isEmpty()) {
      throw new Permanent("the image is empty");
    }
    if (image.startsWith("flaky") && job.attempt() == 1) {
      throw new IllegalStateException("the disk is busy");
    }
    job.ackAndPublish("thumbnails", "small " + image);
  }

  public static void main(String[] args) {
    try (var client = Client.connect()) {
      client.ensureQueue("thumbnails");
      client.ensureQueue("resize");
      client.work("resize", Thumbnails::resize, new WorkOptions().concurrency(8));
    }
  }
}
