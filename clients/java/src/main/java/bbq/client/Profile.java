package bbq.client;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.function.Function;
import tools.jackson.core.JacksonException;
import tools.jackson.databind.JsonNode;
import tools.jackson.dataformat.toml.TomlMapper;

/**
 * The server's address and the client's credentials. Certificates and keys are PEM text or the path
 * of a PEM file, and files may be replaced while the client runs. Every field but {@code url} may
 * be null.
 *
 * @param url {@code https://host:port} for TLS, {@code http://127.0.0.1:port} for plaintext on
 *     loopback, or {@code unix:/path}. The default port is 6789. For a cluster, list its nodes
 *     separated by commas. {@code http://} with any other host requires {@code allowPlaintext}
 * @param ca the CA that signed the server's certificate; null means Java's trust store
 * @param token sent with each call as {@code authorization: Bearer}
 * @param clientCertificate the client's certificate chain, for mutual TLS
 * @param clientKey the private key of that certificate, in PKCS #8
 * @param transport {@code auto} or {@code http2}; this client rejects {@code http3}
 * @param tokenFile the path of a file that contains the token, instead of {@code token}
 * @param discovery whether the other nodes that a cluster names are dialled too; false by default
 * @param allowPlaintext whether {@code url} may be {@code http://} with a host other than loopback;
 *     false by default. The token and the messages then leave the process unencrypted, so set it
 *     only if a sidecar of a service mesh encrypts the traffic. {@code https://} URLs and
 *     discovered nodes always use TLS
 */
public record Profile(
    String url,
    String ca,
    String token,
    String clientCertificate,
    String clientKey,
    String transport,
    String tokenFile,
    boolean discovery,
    boolean allowPlaintext) {
  /** The default path for {@link #find}, where {@code bbq serve} writes its profile. */
  public static final String PATH = "bbq-data/client.toml";

  /** The environment variable that names a profile file. */
  public static final String VARIABLE = "BBQ_PROFILE";

  private static final String URL_VARIABLE = "BBQ_URL";
  private static final String CA_VARIABLE = "BBQ_CA_FILE";
  private static final String TOKEN_VARIABLE = "BBQ_TOKEN";
  private static final String TOKEN_FILE_VARIABLE = "BBQ_TOKEN_FILE";
  private static final String TRANSPORT_VARIABLE = "BBQ_TRANSPORT";
  private static final String DISCOVERY_VARIABLE = "BBQ_DISCOVERY";
  private static final String ALLOW_PLAINTEXT_VARIABLE = "BBQ_ALLOW_PLAINTEXT";
  private static final Set<String> PATH_KEYS =
      Set.of("ca", "client_certificate", "client_key", "token_file");
  private static final Set<String> TEXT_KEYS = Set.of("url", "token", "transport");
  private static final Set<String> BOOLEAN_KEYS = Set.of("discovery", "allow_plaintext");

  /** Throws {@link ProfileException} if both a token and a token file are given. */
  public Profile {
    if (token != null && tokenFile != null) {
      throw new ProfileException("the profile has both `token` and `token_file`; remove one");
    }
  }

  /** Creates a profile without discovery, which allows plaintext only on loopback. */
  public Profile(
      String url,
      String ca,
      String token,
      String clientCertificate,
      String clientKey,
      String transport,
      String tokenFile) {
    this(url, ca, token, clientCertificate, clientKey, transport, tokenFile, false, false);
  }

  /** Creates a profile without a token file and without discovery. */
  public Profile(
      String url,
      String ca,
      String token,
      String clientCertificate,
      String clientKey,
      String transport) {
    this(url, ca, token, clientCertificate, clientKey, transport, null);
  }

  /** Creates a profile from a URL, the CA to trust and a token. */
  public static Profile of(String url, String ca, String token) {
    return new Profile(url, ca, token, null, null, "auto");
  }

  /** Returns a copy with this token, or with none if null. */
  public Profile withToken(String other) {
    return new Profile(
        url, ca, other, clientCertificate, clientKey, transport, null, discovery, allowPlaintext);
  }

  /** Returns a copy that reads its token from this file. */
  public Profile withTokenFile(String file) {
    return new Profile(
        url, ca, null, clientCertificate, clientKey, transport, file, discovery, allowPlaintext);
  }

  /**
   * Returns a copy that also dials the other nodes of a cluster, or only the addresses in its URL.
   */
  public Profile withDiscovery(boolean discovers) {
    return new Profile(
        url,
        ca,
        token,
        clientCertificate,
        clientKey,
        transport,
        tokenFile,
        discovers,
        allowPlaintext);
  }

  /** Returns a copy that allows {@code http://} with any host, or only with loopback. */
  public Profile withAllowPlaintext(boolean allows) {
    return new Profile(
        url, ca, token, clientCertificate, clientKey, transport, tokenFile, discovery, allows);
  }

  Profile withUrl(String other) {
    return new Profile(
        other,
        ca,
        token,
        clientCertificate,
        clientKey,
        transport,
        tokenFile,
        discovery,
        allowPlaintext);
  }

  /**
   * Reads a profile from a TOML file. Paths in it are relative to that file. The environment is
   * ignored.
   *
   * @throws ProfileException if the file is unreadable or invalid
   */
  public static Profile load(Path path) {
    JsonNode table;
    try {
      table = new TomlMapper().readTree(TextFile.read(path));
    } catch (IOException | JacksonException error) {
      String why = error.getMessage().lines().findFirst().orElse("it cannot be read");
      throw new ProfileException(
          "cannot read the profile "
              + path
              + ": "
              + why
              + "; `bbq serve` writes one into its data directory");
    }
    for (Map.Entry<String, JsonNode> entry : table.properties()) {
      String key = entry.getKey();
      if (BOOLEAN_KEYS.contains(key)) {
        if (!entry.getValue().isBoolean()) {
          throw new ProfileException(
              path + ": `" + key + "` must be true or false, without quotes");
        }
        continue;
      }
      if (!PATH_KEYS.contains(key) && !TEXT_KEYS.contains(key)) {
        throw new ProfileException(path + ": unknown key `" + key + "`");
      }
      if (!entry.getValue().isString()) {
        throw new ProfileException(path + ": `" + key + "` must be a string");
      }
    }
    if (!table.has("url")) {
      throw new ProfileException(path + ": `url` is missing");
    }
    Path base = path.toAbsolutePath().getParent();
    return new Profile(
        text(table, "url", null),
        file(table, "ca", base),
        text(table, "token", null),
        file(table, "client_certificate", base),
        file(table, "client_key", base),
        text(table, "transport", "auto"),
        file(table, "token_file", base),
        table.path("discovery").booleanValue(false),
        table.path("allow_plaintext").booleanValue(false));
  }

  /**
   * Finds the profile from the environment. It starts with the file that {@code BBQ_PROFILE} names,
   * else with nothing if {@code BBQ_URL} is set, else with {@code ./bbq-data/client.toml}. Then
   * {@code BBQ_URL}, {@code BBQ_CA_FILE}, {@code BBQ_TRANSPORT}, {@code BBQ_DISCOVERY}, {@code
   * BBQ_ALLOW_PLAINTEXT}, and {@code BBQ_TOKEN} or {@code BBQ_TOKEN_FILE} replace those fields.
   * Values are trimmed, and an empty one counts as unset. {@code BBQ_CA_FILE} is ignored unless a
   * URL is {@code https://}.
   *
   * @throws ProfileException if there is no profile, a variable is invalid, or both token variables
   *     are set
   */
  public static Profile find() {
    return find(System.getenv());
  }

  /**
   * Like {@link #find()}, for a path that the user has chosen, as with a command-line option. That
   * file wins over all variables but {@code BBQ_TOKEN_FILE}.
   */
  public static Profile find(Path path) {
    return find(path, System.getenv());
  }

  static Profile find(Path path, Map<String, String> environment) {
    Profile profile = load(path);
    return tokenFile(environment).map(profile::withTokenFile).orElse(profile);
  }

  static Profile find(Map<String, String> environment) {
    Optional<String> tokenFile = tokenFile(environment);
    // The default file has an administrator's token, which must not go to another server.
    Profile base =
        variable(environment, VARIABLE, path -> load(Path.of(expandHome(path))))
            .or(() -> variable(environment, URL_VARIABLE, value -> of(value, null, null)))
            .orElseGet(Profile::loadDefault);
    boolean allowPlaintext =
        variable(environment, ALLOW_PLAINTEXT_VARIABLE, Profile::parseFlag)
            .orElse(base.allowPlaintext);
    String url =
        variable(environment, URL_VARIABLE, base.withAllowPlaintext(allowPlaintext)::checkedUrl)
            .orElse(base.url);
    String ca = base.ca;
    if (Endpoint.anyIsSecure(url)) {
      ca = variable(environment, CA_VARIABLE, path -> checkedCaFile(expandHome(path))).orElse(ca);
    }
    String transport =
        variable(environment, TRANSPORT_VARIABLE, Profile::checkedTransport).orElse(base.transport);
    boolean discovery =
        variable(environment, DISCOVERY_VARIABLE, Profile::parseFlag).orElse(base.discovery);
    Profile profile =
        new Profile(
            url,
            ca,
            base.token,
            base.clientCertificate,
            base.clientKey,
            transport,
            base.tokenFile,
            discovery,
            allowPlaintext);
    return variable(environment, TOKEN_VARIABLE, Profile::checkedToken)
        .map(profile::withToken)
        .or(() -> tokenFile.map(profile::withTokenFile))
        .orElse(profile);
  }

  /** Parses a variable if it is set, and puts its name into the error. */
  private static <T> Optional<T> variable(
      Map<String, String> environment, String name, Function<String, T> parse) {
    try {
      return Optional.ofNullable(environment.get(name))
          .map(String::strip)
          .filter(value -> !value.isEmpty())
          .map(parse);
    } catch (ProfileException invalid) {
      throw new ProfileException(name + ": " + invalid.getMessage());
    }
  }

  private static Optional<String> tokenFile(Map<String, String> environment) {
    Optional<String> file = variable(environment, TOKEN_FILE_VARIABLE, Profile::expandHome);
    if (file.isPresent() && variable(environment, TOKEN_VARIABLE, token -> token).isPresent()) {
      throw new ProfileException(
          TOKEN_VARIABLE + " and " + TOKEN_FILE_VARIABLE + " are both set; unset one");
    }
    return file;
  }

  private static Profile loadDefault() {
    if (!Files.exists(Path.of(PATH))) {
      throw new ProfileException(
          "there is no profile at ./"
              + PATH
              + "; start a server here with `bbq serve`"
              + ", name a profile with "
              + VARIABLE
              + ", or set "
              + URL_VARIABLE);
    }
    return load(Path.of(PATH));
  }

  /** Replaces a leading ~, which no shell has expanded in a profile or in a file of variables. */
  private static String expandHome(String path) {
    String home = System.getenv().getOrDefault("HOME", System.getProperty("user.home"));
    return path.startsWith("~/") ? home + path.substring(1) : path;
  }

  private String checkedUrl(String other) {
    Endpoint.parseAll(withUrl(other));
    return other;
  }

  private static String checkedCaFile(String path) {
    if (!isPath(path)) {
      throw new ProfileException(
          "it must be the path of a file, not PEM text; write the text to a file");
    }
    if (!pem(path).contains("-----BEGIN")) {
      throw new ProfileException(path + " contains no certificate in PEM format");
    }
    return path;
  }

  static String checkedTransport(String transport) {
    if (!Set.of("auto", "http2", "http3").contains(transport)) {
      throw new ProfileException(
          "the transport is `" + transport + "`; it must be auto, http2 or http3");
    }
    return transport;
  }

  private static boolean parseFlag(String value) {
    if (!Set.of("true", "false").contains(value)) {
      throw new ProfileException("it is `" + value + "`; it must be true or false");
    }
    return value.equals("true");
  }

  private static String checkedToken(String token) {
    if (!token.matches("[!-~]+")) {
      throw new ProfileException(
          "the token contains spaces or characters that are not printable ASCII");
    }
    return token;
  }

  /**
   * Whether a certificate or key is given as the path of a file, rather than as PEM text or not at
   * all.
   */
  static boolean isPath(String value) {
    return value != null && !value.contains("-----BEGIN");
  }

  /**
   * Returns {@code value} if it is PEM text or null, else the content of the file that it names.
   */
  static String pem(String value) {
    if (!isPath(value)) {
      return value;
    }
    try {
      // A file that was joined from several can have a byte order mark before each section.
      return TextFile.read(Path.of(value)).replace(TextFile.BYTE_ORDER_MARK, "");
    } catch (IOException error) {
      throw new ProfileException("cannot read a certificate or key of the profile: " + error);
    }
  }

  /** Omits the credentials. */
  @Override
  public String toString() {
    return "Profile[url=" + url + ", transport=" + transport + "]";
  }

  private static String text(JsonNode table, String key, String fallback) {
    return table.has(key) ? table.get(key).stringValue() : fallback;
  }

  private static String file(JsonNode table, String key, Path base) {
    String value = text(table, key, null);
    return isPath(value) ? base.resolve(expandHome(value)).toString() : value;
  }
}
