package bbq

// The channel that gets a client's calls, and the choice of its address and transport.
//
// Invariants:
//   - New calls use one channel at a time. An earlier one is closed when its last call ends.
//   - Only the profile's addresses are dialled, unless it asks for discovery.
//   - Nothing here refers to the Client, so that one which is dropped can be collected.

import (
	"context"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// failureShared is how long all callers share a failure to connect, so that many of them cause no more
	// attempts than one.
	failureShared = 100 * time.Millisecond
	// nodesHeader is the response header that lists all nodes of a cluster, as comma-separated host:port.
	nodesHeader = "Bbq-Nodes"
	// discoveredMax is the most addresses accepted from that header.
	discoveredMax = 16
)

// channel is a connection to one node.
type channel struct {
	conn
	to *url.URL
	// calls counts the running calls. The connection's mutex guards it.
	calls int
}

// connection is a client's way to its server or cluster. It connects on demand.
type connection struct {
	credentials *credentials
	configured  []*url.URL
	// ctx ends when the connection is closed.
	ctx    context.Context
	cancel context.CancelFunc

	mutex sync.Mutex
	// nodes has the configured addresses, followed by the discovered ones. It is replaced, never modified.
	nodes      []*url.URL
	advertised string
	// lastNode and lastTransport are those of the latest channel.
	lastNode, lastTransport string
	current                 *channel
	open                    map[*channel]struct{}
	// dialing is closed when the running round of attempts ends; nil if there is none.
	dialing chan struct{}
	// failure is why the latest attempt failed, unless it succeeded. failedAt is when its round ended.
	failure  *Error
	failedAt time.Time
}

func newConnection(profile *Profile) (*connection, error) {
	nodes, err := profile.addresses()
	if err != nil {
		return nil, err
	}
	credentials, err := newCredentials(profile)
	if err != nil {
		return nil, err
	}
	c := &connection{credentials: credentials, configured: nodes, nodes: nodes, open: map[*channel]struct{}{}}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

// acquire returns the channel for one call, which must release it. It fails if one attempt on each address
// fails, or when ctx ends.
func (c *connection) acquire(ctx context.Context) (*channel, *Error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.current != nil && !c.current.isUsable() {
		c.retire(c.current)
	}
	for {
		switch {
		case c.ctx.Err() != nil:
			return nil, closedError("the client is closed")
		case ctx.Err() != nil:
			return nil, unsentError(ctx, c.failure)
		case c.current != nil:
			c.current.calls++
			return c.current, nil
		case c.failure != nil && time.Since(c.failedAt) < failureShared:
			return nil, c.failure.clone()
		case c.dialing == nil:
			c.dialing = make(chan struct{})
			go c.dialNodes()
		}
		dialing := c.dialing
		c.mutex.Unlock()
		select {
		case <-dialing:
		case <-ctx.Done():
		}
		c.mutex.Lock()
	}
}

// dialNodes tries each node once, beginning after the last one used, until one connects.
func (c *connection) dialNodes() {
	c.mutex.Lock()
	first := indexOfNode(c.nodes, c.lastNode) + 1
	nodes, lastTransport := slices.Concat(c.nodes[first:], c.nodes[:first]), c.lastTransport
	c.mutex.Unlock()
	defer func() {
		c.mutex.Lock()
		defer c.mutex.Unlock()
		close(c.dialing)
		c.dialing, c.failedAt = nil, time.Now()
	}()
	var reported *Error
	for _, node := range nodes {
		for _, transport := range c.transports(node, lastTransport) {
			opened, failure := dial(c.ctx, c.credentials, node, transport)
			if failure == nil {
				c.adopt(&channel{conn: opened, to: node}, transport)
				return
			}
			// A certificate error proves that a server is there, and TCP says more than silence over UDP.
			if reported == nil || failure.kind == misconfigured ||
				(reported.kind != misconfigured && transport == transportHTTP2) {
				reported = failure
			}
			c.mutex.Lock()
			c.failure = reported
			c.mutex.Unlock()
		}
	}
}

// transports returns those to try for a node, in order.
func (c *connection) transports(node *url.URL, lastWorked string) []string {
	switch chosen := c.credentials.profile.Transport; {
	case node.Scheme == "http":
		return []string{transportHTTP2}
	case chosen == transportHTTP2, chosen == transportHTTP3:
		return []string{chosen}
	case lastWorked == transportHTTP2:
		return []string{transportHTTP2, transportHTTP3}
	default:
		return []string{transportHTTP3, transportHTTP2}
	}
}

func (c *connection) adopt(opened *channel, transport string) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.current, c.failure = opened, nil
	c.lastNode, c.lastTransport = opened.to.Host, transport
	c.open[opened] = struct{}{}
	if c.ctx.Err() != nil {
		c.retire(opened)
	}
}

// lastFailure returns why the client is not connected, or nil.
func (c *connection) lastFailure() *Error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.failure
}

// release ends a call.
func (c *connection) release(used *channel) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	used.calls--
	if used != c.current {
		c.retire(used)
	}
}

// abandon makes the next call connect anew, to the next address.
func (c *connection) abandon(used *channel) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.retire(used)
}

// moveOn abandons a channel if there is another address to go to.
func (c *connection) moveOn(used *channel) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if len(c.nodes) > 1 {
		c.retire(used)
	}
}

// retire gives a channel no more calls, and closes it if it has none. The caller holds the mutex.
func (c *connection) retire(used *channel) {
	if c.current == used {
		c.current = nil
	}
	if _, isOpen := c.open[used]; isOpen && used.calls == 0 {
		delete(c.open, used)
		go used.close()
	}
}

// close ends all calls.
func (c *connection) close() {
	c.mutex.Lock()
	c.cancel()
	channels := slices.Collect(maps.Keys(c.open))
	clear(c.open)
	c.current = nil
	c.mutex.Unlock()
	for _, one := range channels {
		_ = one.close()
	}
}

// pause waits for the delay, or until ctx ends or the connection is closed.
func (c *connection) pause(ctx context.Context, delay time.Duration) {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
}

// discover replaces the discovered nodes with those in a response's headers.
func (c *connection) discover(header http.Header) {
	profile := &c.credentials.profile
	// Without TLS, nothing would authenticate the other nodes.
	if !profile.Discovery || c.configured[0].Scheme != "https" {
		return
	}
	advertised := header.Get(nodesHeader)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if advertised == "" || advertised == c.advertised {
		return
	}
	nodes, hosts := slices.Clone(c.configured), strings.Split(advertised, ",")
	for _, host := range hosts[:min(len(hosts), discoveredMax)] {
		address, err := profile.address("https://" + strings.TrimSpace(host))
		if err == nil && indexOfNode(nodes, address.Host) < 0 {
			nodes = append(nodes, address)
		}
	}
	c.nodes, c.advertised = nodes, advertised
}

func indexOfNode(nodes []*url.URL, host string) int {
	return slices.IndexFunc(nodes, func(node *url.URL) bool { return node.Host == host })
}
