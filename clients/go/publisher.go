package bbq

import (
	"context"
	"log/slog"
	"runtime"
	"sync"
	"time"
	"weak"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// PublisherOption is an option of [Client.Publisher].
type PublisherOption interface{ limit(limits *limits) }

type (
	// MaxCallMessages is the most messages per call: 1,000 by default.
	MaxCallMessages int
	// MaxCallBytes is the most encoded bytes per call: 256 KiB by default. A larger message is sent in a call
	// of its own.
	MaxCallBytes int
	// MaxCalls is the most concurrent calls: 1 by default. More than one hides the round trip but keeps
	// the order only among messages with the same OrderingKey or ID.
	MaxCalls int
	// MaxUnconfirmed is how many messages may be unconfirmed before [Publisher.Publish] waits: 10,000 by
	// default.
	MaxUnconfirmed int
)

const (
	unconfirmedDefault = 10_000
	// failureLogInterval is the least time between two log lines about a publisher's failures.
	failureLogInterval = time.Second
)

type limits struct {
	batchLimits
	unconfirmed int
}

func (m MaxCallMessages) limit(limits *limits) { limits.callMessages = max(int(m), 1) }
func (m MaxCallBytes) limit(limits *limits)    { limits.callBytes = max(int(m), 1) }
func (m MaxCalls) limit(limits *limits)        { limits.calls = max(int(m), 1) }
func (m MaxUnconfirmed) limit(limits *limits)  { limits.unconfirmed = max(int(m), 1) }

// Publisher batches messages for one queue. With one call in flight, they are stored in the order of Publish.
// A message that the server refuses fails alone, or with the later ones of its OrderingKey in the same call.
// Failures are also logged with [log/slog]. It is safe for concurrent use.
//
// Go runs nothing at exit, so a program must wait for [Publisher.Close] or [Client.Close] before it ends.
// Otherwise its unconfirmed messages are lost.
type Publisher struct {
	client *Client
	queue  string
	// window has an element for each unconfirmed message.
	window      chan struct{}
	unconfirmed *tasks
	closing     chan struct{}

	// mutex is also that of the batcher.
	mutex   sync.Mutex
	batcher batcher
	closed  bool
	// failed is the first error since the last flush.
	failed error
	// unlogged counts the failures since loggedAt.
	unlogged int
	loggedAt time.Time
}

// Confirmation is the pending result of one message. The message is published whether or not the caller waits
// for it.
type Confirmation struct {
	// done is closed after the other fields were set.
	done      chan struct{}
	published Published
	err       error
}

// Publisher returns a publisher that batches messages for one queue.
func (c *Client) Publisher(queue string, options ...PublisherOption) *Publisher {
	limits := limits{defaultBatchLimits, unconfirmedDefault}
	limits.calls = 1
	for _, option := range options {
		option.limit(&limits)
	}
	publisher := &Publisher{client: c, queue: queue, window: make(chan struct{}, limits.unconfirmed),
		unconfirmed: newTasks(), closing: make(chan struct{})}
	publisher.batcher = batcher{client: c, target: target{name: queue}, limits: limits.batchLimits,
		mutex: &publisher.mutex}
	// The reference is weak, so that a publisher that is dropped without Close does not leak.
	reference := weak.Make(publisher)
	c.publishers.Store(reference, nil)
	runtime.AddCleanup(publisher, func(reference weak.Pointer[Publisher]) { c.publishers.Delete(reference) },
		reference)
	return publisher
}

// Publish queues a message, blocking while [MaxUnconfirmed] messages are unconfirmed. The message was
// accepted if and only if the error is nil.
//
// Body and Attributes are copied, so the caller may reuse them as soon as Publish returns.
func (p *Publisher) Publish(ctx context.Context, message Message) (*Confirmation, error) {
	protos, err := toProtos(message)
	if err != nil {
		return nil, err
	}
	select {
	case p.window <- struct{}{}:
	case <-p.closing:
		return nil, closedError("the publisher is closed")
	case <-ctx.Done():
		return nil, unsentError(ctx, nil)
	}
	ctx, span := startSend(ctx, p.queue, protos, false)
	confirmation := &Confirmation{done: make(chan struct{})}
	queued := newEntry(ctx, protos[0])

	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.closed {
		<-p.window
		err := closedError("the publisher is closed")
		span.end(err)
		return nil, err
	}
	unconfirmed := p.unconfirmed.begin()
	queued.finish = func(result *bbqv1.PublishResult, err error) {
		if err == nil {
			span.setMessageID(result.GetSequence())
		} else {
			// First, so that a caller who sees the error and closes the client does not get it twice.
			p.fail(err)
		}
		span.end(err)
		confirmation.published, confirmation.err = toPublished(result), err
		close(confirmation.done)
		<-p.window
		unconfirmed.Done()
	}
	p.batcher.add(queued)
	return confirmation, nil
}

// Wait blocks until the message is confirmed or has failed. Cancelling ctx does not cancel the publish.
func (c *Confirmation) Wait(ctx context.Context) (Published, error) {
	select {
	case <-c.done:
		return c.published, c.err
	case <-ctx.Done():
		return Published{}, contextError(ctx)
	}
}

// Flush waits for the outcome of every accepted message, and returns the first error since the previous
// flush.
func (p *Publisher) Flush(ctx context.Context) error {
	select {
	case <-p.unconfirmed.ended():
		return p.takeFailed()
	case <-ctx.Done():
		return contextError(ctx)
	}
}

// Close stops accepting messages and flushes. Closing a client closes its publishers.
func (p *Publisher) Close(ctx context.Context) error {
	p.stop()
	return p.Flush(ctx)
}

func (p *Publisher) stop() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if !p.closed {
		p.closed = true
		close(p.closing)
	}
}

// fail records a failure. It also logs it, because the program may not look, as with `defer client.Close()`.
func (p *Publisher) fail(err error) {
	p.mutex.Lock()
	if p.failed == nil {
		p.failed = err
	}
	p.unlogged++
	isDue := time.Since(p.loggedAt) >= failureLogInterval
	p.mutex.Unlock()
	if isDue {
		p.logFailures(err)
	}
}

// takeFailed returns the first error since the last flush.
func (p *Publisher) takeFailed() error {
	p.mutex.Lock()
	failed := p.failed
	p.failed = nil
	p.mutex.Unlock()
	p.logFailures(failed)
	return failed
}

func (p *Publisher) logFailures(err error) {
	p.mutex.Lock()
	count := p.unlogged
	if count > 0 {
		p.unlogged, p.loggedAt = 0, time.Now()
	}
	p.mutex.Unlock()
	if count > 0 {
		slog.Error("bbq: messages were not confirmed, and may not be stored",
			"queue", p.queue, "count", count, "error", err)
	}
}
