package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import bbq.client.Deadline.Kind;
import bbq.client.Deadline.Timeout;
import bbq.v1.PublishRequest;
import bbq.v1.QueueServiceGrpc;
import io.grpc.Status;
import io.grpc.netty.shaded.io.netty.buffer.Unpooled;
import io.grpc.netty.shaded.io.netty.channel.embedded.EmbeddedChannel;
import java.io.DataInputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.time.Duration;
import org.junit.jupiter.api.Test;

/** Tests what counts as progress, and what it does to a deadline. The host's tests use real slow links. */
@org.junit.jupiter.api.Timeout(300)
class SlowLinkTest {
  @Test
  void progressRenewsOnlyTheDefaultDeadlineAndOnlyByTheSizeOfTheCall() {
    Deadline absolute = Deadline.after(Client.DEADLINE);
    assertEquals(absolute.end(), absolute.renewedAt(absolute.end()).end());
    assertEquals(absolute.end(), absolute.limitFor(4_000_000).end());
    Deadline usual = Timeout.DEFAULT.start();
    assertEquals(usual.end() + Client.DEADLINE.toNanos(), usual.renewedAt(usual.end()).end());
    assertEquals(usual.end(), usual.limitFor(100).end());
    assertTrue(usual.limitFor(4_000_000).end() - usual.end() > Duration.ofSeconds(500).toNanos());
  }

  @Test
  void everyReceivedByteIsLifeButOnlyBulkIsProgress() {
    Traffic traffic = new Traffic();
    EmbeddedChannel socket = new EmbeddedChannel(traffic);
    long before = traffic.movedAt();
    socket.writeInbound(Unpooled.wrappedBuffer(new byte[13]));
    assertTrue(traffic.aliveAt() > before);
    assertEquals(before, traffic.movedAt());
    socket.writeInbound(Unpooled.wrappedBuffer(new byte[1_400]));
    assertTrue(traffic.movedAt() > before);
  }

  @Test
  void noStreamCanFillTheWindowOfTheConnection() throws Exception {
    int windowUpdate = 8;
    byte[] emptySettings = {0, 0, 0, 4, 0, 0, 0, 0, 0};
    try (ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress())) {
      Sockets sockets = new Sockets(null);
      Endpoint endpoint = Endpoint.parse("http://127.0.0.1:" + listener.getLocalPort());
      Transport transport = new Transport(sockets, endpoint, listener.getLocalSocketAddress(), (t, h) -> {});
      transport.connect();
      try (Socket socket = listener.accept()) {
        socket.setSoTimeout(60_000);
        DataInputStream frames = new DataInputStream(socket.getInputStream());
        frames.readNBytes("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".length());
        socket.getOutputStream().write(emptySettings);
        for (long window = 0; window < 100L * ConnectionWindow.STREAM_BYTES;) {
          int lengthAndType = frames.readInt();
          frames.readByte();
          int stream = frames.readInt();
          ByteBuffer payload = ByteBuffer.wrap(frames.readNBytes(lengthAndType >>> 8));
          window += (byte) lengthAndType == windowUpdate && stream == 0 ? payload.getInt() : 0;
        }
      } finally {
        transport.close();
        sockets.close();
      }
    }
  }

  @Test
  void aLargeCallFailsOnceNothingMoves() throws Exception {
    try (Server server = Server.gated()) {
      Connection connection = new Connection(Profile.of("http://127.0.0.1:" + server.port(), null, null));
      connection.connect(Client.DEADLINE);
      PublishRequest large =
          PublishRequest.newBuilder().addMessages(Message.of(new byte[1 << 20]).wire()).build();
      Deadline deadline = new Timeout(Duration.ofSeconds(1), Kind.SINCE_PROGRESS).start();
      CallException error = assertThrows(
          CallException.class, () -> connection.unary(QueueServiceGrpc.getPublishMethod(), large, deadline));
      assertEquals(Status.Code.DEADLINE_EXCEEDED, error.code());
      assertEquals("no response, and no progress for 1 s", error.getMessage());
      connection.close();
      server.gate.countDown();
    }
  }
}
