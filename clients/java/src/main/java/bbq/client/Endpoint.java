package bbq.client;

import java.net.Inet6Address;
import java.net.InetAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;

/**
 * One URL of a server, parsed. It is resolved again for every new connection, and never goes
 * through a proxy.
 *
 * @param host a name, an IPv4 literal, an IPv6 literal in brackets, or the path of a Unix socket
 */
record Endpoint(Scheme scheme, String host, int port) {
  enum Scheme {
    HTTPS,
    HTTP,
    UNIX
  }

  private static final int PORT = 6789;

  /** Parses a profile's URLs. Throws {@link ProfileException} if one is invalid. */
  static List<Endpoint> parseAll(Profile profile) {
    List<Endpoint> endpoints = parseList(profile.url());
    for (Endpoint endpoint : endpoints) {
      if (endpoint.isRemotePlaintext() && !profile.allowPlaintext()) {
        throw new ProfileException(
            endpoint.url()
                + " would send the token and messages unencrypted; use https, or, if a sidecar of a"
                + " service mesh encrypts the traffic, set `allow_plaintext` in the profile or"
                + " BBQ_ALLOW_PLAINTEXT=true");
      }
    }
    return endpoints;
  }

  /** Whether one of these URLs uses TLS. Throws {@link ProfileException} if one is invalid. */
  static boolean anyIsSecure(String urls) {
    return parseList(urls).stream().anyMatch(Endpoint::isSecure);
  }

  private static List<Endpoint> parseList(String urls) {
    List<String> each = Arrays.stream(urls.split(",", -1)).map(String::strip).toList();
    // This comes first, because other errors quote the URL, and a password may contain a comma.
    if (each.stream().anyMatch(url -> url.contains("@") && !isUnix(url))) {
      throw new ProfileException(
          "the URL must not contain `user:password@`; put the token into BBQ_TOKEN or `token`");
    }
    return each.stream().map(Endpoint::parse).toList();
  }

  private static boolean isUnix(String url) {
    return url.toLowerCase(Locale.ROOT).startsWith("unix:");
  }

  /** Schemes are case-insensitive (RFC 3986, section 3.1). */
  static Endpoint parse(String url) {
    if (isUnix(url)) {
      if (!System.getProperty("os.name").equals("Linux")) {
        throw invalid(url, "Unix sockets need Linux; use http://127.0.0.1:port");
      }
      return new Endpoint(Scheme.UNIX, url.replaceFirst("(?i)^unix:(//)?", ""), 0);
    }
    URI uri = httpUri(url);
    int port = uri.getPort() == -1 ? PORT : uri.getPort();
    if (uri.getScheme().equalsIgnoreCase("https")) {
      return new Endpoint(Scheme.HTTPS, uri.getHost(), port);
    }
    return new Endpoint(Scheme.HTTP, uri.getHost(), port);
  }

  private static URI httpUri(String url) {
    try {
      URI uri = URI.create(url);
      boolean isHttp =
          "https".equalsIgnoreCase(uri.getScheme()) || "http".equalsIgnoreCase(uri.getScheme());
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

  boolean isSecure() {
    return scheme == Scheme.HTTPS;
  }

  private boolean isRemotePlaintext() {
    return scheme == Scheme.HTTP && !host.matches("localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]");
  }

  String url() {
    return scheme == Scheme.UNIX
        ? "unix:" + host
        : (isSecure() ? "https://" : "http://") + authority();
  }

  /** Blocks for a lookup, and returns a gRPC target for each address. */
  List<String> targets() throws UnknownHostException {
    if (scheme == Scheme.UNIX) {
      return List.of("unix://" + Path.of(host).toAbsolutePath().toUri().getRawPath());
    }
    return Arrays.stream(InetAddress.getAllByName(host)).distinct().map(this::target).toList();
  }

  private String target(InetAddress address) {
    String literal = address.getHostAddress();
    // The brackets and the sign before an IPv6 zone are escaped, because this is the path of a URI.
    String escaped =
        address instanceof Inet6Address ? "%5B" + literal.replace("%", "%25") + "%5D" : literal;
    return "dns:///" + escaped + ":" + port;
  }
}
