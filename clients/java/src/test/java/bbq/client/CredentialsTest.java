package bbq.client;

import static bbq.client.Fixtures.until;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.ServerCredentials;
import io.grpc.TlsServerCredentials;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Tests token and certificate files that are replaced while a client runs. */
@Timeout(300)
class CredentialsTest {
  @TempDir Path directory;

  @Test
  void aProfileHasOneUsableToken() throws IOException {
    assertThrows(
        ProfileException.class,
        () -> new Profile("https://a", null, "t", null, null, "auto", "token"));
    String path = write("client.toml", "url = 'https://a'\ntoken = 't'");
    for (String file : List.of("missing", write("empty", "\n"), write("long", "two\nlines"))) {
      Profile profile = Profile.find(Map.of("BBQ_PROFILE", path, "BBQ_TOKEN_FILE", file));
      String said =
          assertThrows(ProfileException.class, () -> Client.connectLazily(profile)).getMessage();
      assertTrue(said.contains(file), said);
    }
  }

  @Test
  void aTokenFileIsReadAgainAfterASecond() throws Exception {
    write("token", "old\n");
    Profile profile =
        Profile.load(Path.of(write("client.toml", "url = 'https://a'\ntoken_file = 'token'")));
    try (Relay relay = new Relay();
        Client client = Client.connect(profile.withUrl(relay.url()))) {
      client.listTopics();
      assertEquals("Bearer old", relay.calls("ListTopics").get(0).header("authorization"));
    }
    long before = System.nanoTime();
    Authorization authorization = new Authorization(profile, Log.DEFAULT);
    write("token", "new");
    assertEquals("old", authorization.tokenAt(before));
    assertEquals("new", authorization.tokenAt(System.nanoTime() + TimeUnit.SECONDS.toNanos(2)));
    write("token", "");
    assertEquals("new", authorization.tokenAt(System.nanoTime() + TimeUnit.SECONDS.toNanos(4)));
  }

  @Test
  void aNewConnectionHasTheLastGoodCertificates() throws Exception {
    try (Relay relay = new Relay(mutual("ours"));
        Client client =
            Client.connect(files("ours", "ours").withUrl("https://127.0.0.1:" + relay.port()))) {
      client.listTopics();
      files("another", "another");
      relay.goAway(mutual("another"));
      until("the old connection is closed", () -> relay.openConnections.get() == 0);
      client.listTopics();
    }
    Certificates certificates = new Certificates(files("ours", "ours"));
    var good = certificates.current();
    Profile mismatched = files("another", "ours");
    assertEquals(good, certificates.current());
    assertThrows(ProfileException.class, () -> new Certificates(mismatched));
  }

  @Test
  void aRefusedClientCertificateIsNamed() throws IOException {
    try (Relay relay = new Relay(mutual("ours"))) {
      Profile without =
          Profile.of("https://127.0.0.1:" + relay.port(), Fixtures.pem("ours.pem"), null);
      String said = assertThrows(CallException.class, () -> Client.connect(without)).getMessage();
      assertTrue(said.contains("`client_certificate`") && !said.contains("`ca`"), said);
    }
  }

  /** A server with this certificate, which requires the same one from clients. */
  private ServerCredentials mutual(String name) throws IOException {
    File chain = new File(write("server.pem", Fixtures.pem(name + ".pem")));
    File key = new File(write("server.key", Fixtures.pem(name + ".key")));
    return TlsServerCredentials.newBuilder()
        .keyManager(chain, key)
        .trustManager(chain)
        .clientAuth(TlsServerCredentials.ClientAuth.REQUIRE)
        .build();
  }

  private Profile files(String certificate, String key) throws IOException {
    String chain = write("chain", Fixtures.pem(certificate + ".pem"));
    return new Profile(
        "https://a", chain, null, chain, write("key", Fixtures.pem(key + ".key")), "auto");
  }

  private String write(String name, String text) throws IOException {
    return Files.writeString(directory.resolve(name), text).toString();
  }
}
