package bbq

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"runtime"
	"sync"
	"sync/atomic"
	"weak"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// PublisherOption is an option of [Client.Publisher].
type PublisherOption interface{ limit(limits *limits) }

type (
	// MaxCallMessages is the most messages per call: 1,000 by default.
	MaxCallMessages int
	// MaxCallBytes is the most encoded bytes per call: 1 MiB by default. A larger message is sent in a call
	// of its own.
	MaxCallBytes int
	// MaxCalls is the most concurrent calls: 1 by default. More than one hides the round trip but gives up
	// ordering between calls.
	MaxCalls int
	// MaxUnconfirmed is how many messages may be unconfirmed before [Publisher.Publish] waits: 10,000 by
	// default.
	MaxUnconfirmed int
)

const (
	callMessagesDefault = 1_000
	callBytesDefault    = 1 << 20
)

// sizeInRequest includes the message's tag, and its length of up to 4 bytes.
func sizeInRequest(message *bbqv1.Message) int { return proto.Size(message) + 5 }

type limits struct{ callMessages, callBytes, calls, unconfirmed int }

func (m MaxCallMessages) limit(limits *limits) { limits.callMessages = max(int(m), 1) }
func (m MaxCallBytes) limit(limits *limits)    { limits.callBytes = max(int(m), 1) }
func (m MaxCalls) limit(limits *limits)        { limits.calls = max(int(m), 1) }
func (m MaxUnconfirmed) limit(limits *limits)  { limits.unconfirmed = max(int(m), 1) }

// Publisher batches messages for one queue. With one call in flight, they are stored in the order of Publish.
// If the server rejects a batch because of one message, the batch is bisected so that only that message
// fails. Failures are also logged with [log/slog]. It is safe for concurrent use.
//
// Go runs nothing at exit, so a program must wait for [Publisher.Close] or [Client.Close] before it ends.
// Otherwise its unconfirmed messages are lost.
type Publisher struct {
	client  *Client
	queue   string
	batcher *batcher[*bbqv1.Message, Published]
	window  chan struct{}
	closing chan struct{}

	mutex  sync.Mutex
	closed bool
	failed error
	// abandoned counts the messages that were unconfirmed when the client closed.
	abandoned atomic.Int64
}

// Confirmation is the pending result of one message. The message is published whether or not the caller waits
// for it.
type Confirmation struct {
	// done is closed after outcome was set.
	done    chan struct{}
	outcome outcome[Published]
}

// messageReasons are the reasons, besides any InvalidArgument, that may blame a single message of a batch.
var messageReasons = map[string]bool{
	"PRIORITY_NOT_SUPPORTED": true, "ORDERING_KEY_NOT_SUPPORTED": true, "DEDUPLICATION_DISABLED": true,
	"FAIRNESS_KEY_NOT_SUPPORTED": true, "LIMIT_EXCEEDED": true, "REQUEST_TOO_LARGE": true,
	"TOO_MANY_DELAYED_MESSAGES": true, "TOO_MANY_DEDUPLICATION_IDS": true,
}

// Publisher returns a publisher that batches messages for one queue.
func (c *Client) Publisher(queue string, options ...PublisherOption) *Publisher {
	limits := limits{callMessages: callMessagesDefault, callBytes: callBytesDefault, calls: 1,
		unconfirmed: 10_000}
	for _, option := range options {
		option.limit(&limits)
	}
	publisher := &Publisher{client: c, queue: queue, window: make(chan struct{}, limits.unconfirmed),
		closing: make(chan struct{})}
	publisher.batcher = &batcher[*bbqv1.Message, Published]{
		call:     publisher.call,
		itemsMax: limits.callMessages,
		bytesMax: limits.callBytes,
		callsMax: limits.calls,
		size:     sizeInRequest,
	}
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
	message.Body, message.Attributes = bytes.Clone(message.Body), maps.Clone(message.Attributes)
	protos, err := toProtos(message)
	if err != nil {
		return nil, err
	}
	select {
	case p.window <- struct{}{}:
	case <-p.closing:
		return nil, errPublisherClosed
	case <-ctx.Done():
		return nil, toError(ctx, ctx.Err())
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.closed {
		<-p.window
		return nil, errPublisherClosed
	}
	confirmation := &Confirmation{done: make(chan struct{})}
	_, span := startSend(ctx, p.queue, protos, false)
	p.batcher.put(protos[0], func(outcome outcome[Published]) {
		if outcome.err == nil {
			span.setMessageID(outcome.result.Sequence)
		}
		span.end(outcome.err)
		// Record the failure first, so that a caller who sees it and closes the client does not get it twice.
		if outcome.err != nil {
			p.fail(outcome.err)
		}
		confirmation.outcome = outcome
		close(confirmation.done)
		<-p.window
	})
	return confirmation, nil
}

// Wait blocks until the message is confirmed or has failed. Cancelling ctx does not cancel the publish.
func (c *Confirmation) Wait(ctx context.Context) (Published, error) {
	select {
	case <-c.done:
		return c.outcome.result, c.outcome.err
	case <-ctx.Done():
		return Published{}, toError(ctx, ctx.Err())
	}
}

// Flush waits for the outcome of every accepted message, and returns the first error since the previous
// flush.
func (p *Publisher) Flush(ctx context.Context) error {
	select {
	case <-p.batcher.flushed():
		return p.takeFailed()
	case <-ctx.Done():
		return toError(ctx, ctx.Err())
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
	published, err := p.client.publishToQueue(contextOf(p.client.ctx, messages[0].GetAttributes()), p.queue,
		messages)
	outcomes := make([]outcome[Published], len(messages))
	if err == nil {
		for i := range outcomes {
			outcomes[i].result = published[i]
		}
		return outcomes
	}
	if len(messages) > 1 && isCausedByMessage(err) {
		// Publish is atomic, so nothing was stored and both halves can be sent, in order.
		half := len(messages) / 2
		return append(p.call(messages[:half]), p.call(messages[half:])...)
	}
	for i := range outcomes {
		outcomes[i].err = err
	}
	if errors.Is(err, ErrClosed) {
		p.abandoned.Add(int64(len(messages)))
	} else {
		p.logUnconfirmed(int64(len(messages)), err)
	}
	return outcomes
}

// logUnconfirmed reports a loss that the program may not look for, as with `defer client.Close()`.
func (p *Publisher) logUnconfirmed(count int64, err error) {
	if count > 0 {
		slog.Error("bbq: messages were not confirmed, and may not be stored",
			"queue", p.queue, "count", count, "error", err)
	}
}

// isCausedByMessage reports whether a batch may be split and sent again. After an attempt with an unknown
// outcome, an exhausted limit does not allow that: the attempt may still arrive, and find room.
func isCausedByMessage(err error) bool {
	own, ok := errors.AsType[*Error](err)
	return ok && (own.Code == connect.CodeInvalidArgument || messageReasons[own.Reason]) &&
		(own.unprocessed || own.Code != connect.CodeResourceExhausted)
}
