package bbq

// Opening one HTTP/2 or HTTP/3 connection, and explaining why that failed. Names are resolved and certificates
// are read anew for each one. No proxy is used.

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"

	"bbq.internal/client/h3"
)

// The values of [Profile.Transport].
const (
	transportAuto  = "auto"
	transportHTTP2 = "http2"
	transportHTTP3 = "http3"
)

const (
	// handshakeTimeout bounds one attempt to connect.
	handshakeTimeout = 5 * time.Second
	// UDP does not report a closed port, so a QUIC handshake gets quicTimeout, or only quicFallbackTimeout if
	// there is another IP address or transport to try.
	quicTimeout         = 3 * time.Second
	quicFallbackTimeout = time.Second
	// Together these end a silent HTTP/2 connection within 10 s.
	pingInterval = 4 * time.Second
	pingTimeout  = 5 * time.Second
	// probeHeader lets a proxy in front of several clusters answer a request itself.
	probeHeader = "Bbq-Probe"
	alpnHTTP2   = "h2"
)

var (
	errNotSent            = errors.New("the connection accepts no more calls")
	errNoHTTP2            = errors.New("the server does not offer HTTP/2")
	errCertificateRefused = errors.New("the server refused the profile's `client_certificate`: " +
		"it may be missing, expired, revoked or from another authority")
)

// conn is an HTTP/2 or HTTP/3 connection.
type conn interface {
	// RoundTrip returns errNotSent if the server certainly has not processed the request.
	http.RoundTripper
	// isUsable reports whether the library would accept another call.
	isUsable() bool
	// close ends all calls. It returns the error that had ended the connection before, if there is one.
	close() error
}

// dial connects to one node over one transport.
func dial(ctx context.Context, credentials *credentials, to *url.URL, transport string) (conn, *Error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	var wantsCertificate atomic.Bool
	config := credentials.tls(to.Hostname())
	config.GetClientCertificate = func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		wantsCertificate.Store(true)
		if len(config.Certificates) > 0 && request.SupportsCertificate(&config.Certificates[0]) == nil {
			return &config.Certificates[0], nil
		}
		return new(tls.Certificate), nil
	}
	var opened conn
	var err error
	switch {
	case transport == transportHTTP2:
		opened, err = dialHTTP2(ctx, to, config)
	case credentials.profile.Transport == transportHTTP3:
		opened, err = dialHTTP3(ctx, to, config, quicTimeout)
	default:
		opened, err = dialHTTP3(ctx, to, config, quicFallbackTimeout)
	}
	if err == nil && wantsCertificate.Load() {
		err = probe(ctx, opened, to)
	}
	if err == nil {
		return opened, nil
	}
	if wantsCertificate.Load() && isTLSAlert(err) {
		err = fmt.Errorf("%w; %w", err, errCertificateRefused)
	}
	return nil, unreachable(to, transport, err)
}

// probe waits for any response, because in TLS 1.3 the server refuses a certificate only after the client's
// handshake. It closes the connection if none comes.
func probe(ctx context.Context, opened conn, to *url.URL) error {
	request := &http.Request{Method: http.MethodGet, URL: to.JoinPath("/"),
		Header: http.Header{probeHeader: {"1"}}}
	response, err := opened.RoundTrip(request.WithContext(ctx))
	if err == nil {
		_ = response.Body.Close()
		return nil
	}
	if cause := opened.close(); isTLSAlert(cause) {
		return cause
	}
	return err
}

// isTLSAlert reports whether the server has aborted the TLS handshake.
func isTLSAlert(err error) bool {
	if closed, ok := errors.AsType[*quic.TransportError](err); ok {
		return closed.Remote && closed.ErrorCode.IsCryptoError()
	}
	failed, ok := errors.AsType[*net.OpError](err)
	return ok && failed.Op == "remote error"
}

// unreachable converts a failure to connect to an *Error with a remedy.
func unreachable(to *url.URL, transport string, cause error) *Error {
	problem, kind := cause.Error(), serverDown
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](cause)
	_, isNotTLS := errors.AsType[tls.RecordHeaderError](cause)
	network, isNetwork := errors.AsType[net.Error](cause)
	switch isTimeout := isNetwork && network.Timeout(); {
	case isUntrusted:
		kind = misconfigured
		problem += "; the profile's `ca` (or BBQ_CA_FILE) did not sign this server's certificate, " +
			"or the certificate does not name this host"
	case isNotTLS, errors.Is(cause, errNoHTTP2), errors.Is(cause, errCertificateRefused):
		kind = misconfigured
	case errors.Is(cause, syscall.ECONNREFUSED):
		problem += "; is the server running? start it with `bbq serve`"
	case isTimeout && transport == transportHTTP3:
		problem = "no answer over UDP; is the server running and reachable? if UDP is blocked, " +
			"the transports auto and http2 use TCP"
	case isTimeout:
		problem += "; is the server running and reachable?"
	}
	failure := transportFailure(kind, "cannot reach "+to.String()+": "+problem, cause)
	failure.unprocessed = true
	return failure
}

type http2Conn struct {
	client *http.ClientConn
	// socket is a *tls.Conn, except in plaintext.
	socket net.Conn
}

func dialHTTP2(ctx context.Context, to *url.URL, config *tls.Config) (conn, error) {
	socket, err := new(net.Dialer).DialContext(ctx, "tcp", to.Host)
	if err != nil {
		return nil, err
	}
	if to.Scheme == "https" {
		config.NextProtos = []string{alpnHTTP2}
		secure := tls.Client(socket, config)
		socket, err = secure, secure.HandshakeContext(ctx)
		if err == nil && secure.ConnectionState().NegotiatedProtocol != alpnHTTP2 {
			err = errNoHTTP2
		}
	}
	c := &http2Conn{socket: socket}
	if err == nil {
		dialed := func(context.Context, string, string) (net.Conn, error) { return socket, nil }
		transport := &http.Transport{DialContext: dialed, DialTLSContext: dialed, DisableCompression: true,
			HTTP2:     &http.HTTP2Config{SendPingTimeout: pingInterval, PingTimeout: pingTimeout},
			Protocols: new(http.Protocols)}
		transport.Protocols.SetHTTP2(true)
		transport.Protocols.SetUnencryptedHTTP2(true)
		c.client, err = transport.NewClientConn(ctx, to.Scheme, to.Host)
	}
	if err != nil {
		_ = socket.Close()
		return nil, err
	}
	return c, nil
}

func (c *http2Conn) RoundTrip(request *http.Request) (*http.Response, error) {
	if c.client.Reserve() != nil {
		return nil, errNotSent
	}
	return c.client.RoundTrip(request)
}

// isUsable is false after GOAWAY, and at the server's limit of concurrent calls. Available alone is positive for
// a closed connection that has never had a call.
func (c *http2Conn) isUsable() bool { return c.client.Err() == nil && c.client.Available() > 0 }

func (c *http2Conn) close() error {
	_ = c.client.Close()
	secure, isSecure := c.socket.(*tls.Conn)
	if !isSecure {
		return nil
	}
	// The HTTP/2 library may report only that the connection is closed. crypto/tls remembers why.
	_, err := secure.Read(make([]byte, 1))
	return err
}

type http3Conn struct {
	quic   *quic.Conn
	client *http3.ClientConn
}

// dialHTTP3 tries the name's IP addresses in turn, IPv4 first as quic-go does. The last one gets lastTimeout.
func dialHTTP3(
	ctx context.Context, to *url.URL, config *tls.Config, lastTimeout time.Duration,
) (conn, error) {
	config.NextProtos = []string{http3.NextProtoH3}
	port, err := net.LookupPort("udp", to.Port())
	if err != nil {
		return nil, err
	}
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, to.Hostname())
	slices.SortStableFunc(ips, func(a, b net.IPAddr) int {
		return cmp.Compare(len(b.IP.To4()), len(a.IP.To4()))
	})
	for i, ip := range ips {
		timeout := quicFallbackTimeout
		if i == len(ips)-1 {
			timeout = lastTimeout
		}
		var opened *quic.Conn
		opened, err = dialQUIC(ctx, &net.UDPAddr{IP: ip.IP, Zone: ip.Zone, Port: port}, config, timeout)
		if err == nil {
			return &http3Conn{opened, h3.NewTransport(config).NewClientConn(opened)}, nil
		}
		if closed, ok := errors.AsType[*quic.TransportError](err); ok && closed.ErrorCode.IsCryptoError() {
			// The server is there. The silence of another address would hide this error.
			break
		}
	}
	return nil, err
}

// dialQUIC connects from a socket that is closed with the connection.
func dialQUIC(
	ctx context.Context, to *net.UDPAddr, config *tls.Config, timeout time.Duration,
) (*quic.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return quic.DialAddr(ctx, to.String(), config, h3.QUICConfig())
}

func (c *http3Conn) RoundTrip(request *http.Request) (*http.Response, error) {
	// After GOAWAY, quic-go fails before it writes the headers. It has no public error for that.
	var isSent atomic.Bool
	trace := &httptrace.ClientTrace{WroteHeaders: func() { isSent.Store(true) }}
	ctx := httptrace.WithClientTrace(request.Context(), trace)
	response, err := c.client.RoundTrip(request.WithContext(ctx))
	if err == nil || ctx.Err() != nil {
		return response, err
	}
	reset, isReset := errors.AsType[*http3.Error](err)
	if !isSent.Load() || (isReset && reset.ErrorCode == http3.ErrCodeRequestRejected) {
		return nil, fmt.Errorf("%w: %w", errNotSent, err)
	}
	return nil, err
}

func (c *http3Conn) isUsable() bool { return c.quic.Context().Err() == nil }

func (c *http3Conn) close() error {
	_ = c.quic.CloseWithError(quic.ApplicationErrorCode(http3.ErrCodeNoError), "")
	return context.Cause(c.quic.Context())
}
