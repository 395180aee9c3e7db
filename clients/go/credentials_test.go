package bbq

import (
	"context"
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

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go/http3"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func writeFile(directory, name, text string) string {
	path := filepath.Join(directory, name)
	return must(path, os.WriteFile(path, []byte(text), 0o600))
}

// recordingAuthorization returns a handler that stores the authorization header of the last call.
func recordingAuthorization(authorization *atomic.Value) http.Handler {
	handler := newServer().handler()
	return http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		authorization.Store(request.Header.Get("Authorization"))
		handler.ServeHTTP(response, request)
	})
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
	var sent atomic.Value
	directory := t.TempDir()
	writeFile(directory, "token", "old\n")
	client := connected(t, must(LoadProfile(writeFile(directory, "client.toml",
		"token_file = 'token'\nurl = '"+listening(t, recordingAuthorization(&sent))+"'"))))
	for _, text := range []string{"new\n", ""} {
		writeFile(directory, "token", text)
		client.connection.credentials.readAt = time.Now().Add(-2 * tokenAgeMax)
		if _, err := client.Publish(t.Context(), "q", Message{}); err != nil || sent.Load() != "Bearer new" {
			t.Fatal(sent.Load(), err)
		}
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

func TestANewConnectionHasTheLastGoodCertificates(t *testing.T) {
	for _, transport := range []string{"http2", "http3"} {
		t.Run(transport, func(t *testing.T) {
			directory := t.TempDir()
			tcp, udp := pair(t)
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
			var sent atomic.Value
			config := &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config,
				error) {
				return current.Load(), nil
			}}
			overTCP, overUDP := &http.Server{Handler: recordingAuthorization(&sent)},
				&http3.Server{Handler: recordingAuthorization(&sent), TLSConfig: config}
			go func() { _ = overTCP.Serve(tls.NewListener(tcp, config)) }()
			go func() { _ = overUDP.Serve(udp) }()
			t.Cleanup(func() { _, _, _ = overTCP.Close(), overUDP.Close(), udp.Close() })
			client := connected(t, profile)
			for _, change := range []func(){renew, renewHalf} {
				change()
				client.connection.retire(must(client.connection.connect(t.Context())))
				if _, err := client.Publish(t.Context(), "q", Message{}); err != nil || sent.Load() != "" {
					t.Fatal(sent.Load(), err)
				}
			}
		})
	}
}

func TestTheEnvironmentReplacesFieldsButNeverRedirectsTheDefaultToken(t *testing.T) {
	t.Chdir(t.TempDir())
	must(0, os.Mkdir("bbq-data", 0o700))
	writeFile("bbq-data", "client.toml", "url = 'https://default'\ntoken = 'admin'")
	writeFile(".", "named.toml", "url = 'https://named'\ntoken = 'own'")
	writeFile(".", "broken.toml", "token = secret")
	for settings, expected := range map[string]string{
		"BBQ_URL= ":                                "https://default admin",
		"BBQ_TOKEN= t ":                            "https://default t",
		"BBQ_URL=https://a,https://b":              "https://a,https://b ",
		"BBQ_PROFILE=named.toml;BBQ_URL=https://a": "https://a own",
		"BBQ_PROFILE=broken.toml":                  "BBQ_PROFILE: broken.toml: line 1",
		"BBQ_URL=a":                                "BBQ_URL: ",
		"BBQ_CA_FILE=missing":                      "BBQ_CA_FILE: ",
		"BBQ_CA_FILE=-----BEGIN secret":            "BBQ_CA_FILE: it must be the path",
		"BBQ_TOKEN=secret two":                     "BBQ_TOKEN: ",
		"BBQ_TOKEN=secret;BBQ_TOKEN_FILE=f":        "both BBQ_TOKEN and BBQ_TOKEN_FILE",
	} {
		for _, name := range []string{profileVariable, urlVariable, caVariable, tokenVariable,
			tokenFileVariable} {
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
	var valid atomic.Value
	logs, server, directory := logged(t), newServer(), t.TempDir()
	server.onPublish = func(ctx context.Context, _ []*bbqv1.Message) error {
		call, _ := connect.CallInfoForHandlerContext(ctx)
		if call.RequestHeader().Get("Authorization") != valid.Load() {
			return rejection(connect.CodeUnauthenticated, "BAD_TOKEN")
		}
		return nil
	}
	client := connected(t,
		&Profile{URL: listening(t, server.handler()), TokenFile: writeFile(directory, "token", "old")})
	publish := func() error {
		_, err := client.Publish(t.Context(), "q", Message{})
		return err
	}
	if err := publish(); CodeOf(err) != connect.CodeUnauthenticated || len(server.calls) != 1 {
		t.Fatal(err)
	}
	valid.Store("Bearer old")
	must(0, publish())
	valid.Store("Bearer new")
	ended := make(chan error, 1)
	go func() { ended <- publish() }()
	until(t, "it warns", func() bool { return logs.lines("until their file is renewed") > 0 })
	writeFile(directory, "token", "new")
	must(0, <-ended)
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
