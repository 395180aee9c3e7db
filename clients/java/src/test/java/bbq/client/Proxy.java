package bbq.client;

import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Semaphore;

/** A TCP proxy whose address stays the same while the server behind it changes. */
final class Proxy implements AutoCloseable {
  private static final byte DATA = 0;
  private static final byte RST_STREAM = 3;

  private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
  private final Set<Socket> sockets = ConcurrentHashMap.newKeySet();
  /** Counts the connections that arrived while there was no server. */
  final Semaphore refused = new Semaphore(0);
  /** The server's port. With 0, connections are closed immediately. */
  private volatile int server;
  private volatile boolean silent;
  private volatile CompletableFuture<Void> thawed = CompletableFuture.completedFuture(null);
  /** HTTP/2 error codes. A reset with each replaces one of the server's next DATA frames. */
  final Queue<Integer> resets = new ConcurrentLinkedQueue<>();
  private volatile boolean readsFrames;

  Proxy(int server) throws IOException {
    this.server = server;
    start(this::accept);
  }

  int port() {
    return listener.getLocalPort();
  }

  /** Turns on {@link #resets}, which only work without TLS. Returns the URL. */
  String withResets() {
    readsFrames = true;
    return "http://127.0.0.1:" + port();
  }

  /** Closes all connections, and sends new ones to another server. */
  void switchTo(int other) throws IOException {
    server = other;
    for (Socket socket : sockets) {
      socket.close();
    }
  }

  /** Keeps the open connections, and refuses new ones from now on. */
  void refuseNew() {
    server = 0;
  }

  /** Silently drops all traffic from now on. */
  void blackhole() {
    silent = true;
  }

  /** Holds back the traffic of open connections, and refuses new ones from now on. */
  void freeze() {
    server = 0;
    thawed = new CompletableFuture<>();
  }

  void thaw() {
    thawed.complete(null);
  }

  @Override
  public void close() throws IOException {
    listener.close();
    switchTo(0);
  }

  private void accept() throws IOException {
    while (true) {
      Socket client = listener.accept();
      if (server == 0) {
        client.close();
        refused.release();
        continue;
      }
      Socket behind = new Socket(InetAddress.getLoopbackAddress(), server);
      sockets.add(client);
      sockets.add(behind);
      start(() -> copy(client, behind));
      start(readsFrames ? () -> copyFrames(behind, client) : () -> copy(behind, client));
    }
  }

  private void copy(Socket from, Socket to) throws IOException {
    try (from; to) {
      byte[] bytes = new byte[8192];
      for (int count; (count = from.getInputStream().read(bytes)) >= 0;) {
        thawed.join();
        if (!silent) {
          to.getOutputStream().write(bytes, 0, count);
        }
      }
    }
  }

  private void copyFrames(Socket from, Socket to) throws IOException {
    try (from; to) {
      DataInputStream frames = new DataInputStream(from.getInputStream());
      while (true) {
        int lengthAndType = frames.readInt();
        byte flags = frames.readByte();
        int stream = frames.readInt();
        byte[] payload = frames.readNBytes(lengthAndType >>> 8);
        Integer code = (byte) lengthAndType == DATA ? resets.poll() : null;
        ByteBuffer frame = code == null
            ? ByteBuffer.allocate(9 + payload.length).putInt(lengthAndType).put(flags).putInt(stream)
                .put(payload)
            : ByteBuffer.allocate(9 + 4).putInt(4 << 8 | RST_STREAM).put((byte) 0).putInt(stream)
                .putInt(code);
        to.getOutputStream().write(frame.array());
      }
    }
  }

  private interface Work {
    void run() throws IOException;
  }

  private static void start(Work work) {
    Thread thread = new Thread(() -> {
      try {
        work.run();
      } catch (IOException closed) {
        // One side closed, which closes the other too.
      }
    });
    thread.setDaemon(true);
    thread.start();
  }
}
