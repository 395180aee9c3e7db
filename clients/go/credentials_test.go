package bbq

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/quic-go/quic-go/http3"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func writeFile(directory, name, text string) string {
	path := filepath.Join(directory, name)
	return must(path, os.WriteFile(path, []byte(text), 0o600))
}

func TestAProfileHasOneUsableToken(t *testing.T) {
	directory := t.TempDir()
	if _, err := newConnection(&Profile{URL: nowhere, Token: "t", TokenFile: "token"}); err != errTwoTokens {
		t.Fatal(err)
	}
	t.Setenv(profileVariable, writeFile(directory, "client.toml", "url = 'https://a'\ntoken = 't'"))
	for _, file := range []string{"missing", writeFile(directory, "empty", "\n"),
		writeFile(directory, "long", "two\nlines")} {
		t.Setenv(tokenFileVariable, file)
		if _, err := FindProfile(); err == nil || !strings.Contains(err.Error(), file) {
			t.Fatal(file, err)
		}
	}
}

func TestATokenFileIsReadAgain(t *testing.T) {
	directory := t.TempDir()
	credentials := must(newCredentials(&Profile{TokenFile: writeFile(directory, "token", "old\n")}))
	now := time.Now()
	for _, text := range []string{"new\n", ""} {
		writeFile(directory, "token", text)
		now = now.Add(2 * tokenAgeMax)
		is(t, "the token", credentials.tokenAt(now), "new")
	}
}

func TestAClientCertificateNeedsItsKey(t *testing.T) {
	certificate, key := selfSigned()
	for _, profile := range []Profile{{ClientCertificate: certificate}, {ClientKey: key}} {
		says(t, errorOf(profile.tls()), "must be set together")
	}
}

// pair binds TCP and UDP to the same port number.
func pair() (net.Listener, net.PacketConn) {
	for {
		tcp := must(net.Listen("tcp", "127.0.0.1:0"))
		// Another process may have this UDP port.
		if udp, err := net.ListenPacket("udp", tcp.Addr().String()); err == nil {
			return tcp, udp
		}
		_ = tcp.Close()
	}
}

// selfSigned returns a certificate for 127.0.0.1 and its key.
func selfSigned() (certificate, key string) {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	signed := must(x509.CreateCertificate(rand.Reader, template, template, public, private))
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})),
		string(pem.EncodeToMemory(
			&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(private))}))
}

func TestANewConnectionHasTheLastGoodCertificatesAndARefusalIsNamed(t *testing.T) {
	for _, transport := range []string{"http2", "http3"} {
		t.Run(transport, func(t *testing.T) {
			directory := t.TempDir()
			tcp, udp := pair()
			profile := &Profile{URL: "https://" + tcp.Addr().String(), Transport: transport}
			var current atomic.Pointer[tls.Config]
			// One certificate serves as the server's, the client's and their CA.
			renew := func() {
				certificate, key := selfSigned()
				profile.CA = writeFile(directory, "ca", certificate)
				profile.ClientCertificate, profile.ClientKey = writeFile(directory, "chain", certificate),
					writeFile(directory, "key", key)
				config := must(profile.tls())
				config.ClientAuth, config.ClientCAs, config.NextProtos = tls.RequireAndVerifyClientCert,
					config.RootCAs, []string{"h2"}
				current.Store(config)
			}
			renewHalf := func() {
				_, key := selfSigned()
				writeFile(directory, "key", key)
			}
			renew()
			config := &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config,
				error) {
				return current.Load(), nil
			}}
			overTCP, overUDP := &http.Server{Handler: new(admin).handler()},
				&http3.Server{Handler: new(admin).handler(), TLSConfig: config}
			go func() { _ = overTCP.Serve(tls.NewListener(tcp, config)) }()
			go func() { _ = overUDP.Serve(udp) }()
			t.Cleanup(func() { _, _, _ = overTCP.Close(), overUDP.Close(), udp.Close() })
			client := connected(t, profile)
			for _, change := range []func(){renew, renewHalf} {
				change()
				client.connection.abandon(client.connection.current)
				must(client.ListSchedules(t.Context(), ""))
			}
			refused := *profile
			refused.ClientCertificate, refused.ClientKey = selfSigned()
			says(t, errorOf(refused.Connect(t.Context())), "`client_certificate`")
		})
	}
}

func TestTheEnvironmentReplacesFieldsButNeverRedirectsTheDefaultToken(t *testing.T) {
	t.Chdir(t.TempDir())
	check(os.Mkdir("bbq-data", 0o700))
	writeFile("bbq-data", "client.toml", "url = 'https://default'\ntoken = 'admin'")
	writeFile(".", "named.toml", "url = 'https://named'\ntoken = 'own'")
	writeFile(".", "mesh.toml", "url = 'http://mesh'\nallow_plaintext = true")
	writeFile(".", "broken.toml", "token = secret")
	for settings, expected := range map[string]string{
		"BBQ_URL= ":                   "https://default admin",
		"BBQ_TOKEN= t ":               "https://default t",
		"BBQ_URL=https://a,https://b": "https://a,https://b ",
		"BBQ_PROFILE=named.toml;BBQ_URL=https://a": "https://a own",
		"BBQ_PROFILE=broken.toml":                  "BBQ_PROFILE: broken.toml: line 1",
		"BBQ_TRANSPORT=quic":                       "BBQ_TRANSPORT: ",
		"BBQ_DISCOVERY=yes":                        "BBQ_DISCOVERY: ",
		"BBQ_URL=a":                                "BBQ_URL: ",
		"BBQ_CA_FILE=missing":                      "BBQ_CA_FILE: ",
		"BBQ_CA_FILE=-----BEGIN secret":            "BBQ_CA_FILE: it must be the path",
		"BBQ_TOKEN=secret two":                     "BBQ_TOKEN: ",
		"BBQ_TOKEN=secret;BBQ_TOKEN_FILE=f":        "both BBQ_TOKEN and BBQ_TOKEN_FILE",

		"BBQ_ALLOW_PLAINTEXT=yes":                   "BBQ_ALLOW_PLAINTEXT: ",
		"BBQ_URL=http://a":                          "BBQ_URL: http://a would send",
		"BBQ_URL=http://a;BBQ_ALLOW_PLAINTEXT=true": "http://a ",
		"BBQ_PROFILE=mesh.toml;BBQ_URL=http://a":    "http://a ",
		"BBQ_PROFILE=mesh.toml;BBQ_CA_FILE=missing": "http://mesh ",
	} {
		for _, name := range []string{profileVariable, urlVariable, caVariable, tokenVariable,
			tokenFileVariable, transportVariable, discoveryVariable, plaintextVariable} {
			t.Setenv(name, "")
		}
		for setting := range strings.SplitSeq(settings, ";") {
			name, value, _ := strings.Cut(setting, "=")
			t.Setenv(name, value)
		}
		if profile, err := FindProfile(); err == nil && profile.URL+" "+profile.Token != expected {
			t.Error(settings, profile)
		} else if err != nil &&
			(!strings.HasPrefix(err.Error(), expected) || strings.Contains(err.Error(), "secret")) {
			t.Error(settings, err)
		}
	}
}

func TestOnlyATokenFileThatWasOnceAcceptedIsWaitedFor(t *testing.T) {
	logs, directory := logged(t), t.TempDir()
	profile := serverProfile
	profile.Token, profile.TokenFile = "", writeFile(directory, "token", "wrong")
	client := connected(t, &profile)
	use := func(token string) {
		writeFile(directory, "token", token)
		client.connection.credentials.readAt = time.Time{}
	}
	list := func() error { return errorOf(client.Admin.ListQueues(t.Context(), new(bbqv1.ListQueuesRequest))) }
	is(t, "the code", CodeOf(list()), connect.CodeUnauthenticated)
	use(serverProfile.Token)
	check(list())
	use("wrong")
	wait := background(t, list)
	until(t, "it warns", func() bool { return logs.lines("until their file is renewed") > 0 })
	writeFile(directory, "token", serverProfile.Token)
	check(wait())
}

func TestAMisplacedSecretIsNotEchoed(t *testing.T) {
	secret := strings.Repeat("s3cret", 8)
	for _, misplaced := range [][2]string{
		{tokenFileVariable, "bbq_0123456789ab_" + secret}, {tokenFileVariable, "eyJhbGciOiJ9.e30." + secret},
		{urlVariable, "https://user:" + secret + "@host"}, {urlVariable, "https://user:" + secret + ",/@host"},
	} {
		t.Setenv(urlVariable, nowhere)
		t.Setenv(tokenFileVariable, "")
		t.Setenv(misplaced[0], misplaced[1])
		_, err := FindProfile()
		if err == nil || strings.Contains(err.Error(), secret) ||
			!strings.Contains(err.Error(), "BBQ_TOKEN,") {
			t.Fatal(misplaced, err)
		}
	}
}

func TestATokenFileMayStartWithAByteOrderMark(t *testing.T) {
	if token, err := readToken(writeFile(t.TempDir(), "token", "\uFEFFt\r\n")); token != "t" {
		t.Fatal(token, err)
	}
}

func TestTheSchemesOfTheAddressesDecideWhetherTLSIsUsed(t *testing.T) {
	for urls, expected := range map[string]bool{
		"HTTPS://host": true, "http://127.0.0.1, https://host": true,
		"HTTP://127.0.0.1": false, "http://127.0.0.1/?next=https://host": false,
	} {
		is(t, urls, (&Profile{URL: urls}).usesTLS(), expected)
	}
}
