package bbq

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect"
	"golang.org/x/net/http2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestPlaintextIsAllowedOnlyOnLoopback(t *testing.T) {
	for _, url := range []string{"http://example.com", "http://10.0.0.1:6789",
		"http://127.0.0.1.example.com"} {
		if _, err := (&Profile{URL: url, Token: "secret"}).Connect(t.Context()); err == nil ||
			!strings.Contains(err.Error(), "in the clear") {
			t.Fatal(url, err)
		}
	}
	for _, url := range []string{"http://127.0.0.1:1", "http://localhost", "http://[::1]:1",
		"http://127.1.2.3"} {
		if _, err := (&Profile{URL: url}).addresses(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestConnectFailsWithoutAServer(t *testing.T) {
	for _, transport := range []string{"http2", "auto"} {
		_, err := dualStack(t,
			&Profile{URL: "https://127.0.0.1:1", Transport: transport}).connect(t.Context())
		own, ok := errors.AsType[*Error](err)
		if !ok || own.Code != connect.CodeUnavailable || !own.Unprocessed() ||
			!strings.Contains(own.Message, "is the server running") {
			t.Fatal(transport, err)
		}
	}
}

func TestAProgramMayStartBeforeItsServer(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := listener.Addr().String()
	_ = listener.Close()
	logs, ended := logged(t), make(chan error, 1)
	go func() {
		client, err := (&Profile{URL: "http://" + address}).Connect(t.Context())
		if err == nil {
			err = client.Close()
		}
		ended <- err
	}()
	until(t, "it is told", func() bool { return logs.lines("is the server running") == 1 })
	if listener, err = net.Listen("tcp", address); err != nil {
		t.Fatal(err)
	}
	over := httptest.NewUnstartedServer(newServer().handler())
	_ = over.Listener.Close()
	over.Listener = listener
	over.Config.Protocols = new(http.Protocols)
	over.Config.Protocols.SetUnencryptedHTTP2(true)
	over.Start()
	defer over.Close()
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
}

func TestConnectErrorNamesTheCause(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := (&Profile{URL: "http://127.0.0.1:1"}).Connect(ctx)
	if CodeOf(err) != connect.CodeUnavailable || !strings.Contains(err.Error(), "is the server running") {
		t.Fatal(err)
	}
}

func TestAnUntrustedServerCertificateIsAPermanentError(t *testing.T) {
	profile, serveHTTP3 := newServer().serveTLS(t)
	t.Cleanup(serveHTTP3())
	// Without `ca`, the system's roots are used.
	profile.CA = ""
	for _, transport := range []string{"http2", "http3", "auto"} {
		profile.Transport = transport
		since := time.Now()
		_, err := profile.Connect(t.Context())
		own, ok := errors.AsType[*Error](err)
		if !ok || !own.permanent || !strings.Contains(own.Message, "the profile's `ca`") {
			t.Fatal(transport, err)
		}
		if took := time.Since(since); took > bound {
			t.Fatal(transport, took)
		}
	}
}

func TestARefusedStreamIsRetried(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()
	var requests atomic.Int32
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go refuse(conn, func() http2.ErrCode {
				if requests.Add(1) < 3 {
					return http2.ErrCodeRefusedStream
				}
				return http2.ErrCodeInternal
			})
		}
	}()
	connection := dualStack(t, &Profile{URL: "http://" + listener.Addr().String()})
	client := newClient(connection)
	t.Cleanup(func() { _ = client.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	// Without a sequence number, it is retried only while it was certainly not processed.
	_, err = client.Queues.Publish(ctx, &bbqv1.PublishRequest{})
	own, ok := errors.AsType[*Error](err)
	if !ok || own.Unprocessed() || requests.Load() != 3 {
		t.Fatal(requests.Load(), err)
	}
}

func TestOnlyTheProbeHasTheHeaderThatAProxyAnswers(t *testing.T) {
	server := newServer().handler()
	url := listening(t, http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if isMarked := request.Header.Get("bbq-probe") != ""; isMarked != (request.URL.Path == "/") {
			t.Errorf("%s has the header: %t", request.URL.Path, isMarked)
		}
		server.ServeHTTP(response, request)
	}))
	client := connected(t, &Profile{URL: url})
	if _, err := client.Queues.Publish(t.Context(), &bbqv1.PublishRequest{}); err != nil {
		t.Fatal(err)
	}
}

// refuse answers the first request on a connection, which is the probe, and resets all others.
func refuse(conn net.Conn, with func() http2.ErrCode) {
	defer func() { _ = conn.Close() }()
	if _, err := io.CopyN(io.Discard, conn, int64(len(http2.ClientPreface))); err != nil {
		return
	}
	framer := http2.NewFramer(conn, conn)
	_ = framer.WriteSettings()
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		if frame, ok := frame.(*http2.SettingsFrame); ok && !frame.IsAck() {
			_ = framer.WriteSettingsAck()
		}
		if frame.Header().StreamID == 1 {
			// 0x88 is ":status: 200" in HPACK's static table.
			_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x88},
				EndStream: true, EndHeaders: true})
		} else if frame.Header().Flags.Has(http2.FlagDataEndStream) && frame.Header().StreamID != 0 {
			_ = framer.WriteRSTStream(frame.Header().StreamID, with())
		}
	}
}

func TestARefusedStreamIsUnprocessed(t *testing.T) {
	for code, unprocessed := range map[string]bool{"REFUSED_STREAM": true, "INTERNAL_ERROR": false} {
		reset := connect.NewError(connect.CodeUnavailable,
			errors.New("stream error: stream ID 3; "+code+"; received from peer"))
		if own := toError(t.Context(), reset); own.Unprocessed() != unprocessed {
			t.Fatal(code, own)
		}
	}
}

// dualStack returns a connection that may use HTTP/3 or HTTP/2.
func dualStack(t *testing.T, profile *Profile) *connection {
	t.Helper()
	connection, err := newConnection(profile)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(connection.close)
	return connection
}

// overUDP reports whether the connection is HTTP/3; HTTP/2 is tried after the head start.
func (c *connection) overUDP(t *testing.T, headStart time.Duration) bool {
	t.Helper()
	c.headStart = headStart
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	link, err := c.connect(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return link.protocol == overHTTP3
}

func TestHTTP2IsKeptNoLongerThanItsConnection(t *testing.T) {
	profile, serveHTTP3 := newServer().serveTLS(t)
	connection := dualStack(t, profile)
	connection.upgradeDelay = time.Hour
	if connection.overUDP(t, 0) {
		t.Fatal("connected over HTTP/3, which the server does not offer")
	}
	t.Cleanup(serveHTTP3())
	if connection.overUDP(t, bound) {
		t.Fatal("the HTTP/2 connection was replaced while alive")
	}
	must(connection.connect(t.Context())).close()
	if !connection.overUDP(t, bound) {
		t.Fatal("HTTP/2 is kept for ever")
	}
}

func TestHTTP2TakesOverWhenHTTP3IsLost(t *testing.T) {
	profile, serveHTTP3 := newServer().serveTLS(t)
	stop := serveHTTP3()
	connection := dualStack(t, profile)
	if !connection.overUDP(t, bound) {
		t.Fatal("HTTP/3 was not preferred")
	}
	link := must(connection.connect(t.Context()))
	stop()
	until(t, "the connection is gone", link.isClosed)
	if connection.overUDP(t, 0) {
		t.Fatal("connected over HTTP/3, which the server no longer offers")
	}
}

func TestFailedAttemptsChooseNoLink(t *testing.T) {
	// A closed port outside the ephemeral range, so that no other test gets it.
	connection := dualStack(t, &Profile{URL: "https://127.0.0.1:1"})
	if link, err := connection.connect(t.Context()); err == nil || connection.current != nil {
		t.Fatal(link, err)
	}
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := connection.connect(canceled); err == nil {
		t.Fatal("connect succeeded with a cancelled context")
	}
	if connection.current != nil {
		t.Fatal("a failed attempt chose a link")
	}
}

func TestACancelledCallerDoesNotEndTheSharedAttempt(t *testing.T) {
	profile, _ := newServer().serveTLS(t)
	connection := dualStack(t, profile)
	connection.headStart = 0
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	_, left := connection.connect(canceled)
	link, err := connection.connect(t.Context())
	if left == nil || err != nil || link.protocol != overHTTP2 {
		t.Fatal(left, err)
	}
}

func TestOnlyAProfileThatForcesHTTP3IsAdvisedToUseAuto(t *testing.T) {
	route := route{to: &url.URL{Host: "a"}, protocol: overHTTP3}
	for transport, isAdvised := range map[string]bool{"": false, "auto": false, "http3": true} {
		message := (&dialer{transport: transport}).unreachable(route, context.DeadlineExceeded).Message
		if strings.Contains(message, "auto") != isAdvised {
			t.Error(transport, message)
		}
	}
}
