package bbq

// Tests of bad networks. The conformance host has those that need real network namespaces.

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go"
)

// filteredConn drops the incoming datagrams that accepts rejects.
type filteredConn struct {
	net.PacketConn
	accepts func(size int, from net.Addr) bool
}

func (c filteredConn) ReadFrom(buffer []byte) (int, net.Addr, error) {
	for {
		size, from, err := c.PacketConn.ReadFrom(buffer)
		if err != nil || c.accepts(size, from) {
			return size, from, err
		}
	}
}

// overHTTP3First serves both protocols, and returns a client that is connected over HTTP/3. No QUIC
// connection ends by its idle timeout.
func (s *server) overHTTP3First(t *testing.T, transport string) *Client {
	t.Helper()
	before := quicIdleTimeout
	quicIdleTimeout = time.Hour
	t.Cleanup(func() { quicIdleTimeout = before })
	profile, serveHTTP3 := s.serveTLS(t)
	t.Cleanup(serveHTTP3())
	profile.Transport = transport
	connection := dualStack(t, profile)
	connection.upgradeDelay = time.Millisecond
	client := newClient(connection)
	t.Cleanup(func() { _ = client.Close() })
	until(t, "HTTP/3 is used", func() bool { return client.link(t).protocol == overHTTP3 })
	return client
}

func (c *Client) link(t *testing.T) *link {
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	for {
		if link, err := c.connection.connect(ctx); err == nil {
			return link
		} else if ctx.Err() != nil {
			t.Fatal(err)
		}
	}
}

func TestAJobSurvivesAnOutageOfUDPAndReturnsToHTTP3(t *testing.T) {
	var isBlocked atomic.Bool
	server := newServer()
	server.acceptsUDP = func(int, net.Addr) bool { return !isBlocked.Load() }
	client := server.overHTTP3First(t, "auto")
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	job := next(t, subscription)
	for _, protocol := range []protocol{overHTTP2, overHTTP3} {
		streams := len(server.subscriptions())
		isBlocked.Store(protocol == overHTTP2)
		until(t, "it resumes over "+string(protocol), func() bool {
			return len(server.subscriptions()) > streams && client.link(t).protocol == protocol
		})
		same(t, "kept", server.subscriptions()[streams].GetReceipts(), []string{"a"})
	}
	if job.Lost() || job.Ack(t.Context()) != nil {
		t.Fatal("the job was lost")
	}
}

func TestASilentLinkThatSpeaksFirstIsKept(t *testing.T) {
	var isBlocked atomic.Bool
	var only atomic.Value
	server := newServer()
	server.acceptsUDP = func(_ int, from net.Addr) bool {
		return !isBlocked.Load() && (only.Load() == nil || only.Load() == from.String())
	}
	client := server.overHTTP3First(t, "http3")
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	job, link, streams := next(t, subscription), client.link(t), len(server.subscriptions())
	_, port, _ := net.SplitHostPort(link.wire.(*http3Wire).conn.LocalAddr().String())
	only.Store("127.0.0.1:" + port)
	isBlocked.Store(true)
	job.AckLater(t.Context())
	until(t, "it is suspect", func() bool {
		client.connection.mutex.Lock()
		defer client.connection.mutex.Unlock()
		return client.connection.isSuspect
	})
	isBlocked.Store(false)
	server.hasOnly(t, "ack a")
	if client.link(t) != link || len(server.subscriptions()) != streams {
		t.Fatal("the link was replaced")
	}
}

func TestNoDatagramIsLargerThanTheSmallestPathAllows(t *testing.T) {
	var tooLarge atomic.Int64
	server := newServer()
	server.acceptsUDP = func(size int, _ net.Addr) bool {
		if size > 1200 {
			tooLarge.Store(int64(size))
		}
		return true
	}
	must(server.overHTTP3First(t, "http3").Publish(t.Context(), "q", Message{Body: make([]byte, 1<<20)}))
	if size := tooLarge.Load(); size > 0 {
		t.Fatal(size)
	}
}

func TestAReplacedStreamAddsNoLeases(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a")
	next(t, subscription)
	subscription.nextGeneration()
	server.deliver("requeued", "")
	if job := next(t, subscription); job.Receipt != "" {
		t.Fatal(job.Receipt)
	}
}

// overdueAfter returns the time until sample first reports silence, or a minute.
func overdueAfter(sample func(tick uint64) bool) time.Duration {
	for tick := range uint64(time.Minute / watchInterval) {
		if sample(tick) {
			return time.Duration(tick) * watchInterval
		}
	}
	return time.Minute
}

func TestOnlyUnansweredPacketsAreSilenceOverQUIC(t *testing.T) {
	for name, c := range map[string]struct {
		sent, receivedPerTick uint64
		roundTrip, expected   time.Duration
	}{
		"a delayed ACK":      {1, 0, 0, time.Minute},
		"a retransmission":   {3, 0, 0, 700 * time.Millisecond},
		"a long round trip":  {3, 0, time.Second, 4 * time.Second},
		"an answered upload": {1000, 1, 0, time.Minute},
	} {
		var silence quicSilence
		if after := overdueAfter(func(tick uint64) bool {
			return silence.sample(quic.ConnectionStats{PacketsReceived: 1 + tick*c.receivedPerTick,
				PacketsSent: min(tick, 1) * c.sent, SmoothedRTT: c.roundTrip})
		}); after != c.expected {
			t.Error(name, after)
		}
	}
}

func TestAPacketThatAcknowledgesNothingLeavesTheAnswerOwed(t *testing.T) {
	var silence quicSilence
	if after := overdueAfter(func(tick uint64) bool {
		return silence.sample(quic.ConnectionStats{PacketsReceived: 1 + min(tick/3, 1),
			PacketsSent: min(tick, 1) * 3})
	}); after != time.Second {
		t.Error(after)
	}
}

func TestProgressIsLifeOverTCPButAFrozenServersKernelIsNot(t *testing.T) {
	for name, c := range map[string]struct {
		at       func(tick uint64) tcpCounters
		expected time.Duration
	}{
		"a slow upload": {func(n uint64) tcpCounters { return tcpCounters{1, n*100 + 9000, n * 100} },
			time.Minute},
		"a slow download": {func(n uint64) tcpCounters { return tcpCounters{1 + n, 0, 0} }, time.Minute},
		"a partition": {func(n uint64) tcpCounters { return tcpCounters{1, n * 9000, 0} },
			1500 * time.Millisecond},
		"a frozen server": {func(n uint64) tcpCounters { return tcpCounters{1, n * 100, n * 100} },
			1600 * time.Millisecond},
		"a proxy's buffer": {func(n uint64) tcpCounters {
			return tcpCounters{1, min(n, 1) << 20, min(n, 1) << 20}
		}, 10 * time.Second},
	} {
		silence := tcpSilence{patience: tcpPatienceCluster}
		after := overdueAfter(func(tick uint64) bool { return silence.sample(c.at(tick)) })
		if after != c.expected {
			t.Error(name, after)
		}
	}
}

func TestOnlyTheDefaultDeadlineWaitsForAMovingBody(t *testing.T) {
	for given, expected := range map[time.Duration]time.Duration{
		0: 100*time.Second + Deadline, 45 * time.Second: 45 * time.Second,
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, began := t.Context(), time.Now()
			if given > 0 {
				var cancel func()
				ctx, cancel = context.WithTimeout(ctx, given)
				defer cancel()
			}
			ctx, cancel := withDeadline(ctx, Deadline)
			defer cancel()
			_, attempt := withAttempt(ctx)
			request := must(http.NewRequest(http.MethodPost, "/", bytes.NewReader(make([]byte, 1<<20))))
			body := attempt.meterRequest(request).Body
			for range 11 {
				must(io.CopyN(io.Discard, body, 1))
				_ = sleep(ctx, 10*time.Second)
			}
			<-ctx.Done()
			took, err := time.Since(began), toError(ctx, ctx.Err())
			if took != expected || err.Code != connect.CodeDeadlineExceeded {
				t.Fatal(took, err)
			}
		})
	}
}

func TestANameIsResolvedAgainAndAllItsAddressesAreTried(t *testing.T) {
	server := must(url.Parse(listening(t, newServer().handler())))
	connection := dualStack(t, &Profile{URL: "http://localhost:" + server.Port()})
	var lookups atomic.Int64
	connection.resolve = func(context.Context, string, string) ([]netip.Addr, error) {
		if lookups.Add(1) == 1 {
			return nil, &net.DNSError{Err: "no such host", IsNotFound: true}
		}
		return []netip.Addr{netip.IPv6Loopback(), netip.MustParseAddr("127.0.0.2"),
			netip.MustParseAddr("::ffff:127.0.0.1")}, nil
	}
	if err := connection.wait(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestACertificateErrorBeatsARefusedConnection(t *testing.T) {
	profile, _ := newServer().serveTLS(t)
	connection := dualStack(t, &Profile{URL: "https://127.0.0.1:1," + profile.URL, Transport: "http2"})
	err := connection.wait(t.Context())
	if own, ok := errors.AsType[*Error](err); !ok || !strings.Contains(own.Message, "the profile's `ca`") {
		t.Fatal(err)
	}
}

func TestMoreStreamsThanAConnectionAllowsUseAnother(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	// net/http's server allows 250.
	for range 260 {
		client.Subscribe(t.Context(), "q")
	}
	until(t, "all are open", func() bool { return len(server.subscriptions()) >= 260 })
}
