package bbq.client;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.Channel;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import io.grpc.netty.shaded.io.netty.channel.EventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.epoll.Epoll;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollChannelOption;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollDomainSocketChannel;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollSocketChannel;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.net.SocketAddress;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;

/**
 * Builds one client's gRPC channels, each for a single socket address, and owns their I/O thread.
 *
 * <p>grpc-java's name resolution, proxy detection and keep-alive are all unused. Its keep-alive would close a
 * connection whose ping waits behind an upload, or whose server is only frozen.
 */
final class Sockets {
  /** The largest accepted response. The server stays below 4 MiB unless a single message is larger. */
  private static final int RESPONSE_MAX = 64 * 1024 * 1024;
  /** The timeout of the TCP handshake. Newer attempts take the place of its later retransmissions. */
  private static final int TCP_CONNECT_MS = 3_000;
  /** Limits the unsent bytes in the kernel, where an ack or a probe cannot overtake an upload. */
  private static final long UNSENT_BYTES_MAX = 32 * 1024;

  /** Null if the profile has no https URL. */
  private final ChannelCredentials tls;
  private final EventLoopGroup thread;

  Sockets(ChannelCredentials tls) {
    this.tls = tls;
    ThreadFactory daemon = new DefaultThreadFactory("bbq-io", true);
    thread = Epoll.isAvailable() ? new EpollEventLoopGroup(1, daemon) : new NioEventLoopGroup(1, daemon);
  }

  ManagedChannel channel(Endpoint endpoint, SocketAddress address, Traffic traffic) {
    ChannelCredentials credentials =
        endpoint.scheme() == Endpoint.Scheme.HTTPS ? tls : InsecureChannelCredentials.create();
    NettyChannelBuilder builder = NettyChannelBuilder.forAddress(address, credentials)
        .overrideAuthority(endpoint.authority())
        .eventLoopGroup(thread)
        .channelFactory(() -> traffic.watch(withWideWindow(socket(endpoint))), address.getClass())
        .withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, TCP_CONNECT_MS)
        .flowControlWindow(ConnectionWindow.STREAM_BYTES)
        .maxInboundMessageSize(RESPONSE_MAX)
        .intercept(new Unsent.Interceptor());
    if (endpoint.scheme() == Endpoint.Scheme.UNIX) {
      // Netty warns about this option, which gRPC sets on every socket.
      builder.withOption(ChannelOption.SO_KEEPALIVE, null);
    } else if (Epoll.isAvailable()) {
      builder.withOption(EpollChannelOption.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX);
    }
    return builder.build();
  }

  private static Channel withWideWindow(Channel socket) {
    socket.pipeline().addFirst(new ConnectionWindow());
    return socket;
  }

  private static Channel socket(Endpoint endpoint) {
    if (endpoint.scheme() == Endpoint.Scheme.UNIX) {
      return new EpollDomainSocketChannel();
    }
    return Epoll.isAvailable() ? new EpollSocketChannel() : new NioSocketChannel();
  }

  /** Completes when the I/O thread has done the work that it has now. */
  CompletableFuture<Void> whenCaughtUp() {
    return CompletableFuture.runAsync(() -> {}, thread);
  }

  /** Ends the thread a little later: Netty's shutdown would keep an exiting JVM alive for a second. */
  void close() {
    CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS, Runnable::run)
        .execute(() -> thread.shutdownGracefully(0, 1, TimeUnit.SECONDS));
  }
}
