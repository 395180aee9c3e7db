package bbq

// The default deadline, and the record of one attempt of a call.
//
// A deadline that the caller gave is absolute. The default one does not count the time in which the body of a
// request or response is moving, and is not sent as grpc-timeout, so a large message crosses a slow link.

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// Deadline is the timeout of a call whose context has no deadline, retries included. The time in which a
// request or a response is being transferred does not count.
const Deadline = 30 * time.Second

// meteredBytesMin is the size from which a request takes more than one read.
const meteredBytesMin = 8 << 10

var errBudgetSpent = fmt.Errorf("the default timeout has passed: %w", context.DeadlineExceeded)

// budget is a deadline that can be postponed.
type budget struct {
	// members are the deadlines of the callers that wait for this call.
	members []postponer

	mutex sync.Mutex
	end   time.Time
	timer *time.Timer
}

type postponer interface{ postpone(by time.Duration) }

type budgetKey struct{}

// withDeadline applies limit as a budget, unless ctx already has a deadline or a budget.
func withDeadline(ctx context.Context, limit time.Duration, members ...postponer) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || budgetOf(ctx) != nil {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	b := &budget{members: members, end: time.Now().Add(limit)}
	b.timer = time.AfterFunc(limit, func() { cancel(errBudgetSpent) })
	return context.WithValue(ctx, budgetKey{}, b), func() {
		b.timer.Stop()
		cancel(nil)
	}
}

func budgetOf(ctx context.Context) *budget {
	b, _ := ctx.Value(budgetKey{}).(*budget)
	return b
}

// deadlineOf returns when a context from withDeadline ends, unless it is postponed.
func deadlineOf(ctx context.Context) time.Time {
	b := budgetOf(ctx)
	if b == nil {
		end, _ := ctx.Deadline()
		return end
	}
	b.mutex.Lock()
	defer b.mutex.Unlock()
	return b.end
}

// postpone may be called on a nil *budget.
func (b *budget) postpone(by time.Duration) {
	if b == nil {
		return
	}
	for _, member := range b.members {
		member.postpone(by)
	}
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.end = b.end.Add(by); b.timer.Stop() {
		b.timer.Reset(time.Until(b.end))
	}
}

// attempt is what the connection and a caller know about one attempt of a call.
type attempt struct {
	budget *budget
	// state changes at most once, from attemptUndecided.
	state atomic.Uint32
	link  atomic.Pointer[link]
	// isReceiving is set from the first byte of a response message until its last.
	isReceiving atomic.Bool
	messages    atomic.Uint64
}

// The states of an attempt.
const (
	attemptUndecided = iota
	attemptSent
	attemptWithdrawn
)

type attemptKey struct{}

func withAttempt(ctx context.Context) (context.Context, *attempt) {
	a := &attempt{budget: budgetOf(ctx)}
	return context.WithValue(ctx, attemptKey{}, a), a
}

// attemptOf returns a record that nobody reads if ctx has none.
func attemptOf(ctx context.Context) *attempt {
	if a, ok := ctx.Value(attemptKey{}).(*attempt); ok {
		return a
	}
	return new(attempt)
}

// claim reports whether the connection may send the request.
func (a *attempt) claim() bool { return a.state.CompareAndSwap(attemptUndecided, attemptSent) }

// withdraw reports whether the request is unsent. If so, it never will be sent.
func (a *attempt) withdraw() bool {
	a.state.CompareAndSwap(attemptUndecided, attemptWithdrawn)
	return a.state.Load() == attemptWithdrawn
}

// endMessage records that a message of a stream is complete.
func (a *attempt) endMessage() {
	a.isReceiving.Store(false)
	a.messages.Add(1)
}

func (a *attempt) meterRequest(request *http.Request) *http.Request {
	if a.budget == nil || request.ContentLength < meteredBytesMin {
		return request
	}
	request = request.WithContext(request.Context())
	request.Body = &meteredBody{ReadCloser: request.Body, budget: a.budget, isMoving: new(atomic.Bool)}
	return request
}

func (a *attempt) meterResponse(response *http.Response) {
	response.Body = &meteredBody{ReadCloser: response.Body, budget: a.budget, isMoving: &a.isReceiving}
}

// meteredBody gives the time between two of its reads back to a budget.
type meteredBody struct {
	io.ReadCloser
	budget   *budget
	isMoving *atomic.Bool
	readAt   time.Time
}

func (b *meteredBody) Read(buffer []byte) (int, error) {
	count, err := b.ReadCloser.Read(buffer)
	if count > 0 {
		now := time.Now()
		if b.isMoving.Swap(true) {
			b.budget.postpone(now.Sub(b.readAt))
		}
		b.readAt = now
	}
	return count, err
}
