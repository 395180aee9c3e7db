package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Tests loading and validating profiles. */
class ProfileTest {
  @TempDir Path directory;

  @Test
  void pathsAreRelativeToTheProfileAndInlinePemIsKept() throws IOException {
    Profile profile =
        load(
            "url = \"https://a\"\n"
                + "ca = \"ca.pem\"\n"
                + "client_key = \"-----BEGIN X\"\n"
                + "token = \"secret\"\n");
    assertEquals(directory.resolve("ca.pem").toString(), profile.ca());
    assertEquals("-----BEGIN X", profile.clientKey());
    assertFalse(profile.toString().contains("secret"));
  }

  @Test
  void errorsNameTheInvalidKey() {
    wrong("unknown key `port`", () -> load("url = \"https://a\"\nport = \"1\"\n"));
    wrong("`url` is missing", () -> load("token = \"t\"\n"));
    wrong("bbq serve", () -> Profile.load(directory.resolve("nowhere.toml")));
    wrong("unencrypted", () -> Client.connect(Profile.of("http://example.org:6789", null, null)));
    wrong("must be https", () -> Client.connect(Profile.of("ftp://a", null, null)));
    wrong("no HTTP/3", () -> Client.connect(load("url = \"https://a\"\ntransport = \"http3\"\n")));
  }

  @Test
  void eachOfSeveralAddressesIsChecked() {
    Client.connectLazily(Profile.of("https://a, https://b:7001", null, null)).close();
    wrong(
        "http://example.org:6789 would send",
        () -> Client.connect(Profile.of("https://a,http://example.org", null, null)));
    wrong("must be https", () -> Client.connect(Profile.of("https://a,", null, null)));
  }

  @Test
  void variablesReplaceTheFieldsOfAProfileButNotOfAnExplicitPath() throws IOException {
    Path path =
        Files.writeString(directory.resolve("p.toml"), "url = 'https://a'\ntoken_file = 'token'");
    String ca = Files.writeString(directory.resolve("ca.pem"), Fixtures.pem("ours.pem")).toString();
    Map<String, String> environment =
        Map.of(
            "BBQ_PROFILE",
            path.toString(),
            "BBQ_URL",
            " https://[::1]:1\n",
            "BBQ_TOKEN",
            "t\n",
            "BBQ_CA_FILE",
            ca,
            "BBQ_TOKEN_FILE",
            " ");
    assertEquals(Profile.of("https://[::1]:1", ca, "t"), Profile.find(environment));
    assertEquals(Profile.load(path), Profile.find(path, environment));
    assertEquals(Profile.of("https://b", null, null), Profile.find(Map.of("BBQ_URL", "https://b")));
  }

  @Test
  void discoveryIsOptInAndTheVariablesWin() throws IOException {
    assertFalse(load("url = 'https://a'").discovery());
    assertTrue(load("url = 'https://a'\ndiscovery = true").withToken("t").discovery());
    Profile found =
        Profile.find(
            Map.of(
                "BBQ_PROFILE",
                directory.resolve("client.toml").toString(),
                "BBQ_DISCOVERY",
                "false",
                "BBQ_TRANSPORT",
                "http2"));
    assertEquals(List.of(false, "http2"), List.of(found.discovery(), found.transport()));
    wrong(
        "BBQ_DISCOVERY: ",
        () -> Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_DISCOVERY", "yes")));
    wrong(
        "BBQ_TRANSPORT: ",
        () -> Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_TRANSPORT", "quic")));
  }

  @Test
  void theVariableOrElseTheProfileAllowsPlaintext() throws IOException {
    String url = "http://bbq:6788,http://[2001:db8::1]:6788";
    Profile allowed = Profile.of(url, null, null).withAllowPlaintext(true);
    assertEquals(
        allowed,
        Profile.find(Map.of("BBQ_URL", url, "BBQ_ALLOW_PLAINTEXT", "true", "BBQ_CA_FILE", "none")));
    assertTrue(load("url = 'https://a'\nallow_plaintext = true").withToken("t").allowPlaintext());
    String path = directory.resolve("client.toml").toString();
    assertEquals(allowed, Profile.find(Map.of("BBQ_PROFILE", path, "BBQ_URL", url)));
    Map<String, String> refusing =
        Map.of("BBQ_PROFILE", path, "BBQ_URL", url, "BBQ_ALLOW_PLAINTEXT", "false");
    wrong(
        "`allow_plaintext` in the profile or BBQ_ALLOW_PLAINTEXT=true",
        () -> Profile.find(refusing));
    wrong(
        "BBQ_ALLOW_PLAINTEXT: ",
        () -> Profile.find(Map.of("BBQ_URL", url, "BBQ_ALLOW_PLAINTEXT", "yes")));
  }

  @Test
  void theParsedSchemesDecideWhetherTheCaFileIsRead() {
    for (String url : List.of("HTTPS://a", "Http://127.0.0.1, httpS://a")) {
      wrong("BBQ_CA_FILE: ", () -> Profile.find(Map.of("BBQ_URL", url, "BBQ_CA_FILE", "none")));
    }
    String plain = "http://127.0.0.1/https://a";
    assertEquals(
        Profile.of(plain, null, null),
        Profile.find(Map.of("BBQ_URL", plain, "BBQ_CA_FILE", "none")));
    wrong("unencrypted", () -> Profile.find(Map.of("BBQ_URL", "HTTP://a")));
  }

  @Test
  void errorsNameTheVariableAndNeverTheToken() {
    wrong("BBQ_URL: ", () -> Profile.find(Map.of("BBQ_URL", "host:6789")));
    wrong("BBQ_PROFILE: ", () -> Profile.find(Map.of("BBQ_PROFILE", "/no/such/file")));
    wrong(
        "BBQ_CA_FILE: ",
        () -> Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_CA_FILE", "pom.xml")));
    wrong(
        "BBQ_CA_FILE: it must be the path",
        () -> Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_CA_FILE", "-----BEGIN secret")));
    wrong(
        "BBQ_TOKEN: ",
        () -> Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_TOKEN", "a\nsecret")));
    wrong(
        "BBQ_TOKEN and BBQ_TOKEN_FILE",
        () ->
            Profile.find(
                Map.of("BBQ_URL", "https://a", "BBQ_TOKEN", "secret", "BBQ_TOKEN_FILE", "f")));
  }

  @Test
  void aSecretInTheWrongPlaceIsNotQuoted() {
    for (String token :
        new String[] {"bbq_0123456789ab_" + "secret".repeat(7), "eyJhbGciOiJ9.secret.x"}) {
      Profile profile = Profile.find(Map.of("BBQ_URL", "https://a", "BBQ_TOKEN_FILE", token));
      wrong("into BBQ_TOKEN", () -> Client.connect(profile));
    }
    for (String url : new String[] {"https://u:secret@a", "u:secret@a", "https://u:secret,x@a"}) {
      wrong("user:password@", () -> Profile.find(Map.of("BBQ_URL", url)));
      wrong(
          "user:password@",
          () -> Client.connect(new Profile(url, null, null, null, null, "http3")));
    }
  }

  @Test
  void aByteOrderMarkInATokenFileIsIgnored() throws IOException {
    String file = Files.writeString(directory.resolve("token"), "\uFEFFt\r\n").toString();
    Profile profile = Profile.of("https://a", null, null).withTokenFile(file);
    assertEquals("t", new Authorization(profile, Log.DEFAULT).tokenAt(System.nanoTime()));
  }

  private Profile load(String text) throws IOException {
    return Profile.load(Files.writeString(directory.resolve("client.toml"), text));
  }

  private static void wrong(String what, org.junit.jupiter.api.function.Executable call) {
    String said = assertThrows(ProfileException.class, call).getMessage();
    assertTrue(said.contains(what) && !said.contains("secret"), said);
  }
}
