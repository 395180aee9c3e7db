package bbq

// The bulk publisher.
//
// Invariants:
//   - After a message has failed, no further call is made until Publish, Flush or Close has returned the error.
//   - That error is returned once, and only when no message is unconfirmed, so its counts are final.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"
	"weak"

	"connectrpc.com/connect/v2"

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
	// the order only among messages with the same OrderingKey or ID, and the other calls in flight may store
	// their messages after a failure.
	MaxCalls int
	// MaxUnconfirmed is how many messages may be unconfirmed before [Publisher.Publish] waits: 10,000 by
	// default.
	MaxUnconfirmed int
	// CallTimeout is how long a call may take, retries included: [Deadline] by default, and for 0. It bounds
	// the outage that a publisher survives without stopping.
	CallTimeout time.Duration
)

const unconfirmedDefault = 10_000

type limits struct {
	batchLimits
	unconfirmed int
}

func (m MaxCallMessages) limit(limits *limits) { limits.callMessages = max(int(m), 1) }
func (m MaxCallBytes) limit(limits *limits)    { limits.callBytes = max(int(m), 1) }
func (m MaxCalls) limit(limits *limits)        { limits.calls = max(int(m), 1) }
func (m MaxUnconfirmed) limit(limits *limits)  { limits.unconfirmed = max(int(m), 1) }
func (c CallTimeout) limit(limits *limits)     { limits.timeout = time.Duration(c) }

// Publisher batches messages for one queue. With one call in flight, they are stored in the order of Publish.
// It is safe for concurrent use.
//
// A publisher stops at its first failure, so that it leaves no gap in an ordered queue. Later messages fail with
// the reason EARLIER_MESSAGE_REFUSED. The next Publish, Flush or Close returns the first failure once, as an
// *[Error] whose Counts say where to resume, and the publisher then works again. The failure is also logged.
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
	// failed is the error with which the publisher has stopped, or nil.
	failed *Error
	// received counts all messages so far, and reported those up to the last flush or error.
	received, reported int
	// counts has the failures since then. Stored is derived, so that a confirmation needs no lock.
	counts PublishCounts
}

// PublishCounts says what became of the messages that a [Publisher] got since its last flush or
// error. With one call in flight, the stored messages come first, and the unknown
// messages follow them.
type PublishCounts struct {
	// Stored counts the messages that the server has confirmed, including duplicates.
	Stored int
	// NotStored counts the messages that were refused or never sent, including the message whose Publish
	// returned the error.
	NotStored int
	// Unknown counts the messages whose call got no answer. Publishing them again may store them twice.
	Unknown int
}

// String returns a text such as "2 stored, 3 not stored, 0 unknown".
func (c PublishCounts) String() string {
	return fmt.Sprintf("%d stored, %d not stored, %d unknown", c.Stored, c.NotStored, c.Unknown)
}

// Confirmation is the pending result of one message. The message is published whether or not the caller waits
// for it.
type Confirmation struct {
	publisher *Publisher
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
		stopsAtRefusal: true, mutex: &publisher.mutex}
	// The reference is weak, so that a publisher that is dropped without Close does not leak.
	reference := weak.Make(publisher)
	c.publishers.Store(reference, nil)
	runtime.AddCleanup(publisher, func(reference weak.Pointer[Publisher]) { c.publishers.Delete(reference) },
		reference)
	return publisher
}

// Publish queues a message, blocking while [MaxUnconfirmed] messages are unconfirmed. The message was
// accepted if and only if the error is nil. If an earlier message has failed, Publish waits for the calls in
// flight, and returns that failure with its [PublishCounts].
//
// Body and Attributes are copied, so the caller may reuse them as soon as Publish returns.
func (p *Publisher) Publish(ctx context.Context, message Message) (*Confirmation, error) {
	protos, err := toProtos(message)
	if invalid, ok := errors.AsType[*Error](err); ok {
		return nil, p.reject(ctx, invalid)
	}
	select {
	case p.window <- struct{}{}:
	case <-p.closing:
		return nil, closedError("the publisher is closed")
	case <-ctx.Done():
		return nil, p.explainWait(unsentError(ctx, nil))
	}
	ctx, span := p.client.telemetry.startSend(ctx, p.queue, protos, false)
	confirmation := &Confirmation{done: make(chan struct{}), publisher: p}
	queued := newEntry(ctx, protos[0])

	p.mutex.Lock()
	defer p.mutex.Unlock()
	if err := p.admit(ctx); err != nil {
		<-p.window
		span.end(err)
		return nil, err
	}
	p.received++
	unconfirmed := p.unconfirmed.begin()
	queued.finish = func(result *bbqv1.PublishResult, err error) {
		if err == nil {
			span.setMessageID(result.GetSequence())
		} else {
			// First, so that the publisher has stopped when a caller sees the confirmation fail.
			p.fail(callError(p.client.connection.configured[0], err))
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

// reject stops the publisher at an invalid message, after the earlier messages, and returns the publisher's error.
func (p *Publisher) reject(ctx context.Context, invalid *Error) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if !p.awaitUnconfirmed(ctx) || p.closed {
		return invalid
	}
	p.failed = cmp.Or(p.failed, invalid)
	// admit returns nil if another goroutine has got the error with the counts.
	return cmp.Or[error](p.admit(ctx), invalid)
}

// admit returns nil if the publisher takes another message. The caller holds the mutex.
func (p *Publisher) admit(ctx context.Context) error {
	for p.failed != nil && !p.closed {
		failed := p.failed
		if !p.awaitUnconfirmed(ctx) {
			return p.explainWait(unsentError(ctx, nil))
		}
		// Another goroutine may have got the error meanwhile.
		if p.failed == failed {
			p.received++
			p.counts.NotStored++
			return p.resume()
		}
	}
	if p.closed {
		return closedError("the publisher is closed")
	}
	return nil
}

// awaitUnconfirmed waits for the outcome of the messages accepted so far, and reports false if ctx ends first.
// The caller holds the mutex, which is released during the wait.
func (p *Publisher) awaitUnconfirmed(ctx context.Context) bool {
	ended := p.unconfirmed.ended()
	p.mutex.Unlock()
	defer p.mutex.Lock()
	select {
	case <-ended:
		return true
	case <-ctx.Done():
		return false
	}
}

// explainWait completes the error of a context that has ended while messages are unconfirmed. The error has no
// counts, because those messages are still being sent.
func (p *Publisher) explainWait(ended *Error) *Error {
	ended = ended.after(p.batcher.lastObstacle())
	ended.Message += "; the publisher still sends the messages that it has accepted, and Flush returns their outcome"
	return ended
}

// Wait blocks until the message is confirmed or has failed. Cancelling ctx does not cancel the publish. After a
// failure, the publisher stays stopped until one of its own methods has returned the error.
func (c *Confirmation) Wait(ctx context.Context) (Published, error) {
	select {
	case <-c.done:
		return c.published, c.err
	case <-ctx.Done():
		return Published{}, contextError(ctx).after(c.publisher.batcher.lastObstacle())
	}
}

// Flush waits for the outcome of every accepted message. If a message has failed, it returns that failure with
// its [PublishCounts].
func (p *Publisher) Flush(ctx context.Context) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for {
		// After a failure during the wait, later messages of other goroutines may still be in flight.
		failed, received := p.failed, p.received
		if !p.awaitUnconfirmed(ctx) {
			return p.explainWait(contextError(ctx))
		}
		if p.failed == nil {
			p.reported = max(p.reported, received)
			return nil
		}
		if p.failed == failed {
			return p.resume()
		}
	}
}

// Close stops accepting messages and flushes. Closing a client closes its publishers.
func (p *Publisher) Close(ctx context.Context) error {
	p.markClosed()
	return p.Flush(ctx)
}

func (p *Publisher) markClosed() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if !p.closed {
		p.closed = true
		close(p.closing)
	}
}

// fail counts a failed message. The first failure stops the publisher, and fails the messages that are in no call.
func (p *Publisher) fail(failure *Error) {
	p.mutex.Lock()
	if failure.unprocessed {
		p.counts.NotStored++
	} else {
		p.counts.Unknown++
	}
	if p.failed != nil {
		p.mutex.Unlock()
		return
	}
	p.failed = failure
	unsent := p.batcher.takeWaiting()
	p.mutex.Unlock()

	// The program may never look at the error, as with `defer client.Close()`.
	p.client.telemetry.logger().Error("bbq: a publisher has stopped, because a message has failed",
		"queue", p.queue, "error", failure.Message)
	skipped := &Error{Code: connect.CodeFailedPrecondition, Reason: "EARLIER_MESSAGE_REFUSED",
		Message:     "an earlier message of this publisher has failed, so this message was not sent",
		unprocessed: true}
	for _, one := range unsent {
		one.finish(nil, skipped)
	}
}

// resume returns the error with which the publisher has stopped, and lets the publisher continue. The caller
// holds the mutex, and no message is unconfirmed.
func (p *Publisher) resume() *Error {
	failure, counts := p.failed.clone(), p.counts
	counts.Stored = p.received - p.reported - counts.NotStored - counts.Unknown
	p.reported = p.received
	failure.Counts, failure.unprocessed = &counts, counts.Stored == 0 && counts.Unknown == 0
	p.failed, p.counts = nil, PublishCounts{}
	return failure
}
