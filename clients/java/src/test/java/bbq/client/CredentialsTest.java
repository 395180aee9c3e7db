package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Status;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLException;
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
        ProfileException.class, () -> new Profile("https://a", null, "t", null, null, "auto", "token"));
    String path = write("client.toml", "url = 'https://a'\ntoken = 't'");
    for (String file : List.of("missing", write("empty", "\n"), write("long", "two\nlines"))) {
      Profile profile = Profile.find(Map.of("BBQ_PROFILE", path, "BBQ_TOKEN_FILE", file));
      String said = assertThrows(ProfileException.class, () -> Client.connectLazily(profile)).getMessage();
      assertTrue(said.contains(file), said);
    }
  }

  @Test
  void aTokenFileIsReadAgainAfterASecond() throws Exception {
    write("token", "old\n");
    Profile profile = Profile.load(Path.of(write("client.toml", "url = 'https://a'\ntoken_file = 'token'")));
    try (Server server = Server.open(); Client client =
        Client.connect(profile.withUrl("http://127.0.0.1:" + server.port()))) {
      client.publish("q", "x");
      assertEquals("Bearer old", server.authorization);
    }
    long before = System.nanoTime();
    Authorization authorization = new Authorization(profile);
    write("token", "new");
    assertEquals("old", authorization.tokenAt(before));
    assertEquals("new", authorization.tokenAt(System.nanoTime() + TimeUnit.SECONDS.toNanos(2)));
    write("token", "");
    assertEquals("new", authorization.tokenAt(System.nanoTime() + TimeUnit.SECONDS.toNanos(4)));
  }

  @Test
  void aNewConnectionHasTheLastGoodCertificates() throws Exception {
    try (Server old = Server.mutual("ours"); Server renewed = Server.mutual("another"); Proxy proxy =
        new Proxy(old.port());
        Client client = Client.connect(files("ours", "ours").withUrl("https://127.0.0.1:" + proxy.port()))) {
      client.publish("q", "x");
      for (String key : List.of("another", "ours")) {
        files("another", key);
        proxy.switchTo(renewed.port());
        client.publish("q", "x");
      }
      assertEquals(2, renewed.publishes.size());
      assertNull(renewed.authorization);
    }
  }

  @Test
  void aRefusedClientCertificateIsNamed() {
    var alert =
        new SSLException("error:10000415:SSL routines:OPENSSL_internal:SSLV3_ALERT_CERTIFICATE_EXPIRED");
    String said = CallException.from(Status.UNAVAILABLE.withCause(alert).asRuntimeException()).getMessage();
    assertTrue(said.contains("`client_certificate`") && !said.contains("`ca`"), said);
  }

  @Test
  void aRefusedTokenIsAwaitedOnlyIfItComesFromAFileAndHasBeenAccepted() throws Exception {
    Throwable refused = Server.rejection(Status.Code.UNAUTHENTICATED, "BAD_TOKEN");
    try (Server server = Server.scripted()) {
      Profile literal = Profile.of("http://127.0.0.1:" + server.port(), null, "t");
      try (Client client = Client.connect(literal)) {
        client.publish("q", "x");
        server.failures.add(refused);
        assertThrows(CallException.class, () -> client.publish("q", "x"));
      }
      try (Client client = Client.connect(literal.withTokenFile(write("token", "t")))) {
        server.failures.add(refused);
        assertThrows(CallException.class, () -> client.publish("q", "x"));
        Subscription subscription = client.subscribe("q");
        server.failures.addAll(List.of(refused, refused));
        client.publish("q", "x");
        Server.takeNext(server.streams).answer().onError(refused);
        Server.takeNext(server.streams).deliver("r1");
        assertEquals("r1", subscription.next().orElseThrow().text());
      }
    }
  }

  private Profile files(String certificate, String key) throws IOException {
    String chain = write("chain", Server.pem(certificate + ".pem"));
    return new Profile("https://a", chain, null, chain, write("key", Server.pem(key + ".key")), "auto");
  }

  private String write(String name, String text) throws IOException {
    return Files.writeString(directory.resolve(name), text).toString();
  }
}
