package bbq

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
)

// leaderHeader is the response header that names the leader. It is empty if the node cannot reach one.
const leaderHeader = "Bbq-Leader"

// connection is the http.RoundTripper that sends requests to the server, or to the current node of a cluster.
//
// At most one connection attempt runs at a time. All callers wait for it, and it continues if they cancel.
// Only a connected link is chosen, and only for as long as it stays connected.
type connection struct {
	profile     *Profile
	credentials *credentials
	ctx         context.Context
	cancel      context.CancelFunc

	mutex sync.Mutex
	// nodes has the profile's nodes (the first `configured`), followed by discovered ones. Copy-on-write.
	nodes      []*node
	configured int
	advertised string
	// replaced are removed nodes that may still have calls in flight.
	replaced []*node
	// first is the index of the node to try first: the one after the node that was last in use.
	first   int
	chosen  *link
	attempt *attempt
}

// attempt is a connection attempt. Its results are valid once done is closed.
type attempt struct {
	done   chan struct{}
	chosen *link
	err    error
}

func newConnection(profile *Profile) (*connection, error) {
	addresses, err := profile.addresses()
	if err != nil {
		return nil, err
	}
	credentials, err := newCredentials(profile)
	if err != nil {
		return nil, err
	}
	idleTimeout := idleTimeoutStandalone
	if len(addresses) > 1 {
		idleTimeout = idleTimeoutCluster
	}
	c := &connection{profile: profile, credentials: credentials, configured: len(addresses)}
	for _, address := range addresses {
		c.nodes = append(c.nodes, newNode(address, profile.Transport, credentials, idleTimeout))
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

// RoundTrip implements http.RoundTripper.
func (c *connection) RoundTrip(request *http.Request) (*http.Response, error) {
	link, err := c.connect(request.Context())
	if err != nil {
		return nil, err
	}
	if sent, ok := request.Context().Value(sentKey{}).(*atomic.Bool); ok &&
		!sent.CompareAndSwap(false, true) {
		return nil, dialError{context.Canceled}
	}
	isCluster, ctx := c.isCluster(), request.Context()
	if isCluster {
		ctx = context.WithValue(ctx, noDialKey{}, true)
	}
	request = request.WithContext(ctx)
	// The generated clients always address the first node.
	to := *request.URL
	to.Scheme, to.Host = link.to.Scheme, link.to.Host
	request.URL, request.Host = &to, ""
	response, err := link.RoundTrip(request)
	if err != nil {
		if _, lost := errors.AsType[dialError](err); isCluster && lost {
			c.failOver(link)
		}
		return nil, err
	}
	c.applyHeaders(link, response.Header)
	return response, nil
}

// failOver makes the next call connect to the next node, unless another call has already failed over from
// link.
func (c *connection) failOver(link *link) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.chosen == link {
		c.chosen = nil
	}
}

// connect returns the current link, or waits for a new one.
func (c *connection) connect(ctx context.Context) (*link, error) {
	c.mutex.Lock()
	if c.chosen != nil && c.chosen.alive() {
		defer c.mutex.Unlock()
		return c.chosen, nil
	}
	current := c.attempt
	if current == nil {
		current = &attempt{done: make(chan struct{})}
		c.attempt = current
		go c.run(current, slices.Concat(c.nodes[c.first:], c.nodes[:c.first]))
	}
	c.mutex.Unlock()
	select {
	case <-current.done:
		return current.chosen, current.err
	case <-ctx.Done():
		return nil, dialError{ctx.Err()}
	}
}

// wait connects, retrying until the context's deadline or for 30 s.
func (c *connection) wait(ctx context.Context) error {
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	end, _ := ctx.Deadline()
	retries := newBackoff()
	var before *Error
	for {
		_, err := c.connect(ctx)
		if err == nil {
			return nil
		}
		failure := toError(ctx, err)
		if failure.Code == connect.CodeDeadlineExceeded && before != nil {
			// The previous error is more informative than the timeout.
			return before
		}
		delay, ok := retries.before(end, failure)
		if !ok || !failure.isTransient() {
			return failure
		}
		if before == nil {
			slog.Warn("bbq: cannot connect yet, retrying", "error", failure)
		}
		before = failure
		if sleep(ctx, delay) != nil {
			return toError(ctx, ctx.Err())
		}
	}
}

func (c *connection) run(attempt *attempt, nodes []*node) {
	used, chosen, err := c.race(nodes)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	attempt.chosen, attempt.err = chosen, err
	c.chosen, c.attempt = chosen, nil
	if err == nil {
		c.first = (slices.Index(c.nodes, used) + 1) % len(c.nodes)
	}
	close(attempt.done)
}

// race tries the nodes in order, giving each a head start over the next. It returns the first node that
// connects with its link, or the first error.
func (c *connection) race(nodes []*node) (*node, *link, error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	type result struct {
		node *node
		link *link
		err  error
	}
	results := make(chan result, len(nodes))
	waiting := nodes
	var failed error
	for ended := 0; ended < len(nodes); {
		var next <-chan time.Time
		if len(waiting) > 0 {
			node := waiting[0]
			waiting = waiting[1:]
			go func() {
				link, err := node.race(ctx)
				results <- result{node, link, err}
			}()
		}
		if len(waiting) > 0 {
			next = time.After(headStart)
		}
		select {
		case result := <-results:
			if result.err == nil {
				cancel()
				for _, node := range nodes {
					node.closeIdle(result.link)
				}
				return result.node, result.link, nil
			}
			ended++
			failed = cmp.Or(failed, result.err)
		case <-next:
		case <-c.ctx.Done():
			return nil, nil, errClientClosed
		}
	}
	return nil, nil, failed
}

func (c *connection) close() error {
	c.cancel()
	c.mutex.Lock()
	nodes := slices.Concat(c.nodes, c.replaced)
	c.mutex.Unlock()
	var failed error
	for _, node := range nodes {
		failed = cmp.Or(failed, node.close())
	}
	return failed
}

const (
	// nodesHeader is the response header that lists all nodes of a cluster, as comma-separated host:port.
	nodesHeader = "Bbq-Nodes"
	// discoveredMax is the most addresses accepted from that header.
	discoveredMax = 16
)

// applyHeaders applies the cluster headers of a response.
func (c *connection) applyHeaders(link *link, header http.Header) {
	if advertised := header.Get(nodesHeader); advertised != "" {
		c.discover(advertised)
	}
	if leader := header.Values(leaderHeader); len(leader) > 0 && leader[0] == "" {
		c.failOver(link)
	}
}

func (c *connection) isCluster() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return len(c.nodes) > 1
}

// discover replaces the previously discovered nodes with those in the nodes header.
func (c *connection) discover(advertised string) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if advertised == c.advertised || c.nodes[0].to.Scheme != "https" {
		return
	}
	c.advertised = advertised
	known := map[string]*node{}
	for _, node := range c.nodes {
		known[node.to.Host] = node
	}
	nodes := slices.Clone(c.nodes[:c.configured])
	list := strings.Split(advertised, ",")
	for _, host := range list[:min(len(list), discoveredMax)] {
		address, err := c.profile.address("https://" + strings.TrimSpace(host))
		if err != nil ||
			slices.ContainsFunc(nodes, func(node *node) bool { return node.to.Host == address.Host }) {
			continue
		}
		if known[address.Host] == nil {
			known[address.Host] = newNode(address, c.profile.Transport, c.credentials, idleTimeoutCluster)
		}
		nodes = append(nodes, known[address.Host])
	}
	if len(c.nodes) == 1 && len(nodes) > 1 && nodes[0].idleTimeout != idleTimeoutCluster {
		// Failover is now possible, so reconnect with the shorter idle timeout.
		nodes[0] = newNode(nodes[0].to, c.profile.Transport, c.credentials, idleTimeoutCluster)
		c.chosen = nil
	}
	c.first = max(slices.Index(nodes, c.nodes[c.first]), 0)
	c.replaced = slices.DeleteFunc(append(c.replaced, c.nodes...), func(node *node) bool {
		return slices.Contains(nodes, node) || (!node.http3.alive() && !node.http2.alive())
	})
	c.nodes = nodes
}
