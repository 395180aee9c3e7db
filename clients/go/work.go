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
	// How long handlers get to finish after their contexts are cancelled.
	cancelTimeout = time.Second
)

// errGraceOver is the cause of a handler's context when the grace period ends.
var errGraceOver = errors.New("the worker is stopping and its grace period has ended")

var errNilHandler = errors.New("the handler is nil")

// Handler processes one message. The work must be finished when it returns, because a nil error acks the
// message. Its context is cancelled if the lease is lost or the grace period ends.
type Handler func(ctx context.Context, job *Delivery) error

// Work runs the handler for each message of a queue, several at a time, until ctx ends.
//
// If the handler returns nil, the message is acked. After an error or a panic it is retried after the queue's
// backoff. [RetryAfter] sets another delay, and [Permanent] dead-letters it. Errors are logged with
// [log/slog]. If the handler settles the delivery itself, Work does nothing more. If the lease is lost, the
// handler's context is cancelled and its result ignored.
//
// When ctx ends or the client is closed, Work accepts no more messages and returns those that no handler has
// started. Running handlers get the [GraceTime] to finish. Then their contexts are cancelled, their messages
// are returned too, and Work returns nil.
//
// Work survives lost connections and server restarts. It returns an error if the handler is nil, the queue
// does not exist, or the token may not consume from it.
func (c *Client) Work(ctx context.Context, queue string, handler Handler, options ...WorkOption) error {
	if handler == nil {
		// It would panic on, and so use up, every attempt of every message.
		return errNilHandler
	}
	opts := consumerOptions{concurrency: concurrencyDefault, grace: graceDefault}
	for _, option := range options {
		option.apply(&opts)
	}
	if opts.inFlight == 0 {
		opts.inFlight = opts.concurrency + opts.concurrency/4
	}
	c.mutex.Lock()
	if c.closed {
		c.mutex.Unlock()
		return errClientClosed
	}
	c.workers.Add(1)
	c.mutex.Unlock()
	defer c.workers.Done()

	// Handlers keep the values of ctx but must outlive it by the grace period.
	handlerCtx, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancel(nil)
	worker := &worker{subscription: c.subscribe(context.WithoutCancel(ctx), queue, opts), handler: handler,
		ctx: handlerCtx}
	if opts.concurrency > 1 {
		worker.transactor = newTransactor(c)
	}
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		worker.run(opts.concurrency)
	}()
	select {
	case <-ctx.Done():
	case <-c.closing:
	case <-worker.subscription.ended:
	}
	worker.subscription.stop()
	if !waitAll(opts.grace, finished) {
		cancel(errGraceOver)
		waitAll(cancelTimeout, finished)
	}
	return worker.end()
}

// worker is the state of one call of [Client.Work].
type worker struct {
	subscription *Subscription
	handler      Handler
	transactor   *transactor
	// Cancelling ctx cancels all handlers.
	ctx context.Context
}

// run processes messages until the subscription stops.
func (w *worker) run(concurrency uint32) {
	var running sync.WaitGroup
	for range concurrency {
		running.Go(func() {
			for {
				job, err := w.subscription.next(context.Background())
				if err != nil {
					return
				}
				w.process(job)
			}
		})
	}
	running.Wait()
}

// end returns the messages of unfinished handlers, and reports the subscription's error, if any.
func (w *worker) end() error {
	for _, job := range w.subscription.leases.deliveries() {
		job.startSettlement(w.ctx, interrupted, nil)
	}
	waitAll(closeSettlements, w.subscription.ended)
	w.subscription.end()
	if errors.Is(w.subscription.err, ErrClosed) {
		return nil
	}
	return w.subscription.err
}

// interrupted returns a message without counting the attempt, because the message did not cause the stop.
var interrupted = disposition{unstarted: true}

func (w *worker) process(job *Delivery) {
	ctx, span := startDeliverySpan(w.ctx, trace.SpanKindConsumer, "process", "process", job)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	job.transactor, job.batchUntil = w.transactor, time.Now().Add(batchWindow)
	job.onLoss(cancel)
	err := w.call(ctx, job)
	if job.isLost() || (job.Settled() && errors.Is(err, ErrLeaseLost)) {
		span.end(ErrLeaseLost)
		log(ctx, slog.LevelWarn, "bbq: a lease was lost, so its handler's result is ignored", job, err)
		return
	}
	span.end(err)
	disposition := disposition{ack: true}
	if err != nil {
		disposition = w.handleFailure(ctx, job, err)
	}
	if job.Receipt == "" || job.Settled() {
		return
	}
	settled := job.startSettlement(ctx, disposition, func(err error) { job.logUnsettled(ctx, err) })
	select {
	case <-settled.done:
	case <-w.ctx.Done():
	}
}

// handleFailure logs a handler's error and chooses the nack for it.
func (w *worker) handleFailure(ctx context.Context, job *Delivery, err error) disposition {
	if w.ctx.Err() != nil {
		log(ctx, slog.LevelWarn, "bbq: a handler was interrupted, and its message returns to the queue", job,
			err)
		return interrupted
	}
	disposition := disposition{reason: truncateReason(err.Error())}
	later, isLater := errors.AsType[RetryAfter](err)
	_, disposition.deadLetter = errors.AsType[Permanent](err)
	switch {
	case disposition.deadLetter:
		log(ctx, slog.LevelError, "bbq: a handler failed permanently", job, err)
	case job.Receipt == "":
		log(ctx, slog.LevelError, "bbq: a handler failed, and its at-most-once message is lost", job, err)
	case job.LastAttempt:
		log(ctx, slog.LevelError, "bbq: a handler failed at the last attempt", job, err)
	default:
		disposition.delayed, disposition.delay = isLater, time.Duration(later)
		log(ctx, slog.LevelWarn, "bbq: a handler failed, and its message will be retried", job, err)
	}
	return disposition
}

// panicError is the value and stack of a handler's panic.
type panicError struct {
	value any
	stack string
}

func (p panicError) Error() string { return fmt.Sprintf("panic: %v", p.value) }

func (w *worker) call(ctx context.Context, job *Delivery) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = panicError{value, string(debug.Stack())}
		}
	}()
	return w.handler(ctx, job)
}

func log(ctx context.Context, level slog.Level, what string, job *Delivery, err error) {
	attrs := []any{"queue", job.Queue, "sequence", job.Sequence, "attempt", job.Attempt, "error", err}
	if panicError, ok := errors.AsType[panicError](err); ok {
		attrs = append(attrs, "stack", panicError.stack)
	}
	slog.Log(ctx, level, what, attrs...)
}
