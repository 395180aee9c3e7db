// Package bbq is the Go client of BBQ, a durable message queue. It speaks gRPC over HTTP/3, and falls back to
// HTTP/2 where UDP is blocked.
//
// Start with [Connect]. [Client.Publish] sends a message, and [Client.Work] calls a function for each message
// of a queue. For many types of job, each with a typed argument, see [Kind] and [Client.WorkRouter].
package bbq

import (
	"cmp"
	"context"
	"runtime"
	"sync"
	"time"
	"weak"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// closeTimeout is how long Close waits for unconfirmed publishes, settlements and transactions. Abandoning one
// can lose a message.
const closeTimeout = 10 * time.Second

// Client is a client of one server or cluster. It is safe for concurrent use.
//
// A call whose context has no deadline times out after [Deadline]. Until then, transient failures are retried
// where that is safe. It is safe for publishes, because the server deduplicates them. A call that still fails
// returns an *[Error].
//
// A client that is dropped without [Client.Close] closes its connection when it is garbage collected.
type Client struct {
	// Queues, Admin and Cluster are the generated clients, for calls that have no method here. They use the
	// same token, deadline, retries and error type.
	Queues  bbqv1connect.QueueServiceClient
	Admin   bbqv1connect.AdminServiceClient
	Cluster bbqv1connect.ClusterServiceClient

	// sessions is like Queues, but repeats no call.
	sessions   bbqv1connect.QueueServiceClient
	connection *connection
	telemetry  *telemetry
	producers  producers
	batchers   batchers
	// writes counts the running publishes, acks, nacks and transactions, and workers the calls of Work.
	writes, workers *tasks
	// closing ends when Close begins.
	closing     context.Context
	markClosing context.CancelFunc
	// endPolls cancels the running calls of Receive and GetMessage.
	endPolls context.CancelFunc
	// subscriptions is a set of *Subscription, and publishers of weak.Pointer[Publisher].
	subscriptions, publishers sync.Map
}

// ConnectOption is an option of [Connect].
type ConnectOption func(opts *connectOptions)

type connectOptions struct {
	isLazy    bool
	telemetry *telemetry
}

// Lazy makes [Connect] return without contacting the server, so that a program can start while the server is
// down. The first call connects, within its own deadline. An invalid profile is still an error of Connect.
func Lazy() ConnectOption { return func(opts *connectOptions) { opts.isLazy = true } }

// Connect connects with the profile that [FindProfile] loads. Unless it is [Lazy], it retries until the
// context's deadline, or for 30 s, in case the server is still starting. Afterwards the client reconnects
// automatically.
func Connect(ctx context.Context, options ...ConnectOption) (*Client, error) {
	profile, err := FindProfile()
	if err != nil {
		return nil, err
	}
	return profile.Connect(ctx, options...)
}

// Connect connects to the profile's server. See the function [Connect].
func (p *Profile) Connect(ctx context.Context, options ...ConnectOption) (*Client, error) {
	connection, err := newConnection(p)
	if err != nil {
		return nil, err
	}
	client := newClient()
	opts := connectOptions{telemetry: client.telemetry}
	for _, option := range options {
		option(&opts)
	}
	client.connection, connection.credentials.telemetry = connection, client.telemetry
	calls := &interceptor{connection: connection, telemetry: client.telemetry, writes: client.writes}
	calls.polls, client.endPolls = context.WithCancel(context.Background())
	if !opts.isLazy {
		if err := calls.waitUntilConnected(ctx); err != nil {
			connection.close()
			return nil, err
		}
	}
	// The interceptor is reachable for as long as the client or one of its generated clients is.
	runtime.AddCleanup(calls, func(closeConnection func()) { go closeConnection() }, connection.close)

	// Each attempt replaces this address by that of its channel.
	address := connection.configured[0].String()
	// A response may exceed connect's default limit of 4 MiB. The server bounds its size.
	transport := connecthttp.NewTransport(calls, address,
		connecthttp.WithGRPC(), connecthttp.WithCompressors(), connecthttp.WithReadMaxBytes(0))
	retrying := connect.NewClient(transport, calls.intercept(calls.callWithRetries))
	client.Queues = bbqv1connect.NewQueueServiceClient(retrying)
	client.Admin = bbqv1connect.NewAdminServiceClient(retrying)
	client.Cluster = bbqv1connect.NewClusterServiceClient(retrying)
	client.sessions = bbqv1connect.NewQueueServiceClient(connect.NewClient(transport, calls.intercept(calls.callOnce)))
	return client, nil
}

// newClient returns a client without a connection.
func newClient() *Client {
	client := &Client{telemetry: new(telemetry), writes: newTasks(), workers: newTasks()}
	client.producers.byNamespace = map[string]*producer{}
	client.batchers.byTarget = map[target]*batcher{}
	client.closing, client.markClosing = context.WithCancel(context.Background())
	return client
}

// Close stops all workers gracefully, waits for them, and ends long polls. It then waits up to 10 s for the
// publishes, acks, nacks and transactions that any goroutine has started, and closes all subscriptions like
// [Subscription.Close], also in a panic. Finally it cancels all calls and closes the connection. Later calls
// fail with an error that wraps [ErrClosed].
//
// If a [Publisher] has stopped and has not returned its error yet, Close returns that error.
func (c *Client) Close() error {
	var panicked *PanicError
	if value := recover(); value != nil {
		defer panic(value)
		panicked = newPanicError(value)
	}
	c.markClosing()
	// Handlers may still make calls.
	<-c.workers.ended()
	c.endPolls()
	publishers := c.stopPublishers()
	subscriptions := c.stopSubscriptions(panicked)
	pending := []<-chan struct{}{c.writes.ended()}
	for _, publisher := range publishers {
		pending = append(pending, publisher.unconfirmed.ended())
	}
	waitAll(closeTimeout, pending...)
	for _, subscription := range subscriptions {
		<-subscription.ended
	}
	c.connection.close()
	// The calls that are still pending fail now, and that must be logged before the program ends.
	for _, ended := range pending {
		<-ended
	}
	var failed error
	for _, publisher := range publishers {
		failed = cmp.Or(failed, publisher.Flush(context.Background()))
	}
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
		publisher.markClosed()
		publishers = append(publishers, publisher)
	}
	return publishers
}

// stopSubscriptions begins to close all subscriptions, and returns them.
func (c *Client) stopSubscriptions(panicked *PanicError) []*Subscription {
	var subscriptions []*Subscription
	for each := range c.subscriptions.Range {
		subscription, _ := each.(*Subscription)
		if panicked != nil {
			subscription.nackTaken(panicked)
		}
		subscription.markClosed()
		subscriptions = append(subscriptions, subscription)
	}
	return subscriptions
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
	ctx, span := c.telemetry.startReceive(ctx, queue)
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
	c.telemetry.recordReceived(span, deliveries)
	span.end(nil)
	return deliveries, nil
}
