package bbq

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
)

const (
	concurrencyDefault = 8
	graceDefault       = 25 * time.Second
	// How long handlers may take to end once they were cancelled.
	cancelling = time.Second
)

// errGraceOver is the cause of a handler's context when it has to end, because the worker ends.
var errGraceOver = errors.New("the worker ends, and its grace time is over")

// Handler works on one message. Its context ends when the lease is lost, or the grace time is over.
type Handler func(ctx context.Context, job *Delivery) error

// Work calls the handler for each message of a queue, several at once, until the context ends.
//
// When the handler returns nil the message is acked. After an error it comes again after the queue's backoff; after [RetryAfter] when
// that says; after [Permanent] it goes to the dead letters. A panic is an error like any other. Errors are logged with [log/slog]. A handler
// may settle the delivery itself: then nothing more is done. If the lease is lost, the handler's context ends and its result counts
// for nothing.
//
// When the context ends, or the client is closed, Work takes no more and gives back what no handler began. Handlers may finish within
// the [GraceTime]. Then their contexts end, and what is left goes back. Work returns nil.
//
// Work waits for a server that is away. It returns an error if the queue is not there, or the token may not consume from it.
func (c *Client) Work(ctx context.Context, queue string, handler Handler, options ...WorkOption) error {
	terms := terms{concurrency: concurrencyDefault, grace: graceDefault}
	for _, option := range options {
		option.change(&terms)
	}
	if terms.inFlight == 0 {
		terms.inFlight = terms.concurrency + terms.concurrency/4
	}
	c.mutex.Lock()
	if c.closed {
		c.mutex.Unlock()
		return errClientClosed
	}
	c.workers.Add(1)
	c.mutex.Unlock()
	defer c.workers.Done()

	// Only its values: messages are worked on after its end.
	lasting, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancel(nil)
	work := &work{subscription: c.subscribe(context.WithoutCancel(ctx), queue, terms), handler: handler, ctx: lasting}
	if terms.concurrency > 1 {
		work.transactor = newTransactor(c)
	}
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		work.run(terms.concurrency)
	}()
	select {
	case <-ctx.Done():
	case <-c.closing:
	case <-work.subscription.ended:
	}
	work.subscription.stop()
	if !within(terms.grace, finished) {
		cancel(errGraceOver)
		within(cancelling, finished)
	}
	return work.end()
}

// work is one call of [Client.Work].
type work struct {
	subscription *Subscription
	handler      Handler
	transactor   *transactor
	// The end of ctx cancels all handlers.
	ctx context.Context
}

// run works until there are no more messages.
func (w *work) run(concurrency uint32) {
	var running sync.WaitGroup
	for range concurrency {
		running.Go(func() {
			for {
				job, err := w.subscription.next(context.Background())
				if err != nil {
					return
				}
				w.do(job)
			}
		})
	}
	running.Wait()
}

// end gives back what handlers still have that did not end, and returns why the subscription failed, if it did.
func (w *work) end() error {
	for _, job := range w.subscription.leases.deliveries() {
		job.settlement(w.ctx, interrupted, nil)
	}
	within(closeSettlements, w.subscription.ended)
	w.subscription.end()
	if errors.Is(w.subscription.err, ErrClosed) {
		return nil
	}
	return w.subscription.err
}

// interrupted is what becomes of a message whose handler had to end. That is not the message's fault, so the attempt does not count.
var interrupted = verdict{unstarted: true}

func (w *work) do(job *Delivery) {
	ctx, span := about(w.ctx, trace.SpanKindConsumer, "process", "process", job)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	job.transactor, job.quickUntil = w.transactor, time.Now().Add(quick)
	job.onLoss(cancel)
	err := w.call(ctx, job)
	if job.isLost() || (job.Settled() && errors.Is(err, ErrLeaseLost)) {
		span.end(ErrLeaseLost)
		log(ctx, slog.LevelWarn, "bbq: a lease was lost, and the result of its handler does not count", job, err)
		return
	}
	span.end(err)
	verdict := verdict{ack: true}
	if err != nil {
		verdict = w.judge(ctx, job, err)
	}
	if job.Receipt == "" || job.Settled() {
		return
	}
	settled := job.settlement(ctx, verdict, func(err error) { job.logUnsettled(ctx, err) })
	select {
	case <-settled.done:
	case <-w.ctx.Done():
	}
}

// judge says what becomes of a message after an error of its handler, and logs it.
func (w *work) judge(ctx context.Context, job *Delivery, err error) verdict {
	if w.ctx.Err() != nil {
		log(ctx, slog.LevelWarn, "bbq: a handler was interrupted, and its message goes back", job, err)
		return interrupted
	}
	verdict := verdict{reason: cut(err.Error())}
	later, isLater := errors.AsType[RetryAfter](err)
	_, verdict.deadLetter = errors.AsType[Permanent](err)
	switch {
	case verdict.deadLetter:
		log(ctx, slog.LevelError, "bbq: a handler failed for good", job, err)
	case job.Receipt == "":
		log(ctx, slog.LevelError, "bbq: a handler failed, and its message is gone", job, err)
	case job.LastAttempt:
		log(ctx, slog.LevelError, "bbq: a handler failed at the last attempt", job, err)
	default:
		verdict.delayed, verdict.delay = isLater, time.Duration(later)
		log(ctx, slog.LevelWarn, "bbq: a handler failed, and its message comes again", job, err)
	}
	return verdict
}

// panicked is what a handler panicked with.
type panicked struct {
	value any
	stack string
}

func (p panicked) Error() string { return fmt.Sprintf("panic: %v", p.value) }

func (w *work) call(ctx context.Context, job *Delivery) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = panicked{value, string(debug.Stack())}
		}
	}()
	return w.handler(ctx, job)
}

func log(ctx context.Context, level slog.Level, what string, job *Delivery, err error) {
	about := []any{"queue", job.Queue, "sequence", job.Sequence, "attempt", job.Attempt, "error", err}
	if panicked, ok := errors.AsType[panicked](err); ok {
		about = append(about, "stack", panicked.stack)
	}
	slog.Log(ctx, level, what, about...)
}
