package bbq.client;

import io.grpc.netty.shaded.io.netty.buffer.ByteBuf;
import io.grpc.netty.shaded.io.netty.channel.Channel;
import io.grpc.netty.shaded.io.netty.channel.ChannelDuplexHandler;
import io.grpc.netty.shaded.io.netty.channel.ChannelHandlerContext;
import io.grpc.netty.shaded.io.netty.channel.ChannelPromise;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollSocketChannel;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollTcpInfo;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;

/**
 * Watches the bytes on one socket, below TLS, to tell a slow connection from a dead one.
 *
 * <p>Every received byte is a sign of life. Sent bytes count only as part of a bulk transfer that advances,
 * because the kernel of a frozen server still acknowledges small writes. Times are {@code System.nanoTime}.
 */
final class Traffic extends ChannelDuplexHandler {
  /** Pings, window updates and the responses to probes are smaller than this. */
  private static final int BULK_BYTES = 512;
  /** A write that takes longer has waited for the peer to acknowledge earlier bytes. */
  private static final long BLOCKED_WRITE = TimeUnit.MILLISECONDS.toNanos(20);

  /** Each runs on the I/O thread when the socket has closed. */
  final Set<Runnable> closeListeners = ConcurrentHashMap.newKeySet();
  private volatile Channel socket;
  private volatile long aliveAt = System.nanoTime();
  private volatile long movedAt = aliveAt;
  private volatile Duration roundTrip = Duration.ZERO;
  private volatile boolean isRetransmitting;

  /** Starts watching a new socket, and returns it. */
  Channel watch(Channel created) {
    socket = created;
    created.pipeline().addFirst(this);
    return created;
  }

  /** Closes the socket below TLS and HTTP/2, as if the peer had. Returns false if it was not open. */
  boolean closeSocket() {
    ChannelHandlerContext context = socket == null ? null : socket.pipeline().context(this);
    boolean isOpen = context != null && context.channel().isActive();
    if (isOpen) {
      context.close();
    }
    return isOpen;
  }

  /** When the peer last showed a sign of life. */
  long aliveAt() {
    return aliveAt;
  }

  /** When a bulk transfer last advanced, in either direction. */
  long movedAt() {
    return movedAt;
  }

  /** TCP's smoothed round-trip time; zero except on Linux. */
  Duration roundTrip() {
    return roundTrip;
  }

  /** Whether TCP's retransmission timer has fired since the last acknowledgement; false except on Linux. */
  boolean isRetransmitting() {
    return isRetransmitting;
  }

  /** Reads TCP_INFO, which also shows the progress of bytes that the kernel has already taken. */
  void sample(Duration sinceLastSample) {
    if (socket instanceof EpollSocketChannel tcp && tcp.isActive()) {
      tcp.eventLoop().execute(() -> {
        if (tcp.isActive()) {
          EpollTcpInfo info = tcp.tcpInfo();
          roundTrip = Duration.ofNanos(TimeUnit.MICROSECONDS.toNanos(info.rtt()));
          // Bytes that cannot even leave, as when the local address is gone, are retried by the probe timer.
          isRetransmitting = info.retransmits() > 0 || info.probes() > 1;
          if (info.unacked() > 2 && info.lastAckRecv() < sinceLastSample.toMillis()) {
            moved();
          }
        }
      });
    }
  }

  private void moved() {
    aliveAt = System.nanoTime();
    movedAt = aliveAt;
  }

  /** gRPC may open a second socket if a call races with the loss of the first. */
  @Override
  public boolean isSharable() {
    return true;
  }

  @Override
  public void channelInactive(ChannelHandlerContext context) {
    closeListeners.forEach(Runnable::run);
    context.fireChannelInactive();
  }

  @Override
  public void channelRead(ChannelHandlerContext context, Object message) {
    if (isBulk(message)) {
      moved();
    } else {
      aliveAt = System.nanoTime();
    }
    context.fireChannelRead(message);
  }

  @Override
  public void write(ChannelHandlerContext context, Object message, ChannelPromise promise) {
    if (!isBulk(message)) {
      context.write(message, promise);
      return;
    }
    long queuedAt = System.nanoTime();
    context.write(message, promise.unvoid()).addListener(written -> {
      if (written.isSuccess() && System.nanoTime() - queuedAt > BLOCKED_WRITE) {
        moved();
      }
    });
  }

  private static boolean isBulk(Object message) {
    return message instanceof ByteBuf bytes && bytes.readableBytes() >= BULK_BYTES;
  }
}
