package bbq.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.dataformat.toml.TomlMapper;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/**
 * The server's address and the client's credentials. Certificates and keys are PEM text or the path of a PEM
 * file, and files may be replaced while the client runs. Every field but {@code url} may be null.
 *
 * @param url {@code https://host:port} for TLS, {@code http://127.0.0.1:port} for plaintext on loopback, or
 *     {@code unix:/path}. The default port is 6789. For a cluster, list its nodes separated by commas
 * @param ca the CA that signed the server's certificate; null means Java's trust store
 * @param token sent with each call as {@code authorization: Bearer}
 * @param clientCertificate the client's certificate chain, for mutual TLS
 * @param clientKey the private key of that certificate, in PKCS #8
 * @param transport {@code auto} or {@code http2}; this client rejects {@code http3}
 * @param tokenFile the path of a file that contains the token, instead of {@code token}
 */
public record Profile(
    String url, String ca, String token, String clientCertificate, String clientKey, String transport,
        String tokenFile) {
  /** The default path for {@link #find}, where {@code bbq serve} writes its profile. */
  public static final String PATH = "bbq-data/client.toml";

  /** The environment variable that names a profile file. */
  public static final String VARIABLE = "BBQ_PROFILE";

  private static final String TOKEN_FILE_VARIABLE = "BBQ_TOKEN_FILE";
  private static final Set<String> PATH_KEYS = Set.of("ca", "client_certificate", "client_key", "token_file");
  private static final Set<String> TEXT_KEYS = Set.of("url", "token", "transport");

  /** Throws {@link ProfileException} if both a token and a token file are given. */
  public Profile {
    if (token != null && tokenFile != null) {
      throw new ProfileException("the profile has both `token` and `token_file`; remove one");
    }
  }

  /** Creates a profile without a token file. */
  public Profile(
      String url, String ca, String token, String clientCertificate, String clientKey, String transport) {
    this(url, ca, token, clientCertificate, clientKey, transport, null);
  }

  /** Creates a profile from a URL, the CA to trust and a token. */
  public static Profile of(String url, String ca, String token) {
    return new Profile(url, ca, token, null, null, "auto");
  }

  /** Returns a copy with this token, or with none if null. */
  public Profile withToken(String other) {
    return new Profile(url, ca, other, clientCertificate, clientKey, transport);
  }

  /** Returns a copy that reads its token from this file. */
  public Profile withTokenFile(String file) {
    return new Profile(url, ca, null, clientCertificate, clientKey, transport, file);
  }

  /** Returns one profile for each comma-separated URL. */
  Stream<Profile> perUrl() {
    return Arrays.stream(url.split(",", -1)).map(one -> withUrl(one.trim()));
  }

  Profile withUrl(String other) {
    return new Profile(other, ca, token, clientCertificate, clientKey, transport, tokenFile);
  }

  /**
   * Reads a profile from a TOML file. Paths in it are relative to that file.
   *
   * @throws ProfileException if the file is unreadable or invalid
   */
  public static Profile load(Path path) {
    JsonNode table;
    try {
      table = new TomlMapper().readTree(Files.readString(path));
    } catch (IOException error) {
      String why = error.getMessage().lines().findFirst().orElse("it cannot be read");
      throw new ProfileException(
          "cannot read the profile " + path + ": " + why
              + "; `bbq serve` writes one into its data directory");
    }
    for (Map.Entry<String, JsonNode> entry : table.properties()) {
      String key = entry.getKey();
      if (!PATH_KEYS.contains(key) && !TEXT_KEYS.contains(key)) {
        throw new ProfileException(path + ": unknown key `" + key + "`");
      }
      if (!entry.getValue().isTextual()) {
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
        file(table, "token_file", base));
  }

  /**
   * Loads the profile that {@code BBQ_PROFILE} names, else {@code ./bbq-data/client.toml}.
   * {@code BBQ_TOKEN_FILE} replaces its token.
   */
  public static Profile find() {
    return find(System.getenv());
  }

  static Profile find(Map<String, String> environment) {
    String chosen = environment.getOrDefault(VARIABLE, "");
    if (chosen.isEmpty() && !Files.exists(Path.of(PATH))) {
      throw new ProfileException(
          "there is no profile at ./" + PATH
              + "; start a server here with `bbq serve`, or name a profile with " + VARIABLE);
    }
    Profile profile = load(Path.of(chosen.isEmpty() ? PATH : chosen));
    String file = environment.getOrDefault(TOKEN_FILE_VARIABLE, "");
    return file.isEmpty() ? profile : profile.withTokenFile(file);
  }

  /** Returns {@code value} if it is PEM text or null, else the content of the file that it names. */
  static String pem(String value) {
    if (value == null || value.contains("-----BEGIN")) {
      return value;
    }
    try {
      return Files.readString(Path.of(value));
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
    return table.has(key) ? table.get(key).textValue() : fallback;
  }

  private static String file(JsonNode table, String key, Path base) {
    String value = text(table, key, null);
    return value == null || value.contains("-----BEGIN") ? value : base.resolve(value).toString();
  }
}
