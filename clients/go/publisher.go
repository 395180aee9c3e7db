package bbq

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"weak"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// PublisherOption is an option of [Client.Publisher].
type PublisherOption interface{ limit(limits *limits) }

type (
	// MaxCallMessages is the most messages of one call: 1,000 by default.
	MaxCallMessages int
	// MaxCallBytes is the most bytes of one call's encoded messages, 1 MiB by default; a larger message goes alone.
	MaxCallBytes int
	// MaxCalls is how many calls may be under way: 1 by default. More than one hides the round trip, and gives up the order
	// between calls.
	MaxCalls int
	// MaxUnconfirmed is how many messages may be unconfirmed before [Publisher.Publish] waits: 10,000 by default.
	MaxUnconfirmed int
)

// limits are what a publisher may do at once.
type limits struct{ callMessages, callBytes, calls, unconfirmed int }

func (m MaxCallMessages) limit(limits *limits) { limits.callMessages = max(int(m), 1) }
func (m MaxCallBytes) limit(limits *limits)    { limits.callBytes = max(int(m), 1) }
func (m MaxCalls) limit(limits *limits)        { limits.calls = max(int(m), 1) }
func (m MaxUnconfirmed) limit(limits *limits)  { limits.unconfirmed = max(int(m), 1) }

// Publisher publishes many messages to one queue, many to a call, stored in the order of Publish unless several calls may be in flight.
// A call that is refused because of one message is split until that one is alone. Safe for use by several goroutines.
type Publisher struct {
	client  *Client
	queue   string
	batcher *batcher[*bbqv1.Message, Published]
	window  chan struct{}
	closing chan struct{}

	mutex  sync.Mutex
	closed bool
	failed error
}

// Confirmation is what becomes of one message. The message is published whether or not anyone waits for it.
type Confirmation struct {
	// done is closed after outcome was set.
	done    chan struct{}
	outcome outcome[Published]
}

// aboutOne are reasons of refusals that may be about one message of many; what is an invalid argument may be too.
var aboutOne = map[string]bool{
	"PRIORITY_NOT_SUPPORTED": true, "ORDERING_KEY_NOT_SUPPORTED": true, "DEDUPLICATION_DISABLED": true, "LIMIT_EXCEEDED": true, "REQUEST_TOO_LARGE": true,
	"TOO_MANY_DELAYED_MESSAGES": true, "TOO_MANY_DEDUPLICATION_IDS": true,
}

// Publisher makes a publisher.
func (c *Client) Publisher(queue string, options ...PublisherOption) *Publisher {
	limits := limits{callMessages: 1_000, callBytes: 1 << 20, calls: 1, unconfirmed: 10_000}
	for _, option := range options {
		option.limit(&limits)
	}
	publisher := &Publisher{client: c, queue: queue, window: make(chan struct{}, limits.unconfirmed), closing: make(chan struct{})}
	publisher.batcher = &batcher[*bbqv1.Message, Published]{
		call:     publisher.call,
		itemsMax: limits.callMessages,
		bytesMax: limits.callBytes,
		callsMax: limits.calls,
		// A field of the request: a tag and a length of up to 4 bytes go with it.
		size: func(message *bbqv1.Message) int { return proto.Size(message) + 5 },
	}
	// A publisher that nobody has any more need not be closed.
	reference := weak.Make(publisher)
	c.publishers.Store(reference, nil)
	runtime.AddCleanup(publisher, func(reference weak.Pointer[Publisher]) { c.publishers.Delete(reference) }, reference)
	return publisher
}

// Publish waits for room, then takes the message: it was taken if and only if the error is nil.
func (p *Publisher) Publish(ctx context.Context, message Message) (*Confirmation, error) {
	select {
	case p.window <- struct{}{}:
	case <-p.closing:
		return nil, errPublisherClosed
	case <-ctx.Done():
		return nil, typed(ctx, ctx.Err())
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.closed {
		<-p.window
		return nil, errPublisherClosed
	}
	confirmation := &Confirmation{done: make(chan struct{})}
	wire := message.wire()
	_, span := send(ctx, p.queue, []*bbqv1.Message{wire}, false)
	p.batcher.put(wire, func(outcome outcome[Published]) {
		if outcome.err == nil {
			span.about(outcome.result.Sequence)
		}
		span.end(outcome.err)
		// Before the confirmation: after it the caller may close the client, which does not report this failure again.
		if outcome.err != nil {
			p.fail(outcome.err)
		}
		confirmation.outcome = outcome
		close(confirmation.done)
		<-p.window
	})
	return confirmation, nil
}

// Wait returns once the message is confirmed, or could not be.
func (c *Confirmation) Wait(ctx context.Context) (Published, error) {
	select {
	case <-c.done:
		return c.outcome.result, c.outcome.err
	case <-ctx.Done():
		return Published{}, typed(ctx, ctx.Err())
	}
}

// Flush waits until all that was taken is answered, and returns the first error since the last flush.
func (p *Publisher) Flush(ctx context.Context) error {
	select {
	case <-p.batcher.flushed():
		return p.takeFailed()
	case <-ctx.Done():
		return typed(ctx, ctx.Err())
	}
}

// Close takes no more, and flushes. A client that is closed closes its publishers.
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

func (p *Publisher) fail(err error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.failed == nil {
		p.failed = err
	}
}

func (p *Publisher) takeFailed() error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	failed := p.failed
	p.failed = nil
	return failed
}

func (p *Publisher) call(messages []*bbqv1.Message) []outcome[Published] {
	// The call belongs to the trace of its first message.
	published, err := p.client.publishToQueue(contextOf(p.client.ctx, messages[0].GetAttributes()), p.queue, messages)
	outcomes := make([]outcome[Published], len(messages))
	if err == nil {
		for at := range outcomes {
			outcomes[at].result = published[at]
		}
		return outcomes
	}
	if len(messages) > 1 && isAboutOne(err) {
		// Nothing was stored, so the halves may be sent, the first one first.
		half := len(messages) / 2
		return append(p.call(messages[:half]), p.call(messages[half:])...)
	}
	for at := range outcomes {
		outcomes[at].err = err
	}
	return outcomes
}

func isAboutOne(err error) bool {
	own, ok := errors.AsType[*Error](err)
	return ok && (own.Code == connect.CodeInvalidArgument || aboutOne[own.Reason])
}
