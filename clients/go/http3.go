package bbq

// HTTP/3 connections, on quic-go.

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
)

const (
	// packetBytes fits every path that QUIC may use (RFC 9000, section 14). quic-go has no black hole
	// detection: once it has raised the size, it hangs if the path's MTU shrinks.
	packetBytes = 1200
	// How long a connection may be quiet before it is pinged. Only a ping reveals a restart to an idle worker.
	quicPingStandalone = 800 * time.Millisecond
	quicPingCluster    = 450 * time.Millisecond
	// An answer is overdue after quicPatience or quicPatienceRoundTrips, whichever is longer.
	quicPatience           = 700 * time.Millisecond
	quicPatienceRoundTrips = 4
)

// quicIdleTimeout ends a silent connection for which no replacement was found. It equals the server's, and is
// a variable so that tests do not depend on speed.
var quicIdleTimeout = 10 * time.Second

type http3Wire struct {
	conn    *quic.Conn
	client  *http3.ClientConn
	silence quicSilence
}

func dialHTTP3(ctx context.Context, to netip.AddrPort, config *tls.Config, route route) (wire, error) {
	network, ping := "udp6", quicPingStandalone
	if to.Addr().Is4() {
		network = "udp4"
	}
	if route.isCluster {
		ping = quicPingCluster
	}
	socket, err := net.ListenUDP(network, nil)
	if err != nil {
		return nil, err
	}
	transport := &quic.Transport{Conn: socket}
	release := func() { _, _ = transport.Close(), socket.Close() }
	conn, err := transport.Dial(ctx, net.UDPAddrFromAddrPort(to), config, &quic.Config{
		Versions:                []quic.Version{quic.Version1},
		HandshakeIdleTimeout:    connectTimeout,
		KeepAlivePeriod:         ping,
		MaxIdleTimeout:          quicIdleTimeout,
		MaxIncomingStreams:      -1,
		InitialPacketSize:       packetBytes,
		DisablePathMTUDiscovery: true,
	})
	if err != nil {
		release()
		return nil, err
	}
	context.AfterFunc(conn.Context(), release)
	client := (&http3.Transport{DisableCompression: true}).NewClientConn(conn)
	return &http3Wire{conn: conn, client: client}, nil
}

func (w *http3Wire) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := w.client.RoundTrip(request)
	// quic-go has no public type for the failure to open a stream.
	if err != nil && strings.HasPrefix(err.Error(), "http3: conn unusable") {
		return nil, errUnusable
	}
	return response, err
}

// heard counts authenticated packets only.
func (w *http3Wire) heard() uint64         { return w.conn.ConnectionStats().PacketsReceived }
func (w *http3Wire) isSilent() bool        { return w.silence.sample(w.conn.ConnectionStats()) }
func (w *http3Wire) done() <-chan struct{} { return w.conn.Context().Done() }
func (w *http3Wire) close() {
	_ = w.conn.CloseWithError(quic.ApplicationErrorCode(http3.ErrCodeNoError), "")
}

func (w *http3Wire) cause() error { return context.Cause(w.conn.Context()) }

// quicSilence measures for how long sent packets have had no answer.
type quicSilence struct {
	// atHeard has the counters from when the server was last heard.
	atHeard quic.ConnectionStats
	// isOwed is set while a packet awaits its acknowledgement.
	isOwed     bool
	unanswered time.Duration
}

// sample reports whether an answer is overdue.
func (s *quicSilence) sample(stats quic.ConnectionStats) bool {
	if stats.PacketsReceived != s.atHeard.PacketsReceived {
		// Only an acknowledgement gives a new RTT sample. If just our direction is cut, none comes, and our
		// retransmissions soon become too rare to go by.
		s.isOwed = s.isOwed && stats.LatestRTT == s.atHeard.LatestRTT
		s.atHeard, s.unanswered = stats, 0
		return false
	}
	// A single packet may be a delayed ACK, which gets no answer. Any other one is soon retransmitted.
	if s.isOwed = s.isOwed || stats.PacketsSent > s.atHeard.PacketsSent+1; s.isOwed {
		s.unanswered += watchInterval
	}
	return s.unanswered >= max(quicPatience, quicPatienceRoundTrips*stats.SmoothedRTT)
}
