package bbq

// Single messages share Publish calls, for [Client.Publish] and for [Publisher]. The calls are `independent`,
// so the server gives each message its own result.
//
// Invariants:
//   - A message waits for the answers to other calls for at most 2 ms, unless its order or a limit requires it.
//   - Two calls in flight never have the same ordering key or ID, and messages that share one keep their order.
//   - A message whose error says that nothing was stored is never sent afterwards.

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// flushInterval is how long messages collect after a flush or an answer, while calls are in flight. A message
// after a pause is thus sent at once, and does not miss the server's next fsync.
const flushInterval = 2 * time.Millisecond

// batchLimits bound a batcher's calls. A message above callBytes is sent alone.
type batchLimits struct {
	callMessages, callBytes, calls int
	// timeout is that of a call whose messages have no deadline; 0 means Deadline.
	timeout time.Duration
}

var defaultBatchLimits = batchLimits{callMessages: 1_000, callBytes: 256 << 10, calls: 64}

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

// entry is a message in a batcher.
type entry struct {
	message *bbqv1.Message
	// keys has its ordering key and its ID, if it has them.
	keys []string
	size int
	span trace.SpanContext
	// deadline is that of the caller who waits. It is zero for a message of a Publisher, whose deadline starts
	// with its call.
	deadline time.Time
	// finish is called at most once, with the message's result, and without the batcher's mutex.
	finish func(*bbqv1.PublishResult, error)
	// call is nil while the message waits. The batcher's mutex guards it.
	call *batchCall
}

// newEntry copies the body and attributes, because the caller may reuse them before the call has ended.
func newEntry(ctx context.Context, message *bbqv1.Message) *entry {
	message.Body = bytes.Clone(message.GetBody())
	message.Attributes = maps.Clone(message.GetAttributes())
	var keys []string
	for _, key := range []string{message.GetOrderingKey(), message.GetId()} {
		if key != "" {
			keys = append(keys, key)
		}
	}
	// The size includes the message's tag, and its length of up to 4 bytes.
	return &entry{message: message, keys: keys, size: proto.Size(message) + 5,
		span: trace.SpanContextFromContext(ctx)}
}

// batchCall is one call in flight.
type batchCall struct {
	entries []*entry
	ctx     context.Context
	cancel  context.CancelCauseFunc
	// wanted counts the entries whose caller has not given up. The batcher's mutex guards it.
	wanted int
	// callers counts those that have not returned yet.
	callers sync.WaitGroup
}

// batcher has the pending messages for one target.
type batcher struct {
	client *Client
	target target
	limits batchLimits
	// stopsAtRefusal makes the server refuse the messages of a call that follow a refused message.
	stopsAtRefusal bool
	// onIdle is called with the mutex held when nothing is pending any more. It may be nil.
	onIdle func()
	// obstacle is why a call is being repeated, for the callers whose deadline passes meanwhile. It may be nil.
	obstacle atomic.Pointer[Error]

	mutex         *sync.Mutex
	waiting       []*entry
	callsInFlight int
	keysInFlight  map[string]bool
	// collectUntil is flushInterval after the last flush or answer.
	collectUntil time.Time
	// timer runs flush at collectUntil; nil if it is not set.
	timer *time.Timer
}

// batchers has the batchers of [Client.Publish]. A target without pending messages has none.
type batchers struct {
	// mutex is also that of each batcher.
	mutex    sync.Mutex
	byTarget map[target]*batcher
}

// publishOne publishes a message in a call that it may share with others.
func (c *Client) publishOne(
	ctx context.Context, to target, message *bbqv1.Message,
) (*bbqv1.PublishResult, error) {
	defer c.writes.begin().Done()
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	if ctx.Err() != nil {
		return nil, unsentError(ctx, nil).ofPublish()
	}
	var result *bbqv1.PublishResult
	done := make(chan error, 1)
	own := newEntry(ctx, message)
	own.deadline, _ = ctx.Deadline()
	own.finish = func(published *bbqv1.PublishResult, err error) {
		result = published
		done <- err
	}

	c.batchers.mutex.Lock()
	b := c.batchers.byTarget[to]
	if b == nil {
		b = &batcher{client: c, target: to, limits: defaultBatchLimits, mutex: &c.batchers.mutex,
			onIdle: func() { delete(c.batchers.byTarget, to) }}
		c.batchers.byTarget[to] = b
	}
	b.add(own)
	c.batchers.mutex.Unlock()

	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		if failure := b.giveUp(ctx, own); failure != nil {
			return nil, failure.ofPublish()
		}
		err = <-done
	}
	own.call.callers.Done()
	return result, err
}

// giveUp returns the error of a message whose context has ended. If no other message needs its call, it
// cancels that and returns nil instead, because the call's error says whether anything was sent.
func (b *batcher) giveUp(ctx context.Context, own *entry) *Error {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	unreachable, previous := b.client.connection.lastFailure(), b.obstacle.Load()
	if own.call == nil {
		i := slices.Index(b.waiting, own)
		b.waiting = slices.Delete(b.waiting, i, i+1)
		return explainRetries(unsentError(ctx, unreachable), previous)
	}
	own.call.wanted--
	if own.call.wanted == 0 {
		own.call.cancel(ctx.Err())
		return nil
	}
	own.call.callers.Done()
	return explainRetries(explain(contextError(ctx), unreachable), previous)
}

// lastObstacle returns why the batcher's calls make no progress, or nil.
func (b *batcher) lastObstacle() *Error {
	return cmp.Or(b.client.connection.lastFailure(), b.obstacle.Load())
}

// add queues a message. The caller holds the mutex.
func (b *batcher) add(one *entry) {
	b.waiting = append(b.waiting, one)
	if b.callsInFlight == 0 {
		b.flush()
	} else if b.timer == nil && b.callsInFlight < b.limits.calls {
		b.timer = time.AfterFunc(time.Until(b.collectUntil), func() {
			b.mutex.Lock()
			defer b.mutex.Unlock()
			b.flush()
		})
	}
}

// takeWaiting removes the messages that are in no call. The caller holds the mutex.
func (b *batcher) takeWaiting() []*entry {
	waiting := b.waiting
	b.waiting = nil
	return waiting
}

// flush sends the waiting messages, as far as the limits and their keys allow. The caller holds the mutex.
func (b *batcher) flush() {
	if b.timer != nil {
		b.timer.Stop()
		b.timer = nil
	}
	b.collectUntil = time.Now().Add(flushInterval)
	for b.callsInFlight < b.limits.calls {
		call := b.nextCall()
		if call == nil {
			return
		}
		b.callsInFlight++
		go b.run(call)
	}
}

// nextCall takes the oldest messages that may be sent now. It returns nil if there are none.
func (b *batcher) nextCall() *batchCall {
	var entries []*entry
	size, kept := 0, b.waiting[:0]
	// A message that waits for one of its keys holds back the later messages of its other key.
	heldBack := map[string]bool{}
	isBlocked := func(key string) bool { return b.keysInFlight[key] || heldBack[key] }
	for i, one := range b.waiting {
		if slices.ContainsFunc(one.keys, isBlocked) {
			for _, key := range one.keys {
				heldBack[key] = true
			}
			kept = append(kept, one)
			continue
		}
		size += one.size
		if len(entries) > 0 && (len(entries) == b.limits.callMessages || size > b.limits.callBytes) {
			kept = append(kept, b.waiting[i:]...)
			break
		}
		entries = append(entries, one)
	}
	clear(b.waiting[len(kept):])
	b.waiting = kept
	if len(entries) == 0 {
		return nil
	}
	// The call belongs to the trace of its first message.
	ctx := trace.ContextWithSpanContext(context.Background(), entries[0].span)
	call := &batchCall{entries: entries, wanted: len(entries)}
	call.ctx, call.cancel = context.WithCancelCause(ctx)
	for _, one := range entries {
		one.call = call
		if !one.deadline.IsZero() {
			call.callers.Add(1)
		}
		for _, key := range one.keys {
			if b.keysInFlight == nil {
				b.keysInFlight = map[string]bool{}
			}
			b.keysInFlight[key] = true
		}
	}
	return call
}

// run makes a call, and then starts the next ones.
func (b *batcher) run(call *batchCall) {
	defer call.cancel(nil)
	ctx := context.WithValue(call.ctx, obstacleKey{}, &b.obstacle)
	last := slices.MaxFunc(call.entries, func(a, b *entry) int { return a.deadline.Compare(b.deadline) })
	deadline := last.deadline
	if deadline.IsZero() {
		deadline = time.Now().Add(cmp.Or(b.limits.timeout, Deadline))
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for unsent := call.entries; len(unsent) > 0; {
		unsent = b.send(ctx, unsent)
	}
	// The callers may publish again at once. If they missed the next call, they would split into groups that
	// take turns.
	call.callers.Wait()
	runtime.Gosched()

	b.mutex.Lock()
	defer b.mutex.Unlock()
	for _, one := range call.entries {
		for _, key := range one.keys {
			delete(b.keysInFlight, key)
		}
	}
	b.callsInFlight--
	// While the timer runs, the callers of another call may still join. That merges groups which have split.
	if b.callsInFlight == 0 || b.timer == nil {
		b.flush()
	}
	if b.callsInFlight == 0 && b.onIdle != nil {
		b.onIdle()
	}
}

// send makes one request and gives each message its result. It returns those that need another request,
// because the earlier ones made as many copies as one request to a topic may.
func (b *batcher) send(ctx context.Context, entries []*entry) (unsent []*entry) {
	messages := make([]*bbqv1.Message, len(entries))
	for i, one := range entries {
		messages[i] = one.message
	}
	request := b.target.request(messages)
	request.Independent, request.StopAtRefusal = true, b.stopsAtRefusal
	results, err := b.client.publish(ctx, request)
	if err == nil {
		b.obstacle.Store(nil)
	}
	// Otherwise the first caller that publishes again would get a call of its own.
	b.mutex.Lock()
	b.collectUntil = time.Now().Add(flushInterval)
	b.mutex.Unlock()
	for i, one := range entries {
		if err != nil {
			one.finish(nil, err)
		} else if refusal := results[i].GetError(); refusal == nil {
			one.finish(results[i], nil)
		} else if refusal.GetReason() == "BATCH_FULL" && i > 0 {
			unsent = append(unsent, one)
		} else {
			one.finish(nil, refusalError(refusal))
		}
	}
	return unsent
}
