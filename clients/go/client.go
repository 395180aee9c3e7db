// Package bbq is the Go client of BBQ, a durable message queue. It speaks gRPC over HTTP/3, and falls back to
// HTTP/2 where UDP is blocked.
//
// Start with [Connect]. [Client.Publish] sends a message, and [Client.Work] calls a function for each message
// of a queue.
package bbq

import (
	"cmp"
	"context"
	"net/http"
	"sync"
	"time"
	"weak"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// closeSettlements is how long a closing subscription waits for pending acks and nacks before it returns the
// other messages, and closeTimeout how long it waits for its session to end. They are variables so that tests
// do not depend on speed.
var closeSettlements, closeTimeout = 2 * time.Second, 2 * time.Second

// closeWrites is how long Close waits for unconfirmed publishes, settlements and transactions. Abandoning one
// can lose a message. It is a variable so that a test can shorten it.
var closeWrites = 10 * time.Second

// Client is a client of one server or cluster. It is safe for concurrent use.
//
// A call whose context has no deadline times out after [Deadline] without progress. Until then, transient
// failures are retried where that is safe. It is safe for publishes, because the server deduplicates them.
// A call that still fails returns an *[Error].
type Client struct {
	// Queues, Admin and Cluster are the generated clients, for calls that have no method here. They use the
	// same token, deadline, retries and error type.
	Queues  bbqv1connect.QueueServiceClient
	Admin   bbqv1connect.AdminServiceClient
	Cluster bbqv1connect.ClusterServiceClient

	connection *connection
	producers  *producers
	outboxes   outboxes
	ctx        context.Context
	cancel     context.CancelCauseFunc
	// cancelPolls ends long polls and all streams but those of subscriptions.
	cancelPolls context.CancelFunc
	writes      writes
	// closing is closed when Close begins.
	closing       chan struct{}
	subscriptions sync.Map
	// publishers is a set of weak.Pointer[Publisher].
	publishers sync.Map

	mutex    sync.Mutex
	closed   bool
	settlers map[string]*batcher[tracedSettlement, struct{}]
	// workers tracks the running calls of Work.
	workers sync.WaitGroup
}

// Connect connects with the profile that [FindProfile] loads. It retries until the context's deadline, or for
// 30 s, in case the server is still starting. Afterwards the client reconnects automatically.
func Connect(ctx context.Context) (*Client, error) {
	profile, err := FindProfile()
	if err != nil {
		return nil, err
	}
	return profile.Connect(ctx)
}

// Connect connects to the profile's server. See the function [Connect].
func (p *Profile) Connect(ctx context.Context) (*Client, error) {
	connection, err := newConnection(p)
	if err != nil {
		return nil, err
	}
	if err := connection.wait(ctx); err != nil {
		connection.close()
		return nil, err
	}
	return newClient(connection), nil
}

func newClient(connection *connection) *Client {
	client := &Client{connection: connection, closing: make(chan struct{}),
		settlers: map[string]*batcher[tracedSettlement, struct{}]{}}
	client.writes.running = new(sync.WaitGroup)
	client.ctx, client.cancel = context.WithCancelCause(context.Background())
	client.producers = newProducers(client.ctx.Done())
	client.outboxes.byTarget = map[target]*outbox{}
	polls, cancelPolls := context.WithCancel(client.ctx)
	client.cancelPolls = cancelPolls
	interceptor := interceptor{ctx: client.ctx, polls: polls, writes: &client.writes,
		credentials: connection.credentials, retire: connection.retire}
	options := []connect.ClientOption{connect.WithGRPC(), connect.WithInterceptors(interceptor),
		connect.WithAcceptCompression("gzip", nil, nil)}
	transport := &http.Client{Transport: connection}
	address := connection.nodes[0].String()
	client.Queues = bbqv1connect.NewQueueServiceClient(transport, address, options...)
	client.Admin = bbqv1connect.NewAdminServiceClient(transport, address, options...)
	client.Cluster = bbqv1connect.NewClusterServiceClient(transport, address, options...)
	return client
}

// Close stops all workers gracefully and waits for them, and ends long polls and streams. It then waits up to
// 10 s for the publishes, acks, nacks and transactions that any goroutine has started, and closes all
// subscriptions like [Subscription.Close], also in a panic. Finally it cancels all calls and closes the
// connection. Later calls fail with an error that wraps [ErrClosed].
//
// Close returns the first error of a [Publisher]'s message that was still unconfirmed, and logs how many
// there were.
func (c *Client) Close() error {
	var panicked *PanicError
	if value := recover(); value != nil {
		defer panic(value)
		panicked = newPanicError(value)
	}
	c.mutex.Lock()
	if !c.closed {
		c.closed = true
		close(c.closing)
	}
	c.mutex.Unlock()
	c.workers.Wait()
	publishers := c.stopPublishers()
	c.drainSubscriptions(panicked)
	pending := append(c.settlements(), c.writes.ended())
	for _, publisher := range publishers {
		pending = append(pending, publisher.batcher.flushed())
	}
	c.cancelPolls()
	waitAll(closeWrites, pending...)
	c.closeSubscriptions()
	c.cancel(errClientClosed)
	var failed error
	for _, publisher := range publishers {
		// The context is cancelled, so any unconfirmed messages fail now.
		<-publisher.batcher.flushed()
		failed = cmp.Or(failed, publisher.takeFailed())
		publisher.logUnconfirmed(publisher.abandoned.Swap(0), errClientClosed)
	}
	// Settlements fail now too, and must be logged before the program ends.
	waitAll(closeTimeout, c.settlements()...)
	c.connection.close()
	return failed
}

// stopPublishers makes all publishers reject further messages, and returns them.
func (c *Client) stopPublishers() []*Publisher {
	var publishers []*Publisher
	for each := range c.publishers.Range {
		reference, _ := each.(weak.Pointer[Publisher])
		publisher := reference.Value()
		if publisher == nil {
			continue
		}
		publisher.stop()
		// Close reports only new failures. Earlier ones are Flush's to report.
		_ = publisher.takeFailed()
		publishers = append(publishers, publisher)
	}
	return publishers
}

// drainSubscriptions stops all deliveries, but keeps the leases that pending acks and transactions need.
func (c *Client) drainSubscriptions(panicked *PanicError) {
	for each := range c.subscriptions.Range {
		subscription, _ := each.(*Subscription)
		if panicked != nil {
			subscription.nackTaken(panicked)
		}
		subscription.drain()
	}
}

// closeSubscriptions ends all sessions in parallel.
func (c *Client) closeSubscriptions() {
	var closing sync.WaitGroup
	for each := range c.subscriptions.Range {
		subscription, _ := each.(*Subscription)
		closing.Go(subscription.abandon)
	}
	closing.Wait()
}

// writes counts the running publishes, acks, nacks and transactions.
type writes struct {
	mutex sync.Mutex
	// running is replaced by ended, so that later writes do not prolong the wait.
	running *sync.WaitGroup
}

// begin adds a write, which must call Done on the result.
func (w *writes) begin() *sync.WaitGroup {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.running.Add(1)
	return w.running
}

// ended returns a channel that is closed when the writes that run now have ended.
func (w *writes) ended() <-chan struct{} {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	earlier, done := w.running, make(chan struct{})
	w.running = new(sync.WaitGroup)
	w.running.Go(func() {
		earlier.Wait()
		close(done)
	})
	return done
}

// settlements returns channels that are closed when the pending acks and nacks have an outcome.
func (c *Client) settlements() (flushed []<-chan struct{}) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, settler := range c.settlers {
		flushed = append(flushed, settler.flushed())
	}
	return flushed
}

// waitAll waits up to bound for all channels to be closed, and reports whether they were.
func waitAll(bound time.Duration, all ...<-chan struct{}) bool {
	over := time.After(bound)
	for _, one := range all {
		select {
		case <-one:
		case <-over:
			return false
		}
	}
	return true
}

// Receive long-polls for up to wait (at most 60 s) and returns up to count messages (at most 1,000), or none.
// Their leases last for the queue's lease duration, or for [LeaseDuration], and are not extended
// automatically.
func (c *Client) Receive(
	ctx context.Context, queue string, count uint32, wait time.Duration, options ...ReceiveOption,
) ([]*Delivery, error) {
	var opts consumerOptions
	for _, option := range options {
		option.apply(&opts)
	}
	ctx, span := startReceive(ctx, queue)
	response, err := c.Queues.Receive(ctx, &bbqv1.ReceiveRequest{
		Queue: queue, MaxMessages: count, Wait: duration(wait), LeaseDuration: duration(opts.lease),
		ConsumerName: opts.consumerName(),
	})
	if err != nil {
		span.end(err)
		return nil, err
	}
	var deliveries []*Delivery
	for _, one := range response.GetDeliveries() {
		deliveries = append(deliveries, c.delivery(queue, one, nil))
	}
	span.recordReceived(deliveries)
	span.end(nil)
	return deliveries, nil
}
