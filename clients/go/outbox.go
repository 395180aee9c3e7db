package bbq

// Concurrent publishes of single messages share calls. There is no linger time: a target has one call in
// flight, and the messages that arrive meanwhile wait in its outbox for the next. One that has waited long
// leaves the outbox, and its caller makes a call of its own.
//
// Invariants:
//   - A target has an outbox only while a call to it is in flight or about to start.
//   - The parts of a rejected call are sent beside the target's next calls, which do not wait for them.
//   - A caller that stops waiting is told that nothing was stored only if its message will never be.
//   - A request never changes. If one that has had no effect loses a caller, a new request replaces it.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel/trace"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// sharedBytesMax is the encoded size from which a message gets a call of its own, to delay no others.
const sharedBytesMax = 64 << 10

// shareWait is how long a message waits for the call before it, which may be stuck. It is a variable so that
// tests do not depend on speed.
var shareWait = time.Second

// noRoomReasons reject a call although some of its messages may fit.
var noRoomReasons = map[string]bool{"QUEUE_FULL": true, "QUOTA_EXCEEDED": true, "DISK_LOW": true}

// target is a queue, or a topic with a routing key.
type target struct {
	name, routingKey string
	isTopic          bool
}

func (t target) request(messages []*bbqv1.Message) *bbqv1.PublishRequest {
	if t.isTopic {
		return toTopic(t.name, t.routingKey, messages)
	}
	return toQueue(t.name, messages)
}

// outboxes has the outboxes of a client.
type outboxes struct {
	// mutex also guards the fields of each outbox, pending and sharedCall that change.
	mutex    sync.Mutex
	byTarget map[target]*outbox
}

// outbox has the messages that wait for the call in flight to their target.
type outbox struct {
	client *Client
	target target
	mutex  *sync.Mutex
	// transferTime is how long the calls have spent moving their bodies. No default deadline counts it.
	transferTime atomic.Int64

	waiting []*pending
	// failure is why the latest attempt failed, if that is transient. It explains a timeout.
	failure *Error
}

// pending is a message whose caller waits for a shared call.
type pending struct {
	ctx     context.Context
	message *bbqv1.Message
	size    int
	// defaultDeadline applies if ctx has none, after adding the outbox's transferTime.
	defaultDeadline time.Time
	// done is closed after outcome was set.
	done    chan struct{}
	outcome outcome[*bbqv1.PublishResult]

	// batch counts the callers of the message's batch that have not resumed. It is nil before there is one.
	batch *sync.WaitGroup
	// call is the latest call with this message, or nil.
	call       *sharedCall
	isFinished bool
}

// sharedCall is what the callers need to know about a call. The interceptor reports each attempt to it.
type sharedCall struct {
	outbox *outbox
	cancel func()
	// callers counts those that still wait.
	callers int
	// attempt is the running attempt, or nil.
	attempt *attempt
	// mayBeStored is set once a failed attempt may have taken effect, and isWithdrawn once none may be sent.
	mayBeStored, isWithdrawn bool
}

type sharedCallKey struct{}

// publishOne publishes a message in a call that it may share with others.
func (c *Client) publishOne(
	ctx context.Context, target target, message *bbqv1.Message,
) (*bbqv1.PublishResult, error) {
	size := sizeInRequest(message)
	if size >= sharedBytesMax || hasCallInfo(ctx) {
		return c.publishAlone(ctx, target, message)
	}
	defer c.writes.begin().Done()
	// A caller that stops waiting may reuse its buffers while the call is still being retried.
	message.Body, message.Attributes = bytes.Clone(message.GetBody()), maps.Clone(message.GetAttributes())
	c.outboxes.mutex.Lock()
	box := c.outboxes.byTarget[target]
	if box == nil {
		box = &outbox{client: c, target: target, mutex: &c.outboxes.mutex}
		c.outboxes.byTarget[target] = box
		c.outboxes.mutex.Unlock()
		return box.sendFirst(ctx, message)
	}
	own := &pending{ctx: ctx, message: message, size: size, done: make(chan struct{}),
		defaultDeadline: time.Now().Add(Deadline - time.Duration(box.transferTime.Load()))}
	box.waiting = append(box.waiting, own)
	c.outboxes.mutex.Unlock()
	select {
	case <-own.done:
	case <-ctx.Done():
		box.wait(own)
	case <-time.After(min(shareWait, time.Until(box.deadlineOf(own))/2)):
		if box.takeBack(own) {
			return box.sendBeside(own)
		}
		box.wait(own)
	}
	if own.batch != nil {
		own.batch.Done()
	}
	return own.outcome.result, own.outcome.err
}

func (c *Client) publishAlone(
	ctx context.Context, target target, message *bbqv1.Message,
) (*bbqv1.PublishResult, error) {
	results, err := c.publish(ctx, target.request([]*bbqv1.Message{message}))
	if err != nil {
		return nil, err
	}
	return results[0], nil
}

// sendFirst makes an idle target's call on the caller's goroutine, so that a lone publish costs no handover.
func (o *outbox) sendFirst(ctx context.Context, message *bbqv1.Message) (*bbqv1.PublishResult, error) {
	defer func() {
		o.mutex.Lock()
		defer o.mutex.Unlock()
		if !o.removeIfEmpty() {
			go o.run()
		}
	}()
	ctx, cancel := withDeadline(context.WithValue(ctx, sharedCallKey{}, &sharedCall{outbox: o}), Deadline, o)
	defer cancel()
	return o.client.publishAlone(ctx, o.target, message)
}

// takeBack removes a message that is still wanted and in no batch yet, and reports whether it did.
func (o *outbox) takeBack(p *pending) bool {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return p.ctx.Err() == nil && o.remove(p)
}

// remove reports whether p was waiting. The caller holds the mutex.
func (o *outbox) remove(p *pending) bool {
	i := slices.Index(o.waiting, p)
	if i >= 0 {
		// The oldest leave first, so the part in front is the shorter one to move.
		copy(o.waiting[1:], o.waiting[:i])
		o.waiting = o.waiting[1:]
	}
	return i >= 0
}

// sendBeside publishes a message that was taken back, beside the call in flight and within its own deadline.
func (o *outbox) sendBeside(p *pending) (*bbqv1.PublishResult, error) {
	ctx := context.WithValue(p.ctx, sharedCallKey{}, &sharedCall{outbox: o})
	ctx, cancel := withDeadline(ctx, time.Until(o.deadlineOf(p)))
	defer cancel()
	return o.client.publishAlone(ctx, o.target, p.message)
}

// removeIfEmpty must be called between two calls, with the mutex held.
func (o *outbox) removeIfEmpty() bool {
	if len(o.waiting) == 0 {
		delete(o.client.outboxes.byTarget, o.target)
	}
	return len(o.waiting) == 0
}

func (o *outbox) postpone(by time.Duration) { o.transferTime.Add(int64(by)) }

func (o *outbox) deadlineOf(p *pending) time.Time {
	if deadline, ok := p.ctx.Deadline(); ok {
		return deadline
	}
	return p.defaultDeadline.Add(time.Duration(o.transferTime.Load()))
}

// wait returns once p has an outcome, at the latest when its context or its default deadline ends.
func (o *outbox) wait(p *pending) {
	_, hasDeadline := p.ctx.Deadline()
	for isOver := false; !isOver; {
		var timeout <-chan time.Time
		if !hasDeadline {
			timeout = time.After(time.Until(o.deadlineOf(p)))
		}
		select {
		case <-p.done:
			return
		case <-p.ctx.Done():
			isOver = true
		case <-timeout:
			isOver = time.Until(o.deadlineOf(p)) <= 0
		}
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.remove(p)
	o.giveUp(p)
}

// giveUp fails a message whose context or deadline has ended. The caller holds the mutex.
func (o *outbox) giveUp(p *pending) {
	if p.isFinished {
		return
	}
	failure := toError(p.ctx, connect.NewError(connect.CodeDeadlineExceeded, context.DeadlineExceeded))
	failure.unprocessed = p.call == nil || p.call.leave()
	failure = failure.after(o.failure)
	failure.stores = true
	p.finish(nil, failure)
}

// finish sets the outcome, unless there is one. The caller holds the mutex.
func (p *pending) finish(result *bbqv1.PublishResult, err error) {
	if !p.isFinished {
		p.isFinished, p.outcome = true, outcome[*bbqv1.PublishResult]{result, err}
		close(p.done)
	}
}

// run sends batches until nothing waits.
func (o *outbox) run() {
	callers := new(sync.WaitGroup)
	for {
		// The callers of the last call may publish again. If they missed this batch, they would split into
		// groups that take turns. A yield alone is too short, because an idle thread resumes it at once.
		callers.Wait()
		runtime.Gosched()
		o.mutex.Lock()
		if o.removeIfEmpty() {
			o.mutex.Unlock()
			return
		}
		count := batchLength(o.waiting, callMessagesDefault, callBytesDefault,
			func(p *pending) int { return p.size })
		batch := o.waiting[:count:count]
		o.waiting = o.waiting[count:]
		callers.Add(count)
		for _, p := range batch {
			p.batch = callers
		}
		o.mutex.Unlock()
		if rejected, failure := o.send(batch); failure != nil {
			go o.resolve(rejected, failure)
			callers = new(sync.WaitGroup)
		}
	}
}

// send makes one call and gives each message its outcome. If the call is rejected and only some messages may
// be at fault, it instead returns those that it sent, and the rejection.
func (o *outbox) send(batch []*pending) ([]*pending, *Error) {
	batch, ctx, call := o.beginCall(batch)
	if len(batch) == 0 {
		return nil, nil
	}
	messages := make([]*bbqv1.Message, len(batch))
	for i, p := range batch {
		messages[i] = p.message
	}
	results, err := o.client.publish(ctx, o.target.request(messages))
	call.cancel()
	if err == nil {
		o.mutex.Lock()
		defer o.mutex.Unlock()
		for i, p := range batch {
			p.finish(results[i], nil)
		}
		return nil, nil
	}
	switch failure := toError(ctx, err); {
	case errors.Is(failure, errWithdrawn):
		return o.send(batch)
	case hasNoRoom(failure) || isCausedByMessage(failure):
		return batch, failure
	default:
		o.fail(batch, failure)
		return nil, nil
	}
}

func hasNoRoom(failure *Error) bool { return noRoomReasons[failure.Reason] && failure.unprocessed }

func (o *outbox) fail(batch []*pending, failure *Error) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	for _, p := range batch {
		p.finish(nil, new(*failure))
	}
}

// sendPart sends a part of a rejected call. It returns what resolve does, or nil.
func (o *outbox) sendPart(part []*pending) *Error {
	if rejected, failure := o.send(part); failure != nil {
		return o.resolve(rejected, failure)
	}
	return nil
}

// resolve sends the messages of a rejected call in parts, until each has its own outcome. If it finds that
// the largest has no room, it returns that refusal.
func (o *outbox) resolve(batch []*pending, failure *Error) *Error {
	half := len(batch) / 2
	if half == 0 {
		if o.fail(batch, failure); hasNoRoom(failure) {
			return failure
		}
		return nil
	}
	parts := [][]*pending{batch[:half], batch[half:]}
	if hasNoRoom(failure) {
		parts = o.groupByRoom(batch)
	}
	if len(parts) > 1 {
		for _, part := range parts {
			go o.sendPart(part)
		}
		return nil
	}
	// A binary search for the smallest message that does not fit, so that a full queue takes few calls.
	slices.SortStableFunc(batch, func(a, b *pending) int { return cmp.Compare(a.size, b.size) })
	if refusal := o.sendPart(batch[:half]); refusal != nil {
		o.fail(batch[half:], refusal)
		return refusal
	}
	return o.sendPart(batch[half:])
}

// groupByRoom groups the messages that compete for the same room. A duplicate needs none, and a topic may
// route other attributes to other queues.
func (o *outbox) groupByRoom(batch []*pending) [][]*pending {
	groups := map[any][]*pending{}
	for _, p := range batch {
		var key any
		if p.message.GetDeduplicationId() != "" {
			key = p
		} else if o.target.isTopic {
			key = fmt.Sprintf("%q", p.message.GetAttributes())
		}
		groups[key] = append(groups[key], p)
	}
	return slices.Collect(maps.Values(groups))
}

// beginCall returns the messages that are still to be sent, and their call. It lasts until the latest of
// their deadlines, and belongs to the trace of the first.
func (o *outbox) beginCall(batch []*pending) ([]*pending, context.Context, *sharedCall) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	call, now := &sharedCall{outbox: o}, time.Now()
	var last time.Time
	sent := make([]*pending, 0, len(batch))
	for _, p := range batch {
		if deadline := o.deadlineOf(p); p.isFinished || p.ctx.Err() != nil || !now.Before(deadline) {
			o.giveUp(p)
		} else if p.call, sent = call, append(sent, p); deadline.After(last) {
			last = deadline
		}
	}
	if len(sent) == 0 {
		return nil, nil, nil
	}
	ctx := trace.ContextWithSpanContext(context.Background(), trace.SpanContextFromContext(sent[0].ctx))
	ctx, call.cancel = withDeadline(context.WithValue(ctx, sharedCallKey{}, call), last.Sub(now), o)
	call.callers = len(sent)
	return sent, ctx, call
}

// leave records that a caller has stopped waiting. If the request has had no effect, it makes sure that it
// never has, and returns true. The caller holds the mutex.
func (c *sharedCall) leave() bool {
	if !c.mayBeStored && (c.attempt == nil || c.attempt.withdraw()) {
		c.isWithdrawn = true
	}
	if c.callers--; c.callers == 0 {
		c.cancel()
	}
	return c.isWithdrawn
}

// sharedCallOf returns nil for a call that no outbox makes. The methods below may be called on nil.
func sharedCallOf(ctx context.Context) *sharedCall {
	call, _ := ctx.Value(sharedCallKey{}).(*sharedCall)
	return call
}

// previousFailure returns the transient failure of the attempt before this call, or nil.
func (c *sharedCall) previousFailure() *Error {
	if c == nil {
		return nil
	}
	c.outbox.mutex.Lock()
	defer c.outbox.mutex.Unlock()
	return c.outbox.failure
}

func (c *sharedCall) beginAttempt(attempt *attempt) {
	if c == nil {
		return
	}
	c.outbox.mutex.Lock()
	defer c.outbox.mutex.Unlock()
	if c.attempt = attempt; c.isWithdrawn {
		attempt.withdraw()
	}
}

// endAttempt records an attempt's failure, or nil.
func (c *sharedCall) endAttempt(failure *Error) {
	if c == nil {
		return
	}
	c.outbox.mutex.Lock()
	defer c.outbox.mutex.Unlock()
	c.attempt, c.mayBeStored = nil, failure == nil || !failure.unprocessed
	if failure != nil && failure.isTransient() {
		c.outbox.failure = new(*failure)
	} else if failure == nil || failure.Reason != "" {
		c.outbox.failure = nil
	}
}
