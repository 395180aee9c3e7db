package bbq.client;

import io.grpc.netty.shaded.io.netty.channel.ChannelHandlerContext;
import io.grpc.netty.shaded.io.netty.channel.ChannelInboundHandlerAdapter;
import io.grpc.netty.shaded.io.netty.handler.codec.http2.Http2ConnectionHandler;
import io.grpc.netty.shaded.io.netty.handler.codec.http2.Http2Exception;

/**
 * Makes a connection's HTTP/2 receive window much larger than that of a stream, once HTTP/2 has started.
 *
 * <p>grpc-java keeps the two equal. A large delivery then claims the whole window, and the response to an
 * Extend waits for the next WINDOW_UPDATE, which on a slow link takes longer than a lease. An unread stream
 * would block all others for good. The streams' own windows still bound the memory.
 */
final class ConnectionWindow extends ChannelInboundHandlerAdapter {
  /** The window of each stream. It allows 20 MB/s or more at a round trip of 100 ms. */
  static final int STREAM_BYTES = 4 * 1024 * 1024;
  private static final int EXTRA_BYTES = 1024 * 1024 * 1024;

  @Override
  public void channelReadComplete(ChannelHandlerContext context) throws Http2Exception {
    context.fireChannelReadComplete();
    Http2ConnectionHandler http2 = context.pipeline().get(Http2ConnectionHandler.class);
    if (http2 != null && context.channel().isActive()) {
      context.pipeline().remove(this);
      http2.decoder().flowController()
          .incrementWindowSize(http2.connection().connectionStream(), EXTRA_BYTES);
      context.channel().flush();
    }
  }
}
