package bbq

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
)

const (
	// The timeout of one connection attempt.
	connectTimeout = 5 * time.Second
	// How long a connection attempt runs before the next protocol or node is tried in parallel.
	headStart = 300 * time.Millisecond
	// How long HTTP/3 may still take after HTTP/2 has failed. A running server responds well within it.
	http3Grace = time.Second
	// How long a standalone server may be silent before its connection is considered dead.
	idleTimeoutStandalone = 10 * time.Second
	// The same for a node of a cluster. It is shorter because another node can take over.
	idleTimeoutCluster = 1500 * time.Millisecond
)

// node is the server at one address, reached over HTTP/3 or HTTP/2.
type node struct {
	address      string
	to           *url.URL
	idleTimeout  time.Duration
	http3, http2 *link
	// headStart is how long links[0] may take before links[1] is tried in parallel.
	headStart time.Duration
	// links are the protocols that the profile allows, in order of preference.
	links []*link
}

// noDialKey marks the context of a request that must not redial a lost node, because another node of the
// cluster may connect sooner.
type noDialKey struct{}

var errLost = dialError{errors.New("the connection was lost")}

// link is the HTTP/2 or HTTP/3 transport to one node.
type link struct {
	http.RoundTripper
	to      *url.URL
	network string
	alive   func() bool
	// closeIdle closes the connections without requests in flight.
	closeIdle func()
}

func newNode(address *url.URL, transport string, credentials *credentials, idleTimeout time.Duration) *node {
	n := &node{
		address:     address.String(),
		to:          address,
		idleTimeout: idleTimeout,
		http3:       newHTTP3(address, credentials, idleTimeout),
		http2:       newHTTP2(address, credentials, idleTimeout),
		headStart:   headStart,
	}
	switch {
	case transport == "http2" || address.Scheme == "http":
		n.links = []*link{n.http2}
	case transport == "http3":
		n.links = []*link{n.http3}
	default:
		n.links = []*link{n.http3, n.http2}
	}
	return n
}

func newHTTP3(to *url.URL, credentials *credentials, idleTimeout time.Duration) *link {
	var last atomic.Pointer[quic.Conn]
	transport := &http3.Transport{
		QUICConfig: &quic.Config{
			HandshakeIdleTimeout: min(connectTimeout, idleTimeout),
			KeepAlivePeriod:      idleTimeout * 3 / 10,
			MaxIdleTimeout:       idleTimeout,
		},
		Dial: func(ctx context.Context, addr string, _ *tls.Config, config *quic.Config) (*quic.Conn, error) {
			if ctx.Value(noDialKey{}) != nil {
				return nil, errLost
			}
			conn, err := quic.DialAddr(ctx, addr, credentials.tls(to.Hostname(), http3.NextProtoH3), config)
			if err != nil {
				return nil, dialError{err}
			}
			last.Store(conn)
			return conn, nil
		},
		DisableCompression: true,
	}
	alive := func() bool {
		conn := last.Load()
		return conn != nil && conn.Context().Err() == nil
	}
	return &link{transport, to, "UDP", alive, transport.CloseIdleConnections}
}

func newHTTP2(to *url.URL, credentials *credentials, idleTimeout time.Duration) *link {
	dialer := &net.Dialer{Timeout: connectTimeout}
	protocols := new(http.Protocols)
	protocols.SetHTTP2(true)
	protocols.SetUnencryptedHTTP2(true)
	var open atomic.Int64
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		if ctx.Value(noDialKey{}) != nil {
			return nil, errLost
		}
		conn, err := dialer.DialContext(ctx, network, addr)
		if err != nil {
			return nil, dialError{err}
		}
		open.Add(1)
		return &countedConn{Conn: conn, open: &open}, nil
	}
	transport := &http.Transport{
		Protocols: protocols,
		HTTP2: &http.HTTP2Config{SendPingTimeout: idleTimeout * 3 / 10,
			PingTimeout: idleTimeout * 7 / 10},
		DialContext: dial,
		DialTLSContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := dial(ctx, network, addr)
			if err != nil {
				return nil, err
			}
			ctx, cancel := context.WithTimeout(ctx, connectTimeout)
			defer cancel()
			secure := tls.Client(conn, credentials.tls(to.Hostname(), "h2"))
			if err := secure.HandshakeContext(ctx); err != nil {
				_ = conn.Close()
				return nil, dialError{err}
			}
			return secure, nil
		},
		DisableCompression: true,
	}
	return &link{transport, to, "TCP", func() bool { return open.Load() > 0 }, transport.CloseIdleConnections}
}

// countedConn decrements open when it is closed.
type countedConn struct {
	net.Conn
	open *atomic.Int64
	once sync.Once
}

func (c *countedConn) Close() error {
	c.once.Do(func() { c.open.Add(-1) })
	return c.Conn.Close()
}

// race returns the first of the node's links that connects. The preferred one gets a head start.
func (n *node) race(ctx context.Context) (*link, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		link *link
		err  error
	}
	results := make(chan result, len(n.links))
	waiting, running := n.links, 0
	start := func() {
		if len(waiting) > 0 {
			link := waiting[0]
			waiting = waiting[1:]
			running++
			go func() { results <- result{link, n.probe(ctx, link)} }()
		}
	}
	start()
	head := time.After(n.headStart)
	var last <-chan time.Time
	var failed error
	for {
		select {
		case result := <-results:
			if result.err == nil {
				return result.link, nil
			}
			running--
			// Prefer TCP's error: it reports a closed port, whereas UDP only times out.
			if failed == nil || result.link == n.http2 {
				failed = result.err
			}
			if result.link == n.http2 {
				last = time.After(http3Grace)
			}
			start()
			if running == 0 {
				return nil, failed
			}
		case <-head:
			start()
		case <-last:
			return nil, failed
		case <-ctx.Done():
			return nil, errClientClosed
		}
	}
}

// probe connects by sending a request. Any response counts as success.
func (n *node) probe(ctx context.Context, link *link) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, n.address+"/", nil)
	if err != nil {
		return err
	}
	response, err := link.RoundTrip(request)
	if err != nil {
		return n.unreachable(link, err)
	}
	return response.Body.Close()
}

// unreachable converts a failed connection attempt to an *Error with a remedy.
func (n *node) unreachable(link *link, cause error) error {
	problem, hint := cause.Error(), ""
	switch {
	case isClientCertificateError(cause):
		hint = clientCertificateHint
	case isCertificateError(cause):
		hint = "; the profile's `ca` did not sign this server's certificate, " +
			"or the certificate does not name this host"
	case strings.Contains(problem, "refused"):
		hint = "; is the server running? start it with `bbq serve`"
	case isTimeout(cause):
		problem = "no answer over " + link.network + " within " + connectTimeout.String()
		if link == n.http3 {
			hint = "; is UDP blocked? transport = \"auto\" in the profile falls back to HTTP/2"
		}
	}
	return &Error{
		Code:        connect.CodeUnavailable,
		Message:     "cannot reach " + n.address + ": " + problem + hint,
		unprocessed: true,
		permanent:   isCertificateError(cause),
		cause:       cause,
	}
}

// isCertificateError reports whether TLS rejected the server's or the client's certificate.
func isCertificateError(err error) bool {
	_, verification := errors.AsType[*tls.CertificateVerificationError](err)
	return verification || strings.Contains(strings.ToLower(err.Error()), "certificate")
}

const clientCertificateHint = "; the server refused the profile's `client_certificate`: " +
	"it may be missing, expired, revoked or from another authority"

// isClientCertificateError reports whether the server rejected the client's certificate.
func isClientCertificateError(err error) bool {
	if closed, ok := errors.AsType[*quic.TransportError](err); ok {
		return closed.Remote && isCertificateError(closed)
	}
	// crypto/tls has no public type for an alert that it receives.
	return err != nil && strings.Contains(err.Error(), "remote error: tls:") && isCertificateError(err)
}

func isTimeout(err error) bool {
	timeout, ok := errors.AsType[interface {
		error
		Timeout() bool
	}](err)
	return errors.Is(err, context.DeadlineExceeded) || (ok && timeout.Timeout())
}

// closeIdle closes the idle connections of all links but one.
func (n *node) closeIdle(except *link) {
	for _, link := range n.links {
		if link != except {
			link.closeIdle()
		}
	}
}

func (n *node) close() error {
	n.http2.closeIdle()
	if transport, ok := n.http3.RoundTripper.(*http3.Transport); ok {
		return transport.Close()
	}
	return nil
}
