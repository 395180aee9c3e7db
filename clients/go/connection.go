package bbq

// The choice of the link that calls use, and its replacement.
//
// Invariants:
//   - A search runs only while there is no usable link and somebody waits for one.
//   - A silent link is closed only after a new one has answered, because the server gives a session just 3 s
//     once it sees its connection close.

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect"
)

const (
	// A search starts an attempt at least every attemptInterval, and after searchUrgency at least every
	// attemptIntervalLate.
	attemptInterval     = 400 * time.Millisecond
	attemptIntervalLate = 2 * time.Second
	searchUrgency       = 30 * time.Second
	// failureGrace is how long the rest of an attempt may take before its first failure is reported.
	failureGrace = time.Second
	// The delay before a link over HTTP/2 tries HTTP/3 doubles from upgradeDelayMin to upgradeDelayMax. It is
	// reset once HTTP/3 has worked for upgradeDelayMax.
	upgradeDelayMin = 5 * time.Second
	upgradeDelayMax = time.Minute

	// leaderHeader is the response header that names the leader. It is empty if the node cannot reach one.
	leaderHeader = "Bbq-Leader"
	// nodesHeader is the response header that lists all nodes of a cluster, as comma-separated host:port.
	nodesHeader = "Bbq-Nodes"
	// discoveredMax is the most addresses accepted from that header.
	discoveredMax = 16
)

// connection is the http.RoundTripper that sends requests to the server, or to the current node of a cluster.
type connection struct {
	dialer
	profile Profile
	ctx     context.Context
	cancel  context.CancelFunc

	mutex sync.Mutex
	// nodes has the profile's nodes (the first `configured`), followed by discovered ones. Copy-on-write.
	nodes      []*url.URL
	configured int
	advertised string
	// lastUsed is the node of the latest link. A search begins with the one after it.
	lastUsed string
	// links has all open links, including retired ones.
	links   map[*link]struct{}
	current *link
	// isSuspect is set while the current link is silent. heard is its counter from when that began.
	isSuspect    bool
	heard        uint64
	search       *search
	upgradeDelay time.Duration
}

// search is a series of overlapping attempts to connect. The connection's mutex guards it.
type search struct {
	cancel context.CancelFunc
	// waiters counts the callers that wait. isWanted is set if there was one since the latest attempt began.
	waiters  int
	isWanted bool
	next     *verdict
}

// verdict is the next failure of a search, or nil if the search ends first. It is valid once done is closed.
type verdict struct {
	done    chan struct{}
	failure *Error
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
	c := &connection{
		dialer:  dialer{credentials, profile.Transport, headStart, net.DefaultResolver.LookupNetIP},
		profile: *profile, nodes: nodes, configured: len(nodes), links: map[*link]struct{}{},
		upgradeDelay: upgradeDelayMin,
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

// RoundTrip implements http.RoundTripper.
func (c *connection) RoundTrip(request *http.Request) (*http.Response, error) {
	attempt := attemptOf(request.Context())
	for claimed := false; ; claimed = true {
		link, err := c.connect(request.Context())
		if err != nil {
			return nil, err
		}
		if !claimed && !attempt.claim() {
			return nil, &Error{Code: connect.CodeCanceled, Message: errWithdrawn.Error(), unprocessed: true,
				permanent: true, cause: errWithdrawn}
		}
		attempt.link.Store(link)
		response, err := link.send(attempt.meterRequest(request))
		if errors.Is(err, errUnusable) {
			c.retire(link)
			continue
		}
		if err == nil {
			c.applyHeaders(link, response.Header)
			attempt.meterResponse(response)
		}
		return response, err
	}
}

// connect returns the current link, or waits for a new one or for the next failure to connect.
func (c *connection) connect(ctx context.Context) (*link, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for {
		if c.ctx.Err() != nil {
			return nil, errClientClosed
		}
		if c.current != nil && c.current.isClosed() {
			c.setCurrent(nil)
		}
		if c.current != nil && !c.isSuspect {
			return c.current, nil
		}
		search := c.startSearch()
		next := search.next
		search.waiters++
		c.mutex.Unlock()
		select {
		case <-next.done:
		case <-ctx.Done():
		}
		c.mutex.Lock()
		search.waiters--
		if search.isWanted = true; ctx.Err() != nil {
			return nil, dialError{ctx.Err()}
		} else if next.failure != nil {
			return nil, next.failure
		}
	}
}

// wait connects, retrying until the context's deadline or for 30 s.
func (c *connection) wait(ctx context.Context) error {
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	for before := (*Error)(nil); ; {
		_, err := c.connect(ctx)
		if err == nil {
			return nil
		}
		failure := toError(ctx, err).after(before)
		if ctx.Err() != nil || !(failure.isTransient() || c.credentials.awaitsRenewal(failure)) {
			return failure
		}
		if before == nil {
			slog.Warn("bbq: cannot connect yet, retrying", "error", failure)
		}
		before = failure
	}
}

// startSearch returns the running search, or starts one. The caller holds the mutex.
func (c *connection) startSearch() *search {
	if c.search == nil {
		ctx, cancel := context.WithCancel(c.ctx)
		c.search = &search{cancel: cancel, next: &verdict{done: make(chan struct{})}}
		go c.runSearch(ctx, c.search)
	}
	return c.search
}

// endSearch cancels the attempts and wakes the waiters. The caller holds the mutex.
func (c *connection) endSearch() {
	if c.search != nil {
		c.search.cancel()
		close(c.search.next.done)
		c.search = nil
	}
}

func (c *connection) runSearch(ctx context.Context, search *search) {
	for began := time.Now(); ; {
		go c.attempt(ctx, search)
		interval := attemptInterval
		if time.Since(began) > searchUrgency {
			interval = attemptIntervalLate
		}
		if sleep(ctx, interval-rand.N(interval/4)) != nil {
			return
		}
		c.mutex.Lock()
		if c.search == search && search.waiters == 0 && !search.isWanted && !c.isSuspect {
			c.endSearch()
		}
		search.isWanted = false
		c.mutex.Unlock()
		if ctx.Err() != nil {
			return
		}
	}
}

// attempt races all nodes once. It reports its most telling failure when all have failed, or earlier if the
// rest is slow, because UDP never reports a closed port.
func (c *connection) attempt(ctx context.Context, search *search) {
	c.mutex.Lock()
	first := slices.IndexFunc(c.nodes, func(node *url.URL) bool { return node.Host == c.lastUsed }) + 1
	nodes := slices.Concat(c.nodes[first:], c.nodes[:first])
	c.mutex.Unlock()
	var best, reported *Error
	var grace *time.Timer
	report := func() {
		c.mutex.Lock()
		defer c.mutex.Unlock()
		if c.search == search && best != reported {
			search.next.failure, reported = best, best
			close(search.next.done)
			search.next = &verdict{done: make(chan struct{})}
		}
	}
	link := c.dialAny(ctx, nodes, len(nodes) > 1, func(failure *Error) {
		c.mutex.Lock()
		defer c.mutex.Unlock()
		if grace == nil {
			best, grace = failure, time.AfterFunc(failureGrace, report)
		} else if failure.insight > best.insight {
			best = failure
		}
	})
	if link == nil {
		report()
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.search == search && c.isSuspect && c.current.heard() != c.heard && !c.current.isClosed() {
		c.isSuspect = false
		c.endSearch()
	}
	if c.search != search {
		go link.close()
		return
	}
	if c.current != nil {
		// Its calls fail, and are retried on the new link.
		go c.current.abandon()
	}
	c.setCurrent(link)
}

// setCurrent replaces the current link by a new one, or by nil. The caller holds the mutex.
func (c *connection) setCurrent(link *link) {
	if old := c.current; old != nil {
		old.retire()
		if old.protocol == overHTTP3 && time.Since(old.openedAt) >= upgradeDelayMax {
			c.upgradeDelay = upgradeDelayMin
		}
	}
	if c.current, c.isSuspect = link, false; link == nil {
		return
	}
	c.endSearch()
	c.lastUsed, c.links[link] = link.to.Host, struct{}{}
	go c.watch(link)
	if link.protocol != c.protocols(link.to)[0] {
		go c.upgrade(link)
	}
	c.quicken()
}

// retire makes new calls use another link, in a cluster to the next node. Running calls go on.
func (c *connection) retire(link *link) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.current == link {
		c.setCurrent(nil)
	}
}

func (c *connection) watch(link *link) {
	link.watch(func(isSilent bool) {
		c.mutex.Lock()
		defer c.mutex.Unlock()
		switch isCurrent := c.current == link; {
		case c.ctx.Err() != nil:
		case isSilent && (!link.hasCalls() || (!isCurrent && c.current != nil)):
			go link.abandon()
		case isSilent && !isCurrent:
			c.startSearch().isWanted = true
		case isSilent && !c.isSuspect:
			c.isSuspect, c.heard = true, link.heard()
			c.startSearch()
		case !isSilent && isCurrent && c.isSuspect:
			c.isSuspect = false
			c.endSearch()
		}
	})
	c.retire(link)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	delete(c.links, link)
}

// upgrade tries HTTP/3 for as long as a link over HTTP/2 is the current one.
func (c *connection) upgrade(old *link) {
	for {
		c.mutex.Lock()
		delay := c.upgradeDelay
		c.mutex.Unlock()
		waitAll(delay, old.done())
		c.mutex.Lock()
		isCurrent, isCluster := c.current == old && !old.isClosed(), len(c.nodes) > 1
		if isCurrent {
			c.upgradeDelay = min(2*delay, upgradeDelayMax)
		}
		c.mutex.Unlock()
		if !isCurrent {
			return
		}
		c.supersede(old, route{old.to, overHTTP3, isCluster})
	}
}

// quicken replaces a link that was opened before the other nodes were known, because a connection's ping
// interval cannot be changed. The caller holds the mutex.
func (c *connection) quicken() {
	if old := c.current; old != nil && !old.isCluster && len(c.nodes) > 1 {
		go c.supersede(old, route{old.to, old.protocol, true})
	}
}

// supersede tries to replace a working link by a better one. Its calls finish, and its subscriptions move.
func (c *connection) supersede(old *link, route route) {
	link := c.dial(c.ctx, route, func(*Error) {})
	if link == nil {
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.current != old {
		go link.close()
		return
	}
	c.setCurrent(link)
	old.supersede()
}

func (c *connection) close() {
	c.mutex.Lock()
	c.cancel()
	c.endSearch()
	c.current, c.isSuspect = nil, false
	links := slices.Collect(maps.Keys(c.links))
	c.mutex.Unlock()
	for _, link := range links {
		link.close()
	}
}

// applyHeaders applies the cluster headers of a response.
func (c *connection) applyHeaders(link *link, header http.Header) {
	advertised := header.Get(nodesHeader)
	if advertised != "" {
		c.discover(advertised)
	}
	if leader := header.Values(leaderHeader); len(leader) > 0 && leader[0] == "" {
		// A lone address that names no nodes is a proxy. Its link may serve other namespaces' clusters.
		if advertised != "" || c.hasSeveralNodes() {
			c.retire(link)
		}
	}
}

func (c *connection) hasSeveralNodes() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return len(c.nodes) > 1
}

// discover replaces the previously discovered nodes with those in the nodes header.
func (c *connection) discover(advertised string) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if advertised == c.advertised || c.nodes[0].Scheme != "https" {
		return
	}
	c.advertised = advertised
	nodes := slices.Clone(c.nodes[:c.configured])
	list := strings.Split(advertised, ",")
	for _, host := range list[:min(len(list), discoveredMax)] {
		address, err := c.profile.address("https://" + strings.TrimSpace(host))
		if err == nil &&
			!slices.ContainsFunc(nodes, func(node *url.URL) bool { return node.Host == address.Host }) {
			nodes = append(nodes, address)
		}
	}
	c.nodes = nodes
	c.quicken()
}
