package bbq.client;

import io.grpc.netty.shaded.io.netty.channel.epoll.Epoll;
import io.grpc.netty.shaded.io.netty.channel.unix.DomainSocketAddress;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;

/**
 * One URL of a server, parsed. It is resolved again for every new connection, and never goes through a proxy.
 *
 * @param host a name, an IPv4 literal, an IPv6 literal in brackets, or the path of a Unix socket
 */
record Endpoint(Scheme scheme, String host, int port) {
  enum Scheme { HTTPS, HTTP, UNIX }

  private static final int PORT = 6789;
  private static final AtomicLong LOOKUPS = new AtomicLong();

  /** Parses comma-separated URLs. Throws {@link ProfileException} if one is invalid. */
  static List<Endpoint> parseAll(String urls) {
    List<String> each = Arrays.stream(urls.split(",", -1)).map(String::strip).toList();
    // This comes first, because other errors quote the URL, and a password may contain a comma.
    if (each.stream().anyMatch(url -> url.contains("@") && !url.startsWith("unix:"))) {
      throw new ProfileException(
          "the URL must not contain `user:password@`; put the token into BBQ_TOKEN or `token`");
    }
    return each.stream().map(Endpoint::parse).toList();
  }

  static Endpoint parse(String url) {
    if (url.startsWith("unix:")) {
      if (!Epoll.isAvailable()) {
        throw invalid(url, "Unix sockets need Linux; use http://127.0.0.1:port");
      }
      return new Endpoint(Scheme.UNIX, url.replaceFirst("^unix:(//)?", ""), 0);
    }
    URI uri = httpUri(url);
    int port = uri.getPort() == -1 ? PORT : uri.getPort();
    if (uri.getScheme().equals("https")) {
      return new Endpoint(Scheme.HTTPS, uri.getHost(), port);
    }
    if (!uri.getHost().matches("localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]")) {
      throw invalid(url, "http would send everything in the clear; it is for loopback only");
    }
    return new Endpoint(Scheme.HTTP, uri.getHost(), port);
  }

  private static URI httpUri(String url) {
    try {
      URI uri = URI.create(url);
      boolean isHttp = "https".equals(uri.getScheme()) || "http".equals(uri.getScheme());
      if (isHttp && uri.getHost() != null && uri.getPort() <= 0xffff) {
        return uri;
      }
    } catch (IllegalArgumentException malformed) {
      // Reported below.
    }
    throw invalid(url, "`url` must be https://host:port, http://127.0.0.1:port or unix:/path");
  }

  static ProfileException invalid(String url, String problem) {
    return new ProfileException("the profile for " + url + ": " + problem);
  }

  /** Returns the value of {@code :authority}, whose host the server's certificate must name. */
  String authority() {
    return scheme == Scheme.UNIX ? "localhost" : host + ":" + port;
  }

  /** Blocks for a lookup, and returns the addresses with alternating families (RFC 8305, section 4). */
  List<SocketAddress> resolve() throws UnknownHostException {
    if (scheme == Scheme.UNIX) {
      return List.of(new DomainSocketAddress(host));
    }
    InetAddress[] found = lookUp();
    Deque<InetAddress> preferred = new ArrayDeque<>();
    Deque<InetAddress> others = new ArrayDeque<>();
    Arrays.stream(found).distinct()
        .forEach(address -> (address.getClass() == found[0].getClass() ? preferred : others).add(address));
    List<SocketAddress> ordered = new ArrayList<>();
    while (!preferred.isEmpty() || !others.isEmpty()) {
      for (Deque<InetAddress> family : List.of(preferred, others)) {
        if (!family.isEmpty()) {
          ordered.add(new InetSocketAddress(family.poll(), port));
        }
      }
    }
    return ordered;
  }

  /**
   * The JVM caches an answer for 30 s and a failure for 10 s, and only a process-wide setting changes that.
   * Its cache is case-sensitive whereas DNS is not (RFC 4343), so each lookup spells the name differently.
   */
  private InetAddress[] lookUp() throws UnknownHostException {
    StringBuilder spelling = new StringBuilder();
    long bits = host.startsWith("[") ? 0 : LOOKUPS.getAndIncrement();
    for (char letter : host.toCharArray()) {
      spelling.append((bits & 1) == 1 ? Character.toUpperCase(letter) : letter);
      bits >>>= Character.isLowerCase(letter) ? 1 : 0;
    }
    try {
      return InetAddress.getAllByName(spelling.toString());
    } catch (UnknownHostException unknown) {
      // Some resolvers, such as musl's, match the hosts file case-sensitively.
      return InetAddress.getAllByName(host);
    }
  }
}
