package bbq

// Finding the server. One attempt races the nodes of a cluster, for each node its protocols, and for each
// protocol the node's addresses (RFC 8305). Names are resolved anew for every attempt.

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go"
)

const (
	// connectTimeout bounds the handshake with one address.
	connectTimeout = 5 * time.Second
	// headStart is how long a node, protocol or address is tried before the next one starts beside it.
	headStart = 300 * time.Millisecond
)

// protocol is an ALPN identifier.
type protocol string

const (
	overHTTP3 protocol = "h3"
	overHTTP2 protocol = "h2"
)

// dialer opens links.
type dialer struct {
	credentials *credentials
	// transport is the profile's setting.
	transport string
	headStart time.Duration
	resolve   func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// protocols returns those that the profile allows for a node, the preferred one first.
func (d *dialer) protocols(to *url.URL) []protocol {
	switch {
	case d.transport == "http2" || to.Scheme == "http":
		return []protocol{overHTTP2}
	case d.transport == "http3":
		return []protocol{overHTTP3}
	default:
		return []protocol{overHTTP3, overHTTP2}
	}
}

// dialAny returns the first link to any of the nodes, or nil. It may call failed concurrently.
func (d *dialer) dialAny(ctx context.Context, nodes []*url.URL, isCluster bool, failed func(*Error)) *link {
	return race(ctx, d.headStart, nodes, func(ctx context.Context, to *url.URL) *link {
		return race(ctx, d.headStart, d.protocols(to), func(ctx context.Context, protocol protocol) *link {
			return d.dial(ctx, route{to, protocol, isCluster}, failed)
		})
	})
}

// dial returns the first link to any address of one node, or nil.
func (d *dialer) dial(ctx context.Context, route route, failed func(*Error)) *link {
	addresses, err := d.addresses(ctx, route.to)
	if err != nil && ctx.Err() == nil {
		failed(d.unreachable(route, err))
	}
	return race(ctx, d.headStart, addresses, func(ctx context.Context, address netip.AddrPort) *link {
		link, err := d.dialAddress(ctx, route, address)
		if err != nil && ctx.Err() == nil {
			failed(d.unreachable(route, err))
		}
		return link
	})
}

// addresses resolves a node's name, and alternates between the address families (RFC 8305, section 4).
func (d *dialer) addresses(ctx context.Context, to *url.URL) ([]netip.AddrPort, error) {
	port, err := strconv.ParseUint(to.Port(), 10, 16)
	if err != nil {
		return nil, err
	}
	// The resolver would drop the zone of a literal.
	if literal, err := netip.ParseAddr(to.Hostname()); err == nil {
		return []netip.AddrPort{netip.AddrPortFrom(literal.Unmap(), uint16(port))}, nil
	}
	found, err := d.resolve(ctx, "ip", to.Hostname())
	var first, other, all []netip.AddrPort
	for _, ip := range found {
		address := netip.AddrPortFrom(ip.Unmap(), uint16(port))
		if ip.Unmap().Is4() == found[0].Unmap().Is4() {
			first = append(first, address)
		} else {
			other = append(other, address)
		}
	}
	for len(first)+len(other) > 0 {
		if len(first) > 0 {
			all, first = append(all, first[0]), first[1:]
		}
		first, other = other, first
	}
	return all, err
}

// probeHeader lets a proxy in front of several clusters answer a probe itself, so that one cluster which
// hangs does not keep the client from the others.
const probeHeader = "bbq-probe"

// dialAddress connects and sends a request, because only a response shows that the server has accepted the
// client's certificate. Any response will do.
func (d *dialer) dialAddress(ctx context.Context, route route, address netip.AddrPort) (*link, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, route.to.String()+"/", nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set(probeHeader, "1")
	var config *tls.Config
	if route.to.Scheme == "https" {
		config = d.credentials.tls(route.to.Hostname(), string(route.protocol))
	}
	dial := dialHTTP2
	if route.protocol == overHTTP3 {
		dial = dialHTTP3
	}
	wire, err := dial(ctx, address, config, route)
	if err != nil {
		return nil, err
	}
	response, err := wire.RoundTrip(request)
	if err != nil {
		err = cmp.Or(wire.cause(), err)
		wire.close()
		return nil, err
	}
	_ = response.Body.Close()
	return newLink(wire, route), nil
}

// race tries the candidates in order and returns the first link, or nil. The next candidate starts after the
// head start, or as soon as one fails.
func race[T any](
	ctx context.Context, headStart time.Duration, candidates []T, try func(context.Context, T) *link,
) *link {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan *link)
	for running := 0; running+len(candidates) > 0; {
		var next <-chan time.Time
		if len(candidates) > 0 {
			go func(candidate T) {
				link := try(ctx, candidate)
				select {
				case results <- link:
				case <-ctx.Done():
					if link != nil {
						link.close()
					}
				}
			}(candidates[0])
			running, candidates, next = running+1, candidates[1:], time.After(headStart)
		}
		select {
		case link := <-results:
			if running--; link != nil {
				return link
			}
		case <-next:
		case <-ctx.Done():
			return nil
		}
	}
	return nil
}

// insight ranks failures to connect by how much they tell about the cause.
type insight int

const (
	// UDP times out even if the port is closed.
	timedOutOverUDP insight = iota + 1
	timedOutOverTCP
	// An address of a family that this host lacks fails this way, whatever the server does.
	noRoute
	answered
	certificateRejected
)

// unreachable converts a failure to connect to an *Error with a remedy.
func (d *dialer) unreachable(route route, cause error) *Error {
	problem, hint, insight := cause.Error(), "", answered
	_, isDNS := errors.AsType[*net.DNSError](cause)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](cause)
	switch {
	case isDNS:
		insight = noRoute
	case isClientCertificateError(cause):
		hint, insight = clientCertificateHint, certificateRejected
	case isUntrusted:
		hint, insight = "; the profile's `ca` (or BBQ_CA_FILE) did not sign this server's certificate, "+
			"or the certificate does not name this host", certificateRejected
	case strings.Contains(problem, "refused"):
		hint = "; is the server running? start it with `bbq serve`"
	case isTimeout(cause) && route.protocol == overHTTP3:
		problem, insight = "no answer over UDP within "+connectTimeout.String(), timedOutOverUDP
		if hint = silenceHint; d.transport == "http3" {
			hint += " if UDP is blocked, transport = \"auto\" in the profile falls back to HTTP/2"
		}
	case isTimeout(cause):
		problem, insight = "no answer over TCP within "+connectTimeout.String(), timedOutOverTCP
		hint = silenceHint
	case errors.Is(cause, syscall.ENETUNREACH), errors.Is(cause, syscall.EADDRNOTAVAIL),
		errors.Is(cause, syscall.EAFNOSUPPORT):
		insight = noRoute
	}
	return &Error{
		Code:        connect.CodeUnavailable,
		Message:     "cannot reach " + route.to.String() + ": " + problem + hint,
		unprocessed: true,
		permanent:   insight == certificateRejected,
		insight:     insight,
		cause:       cause,
	}
}

const silenceHint = "; is the server running and reachable?"

const clientCertificateHint = "; the server refused the profile's `client_certificate`: " +
	"it may be missing, expired, revoked or from another authority"

// isClientCertificateError reports whether the server rejected the client's certificate.
func isClientCertificateError(err error) bool {
	if err == nil || !strings.Contains(err.Error(), "certificate") {
		return false
	}
	if closed, ok := errors.AsType[*quic.TransportError](err); ok {
		return closed.Remote && closed.ErrorCode.IsCryptoError()
	}
	// crypto/tls has no public type for an alert that it receives.
	return strings.Contains(err.Error(), "remote error: tls:")
}

func isTimeout(err error) bool {
	timeout, ok := errors.AsType[interface {
		error
		Timeout() bool
	}](err)
	return errors.Is(err, context.DeadlineExceeded) || (ok && timeout.Timeout())
}
