package bbq

// HTTP/2 connections, on net/http.

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// How long a connection may be quiet before it is pinged, and before the answer is overdue.
	tcpPingStandalone     = 3 * time.Second
	tcpPatienceStandalone = 10 * time.Second
	tcpPingCluster        = 450 * time.Millisecond
	tcpPatienceCluster    = 1500 * time.Millisecond
	// bufferedBytesPerSecond is the assumed speed of bytes that the peer has acknowledged. The peer may be a
	// proxy in front of a slow link, and the ping waits behind them.
	bufferedBytesPerSecond = 64 << 10
)

type http2Wire struct {
	conn *meteredConn
	// secure is nil in plaintext.
	secure  *tls.Conn
	client  *http.ClientConn
	silence tcpSilence
}

// dialHTTP2 connects in plaintext if config is nil. It uses no proxy.
func dialHTTP2(ctx context.Context, to netip.AddrPort, config *tls.Config, route route) (wire, error) {
	tcp, err := new(net.Dialer).DialTCP(ctx, "tcp", netip.AddrPort{}, to)
	if err != nil {
		return nil, err
	}
	limitUnsent(tcp)
	w := &http2Wire{conn: &meteredConn{Conn: tcp, tcp: tcp, closed: make(chan struct{})}}
	if err := w.start(ctx, config, route); err != nil {
		w.close()
		return nil, err
	}
	if w.silence.patience = tcpPatienceStandalone; route.isCluster {
		w.silence.patience = tcpPatienceCluster
	}
	return w, nil
}

func (w *http2Wire) start(ctx context.Context, config *tls.Config, route route) (err error) {
	var conn net.Conn = w.conn
	if config != nil {
		w.secure = tls.Client(conn, config)
		if err := w.secure.HandshakeContext(ctx); err != nil {
			return err
		}
		if conn = w.secure; w.secure.ConnectionState().NegotiatedProtocol != string(overHTTP2) {
			return errors.New("the server does not offer HTTP/2")
		}
	}
	dial := func(context.Context, string, string) (net.Conn, error) { return conn, nil }
	transport := &http.Transport{
		Protocols: new(http.Protocols),
		// net/http's ping timeout ignores progress, so tcpSilence decides instead.
		HTTP2:              &http.HTTP2Config{SendPingTimeout: tcpPingStandalone, PingTimeout: forever},
		DialContext:        dial,
		DialTLSContext:     dial,
		DisableCompression: true,
	}
	transport.Protocols.SetHTTP2(true)
	transport.Protocols.SetUnencryptedHTTP2(true)
	if route.isCluster {
		transport.HTTP2.SendPingTimeout = tcpPingCluster
	}
	w.client, err = transport.NewClientConn(ctx, route.to.Scheme, route.to.Host)
	return err
}

func (w *http2Wire) RoundTrip(request *http.Request) (*http.Response, error) {
	if w.client.Reserve() != nil {
		return nil, errUnusable
	}
	return w.client.RoundTrip(request)
}

func (w *http2Wire) heard() uint64         { return w.conn.read.Load() }
func (w *http2Wire) done() <-chan struct{} { return w.conn.closed }
func (w *http2Wire) close()                { _ = w.conn.Close() }

// cause returns the server's rejection of the client's certificate. In TLS 1.3 that comes after the
// handshake, and net/http may report only that the connection is closed.
func (w *http2Wire) cause() error {
	if w.close(); w.secure != nil {
		if _, err := w.secure.Read(make([]byte, 1)); isClientCertificateError(err) {
			return err
		}
	}
	return nil
}

func (w *http2Wire) isSilent() bool {
	now := tcpCounters{read: w.heard(), written: w.conn.written.Load()}
	now.acked = now.written - min(unacked(w.conn.tcp), now.written)
	return w.silence.sample(now)
}

// tcpCounters are the bytes of a connection so far.
type tcpCounters struct{ read, written, acked uint64 }

// tcpSilence measures for how long a connection has shown no life. Life is any received byte, or progress of
// an upload. A promptly acknowledged write is none, because the kernel of a frozen server does that too.
type tcpSilence struct {
	patience time.Duration
	last     tcpCounters
	// ackedAtRead is the acked counter when a byte was last received.
	ackedAtRead uint64
	quiet       time.Duration
}

// sample reports whether an answer is overdue.
func (s *tcpSilence) sample(now tcpCounters) bool {
	now.acked = max(now.acked, s.last.acked)
	switch {
	case now.read > s.last.read:
		s.quiet, s.ackedAtRead = 0, now.acked
	case now.acked > s.last.acked && now.acked < s.last.written:
		s.quiet = 0
	default:
		s.quiet += watchInterval
	}
	s.last = now
	buffered := time.Duration(now.acked-s.ackedAtRead) * time.Second / bufferedBytesPerSecond
	return s.quiet >= min(s.patience+buffered, tcpPatienceStandalone)
}

// meteredConn counts the bytes of a TCP connection, and tells when it is closed.
type meteredConn struct {
	net.Conn
	tcp           *net.TCPConn
	read, written atomic.Uint64
	closed        chan struct{}
	once          sync.Once
}

func (c *meteredConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.read.Add(uint64(count))
	return count, err
}

func (c *meteredConn) Write(buffer []byte) (int, error) {
	count, err := c.Conn.Write(buffer)
	c.written.Add(uint64(count))
	return count, err
}

func (c *meteredConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}
