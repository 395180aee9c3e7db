package bbq

import (
	"context"
	"errors"
	"log/slog"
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

// Work runs the handler for each message of a queue, several at a time, until ctx ends.
//
// If the handler returns nil, the message is acked. After an error, a panic or [runtime.Goexit] it is retried
// after the queue's backoff. [RetryAfter] sets another delay, [Snooze] postpones it without using an attempt,
// and [Permanent] dead-letters it. Failures are logged with [log/slog], and the nack's reason has the error,
// the frames of a panic, and the wrapped errors. If the handler settles the delivery itself, Work does
// nothing more. [Middleware] runs around the handler.
//
// The next handler starts as soon as one returns, without waiting for the ack's confirmation. While jobs are
// fast, the server sends more than the [Concurrency]. Once one of those has waited 50 ms for a handler, Work
// returns all that it cannot start, without using an attempt. [MaxInFlight] sets a fixed limit instead.
//
// If the lease is lost, the handler's context is cancelled. A cancelled handler's result settles nothing,
// even if it is nil: the message is redelivered, unless the handler has settled it itself. It no longer
// counts towards the [Concurrency], even if it keeps running.
//
// When ctx ends or the client is closed, Work accepts no more messages and returns those that no handler has
// started. Running handlers get the [GraceTime] to finish. Then their contexts are cancelled, their messages
// are returned too, and Work returns nil. No returned message loses an attempt. Messages of an [AtMostOnce]
// queue cannot be returned, so Work goes on handling them for the GraceTime, and logs how many were left.
//
// Work survives lost connections and server restarts. It returns an error if the handler is nil, the queue
// does not exist, or the token may not consume from it.
func (c *Client) Work(ctx context.Context, queue string, handler Handler, options ...WorkOption) error {
	opts := consumerOptions{concurrency: concurrencyDefault, grace: graceDefault}
	for _, option := range options {
		option.apply(&opts)
	}
	handler, err := wrap(handler, opts.middleware)
	if err != nil {
		return err
	}
	if opts.inFlight == 0 {
		opts.inFlight, opts.prefetch = opts.concurrency, prefetchMax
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
	go worker.run(opts.concurrency, finished)
	select {
	case <-ctx.Done():
	case <-c.closing:
	case <-worker.subscription.ended:
	}
	worker.subscription.drain()
	if !waitAll(opts.grace, finished) {
		cancel(errGraceOver)
		waitAll(cancelTimeout, finished)
	}
	worker.subscription.Close()
	if failure := worker.subscription.failure.Load(); failure != nil {
		return failure
	}
	return nil
}

// worker is the state of one call of [Client.Work].
type worker struct {
	subscription *Subscription
	handler      Handler
	transactor   *transactor
	// settling counts the results of handlers that the server has not confirmed yet.
	settling sync.WaitGroup
	// Cancelling ctx cancels all handlers.
	ctx context.Context
}

// run starts a handler for each message until the subscription stops. It closes finished once all have ended
// and their settlements have an outcome.
func (w *worker) run(concurrency uint32, finished chan<- struct{}) {
	defer close(finished)
	defer w.awaitSettlements()
	var running sync.WaitGroup
	defer running.Wait()
	for slots := make(chan struct{}, concurrency); ; {
		if slots <- struct{}{}; w.ctx.Err() != nil {
			return
		}
		job, err := w.subscription.next(w.ctx)
		if err != nil {
			return
		}
		running.Go(func() { w.process(job, sync.OnceFunc(func() { <-slots })) })
	}
}

func (w *worker) awaitSettlements() {
	settled := make(chan struct{})
	go func() {
		w.settling.Wait()
		close(settled)
	}()
	select {
	case <-settled:
	case <-w.ctx.Done():
	}
}

// process frees its slot as soon as the lease is lost, because the server then sends another message.
func (w *worker) process(job *Delivery, freeSlot func()) {
	defer freeSlot()
	ctx, span := startDeliverySpan(w.ctx, trace.SpanKindConsumer, "process", "process", job)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	job.transactor, job.batchUntil = w.transactor, time.Now().Add(batchWindow)
	job.onLoss(func(cause error) {
		what := "bbq: a lease was lost, so its handler is cancelled; if it ignores that, it keeps running"
		log(ctx, slog.LevelWarn, what, job, cause)
		cancel(cause)
		freeSlot()
	})
	var failure *report
	if err := w.handler(ctx, job); err != nil {
		failure = newReport(err)
		span.setError(failure.spanType, failure.message)
	}
	span.End()
	w.settle(ctx, job, failure)
}

// settle reports a handler's result to the server, without waiting for the response.
func (w *worker) settle(ctx context.Context, job *Delivery, failure *report) {
	disposition := disposition{ack: true}
	if ctx.Err() != nil {
		log(ctx, slog.LevelWarn, "bbq: a cancelled handler ended, and its result is ignored", job, failure)
		if !job.Settled() {
			// The server has taken the message back, or will when the lease expires or the session ends.
			job.leases.release(job.Receipt)
		}
		return
	} else if failure != nil {
		disposition = handleFailure(ctx, job, failure)
	}
	if job.Receipt == "" || job.Settled() {
		return
	}
	w.settling.Add(1)
	job.startSettlement(ctx, disposition, func(err error) {
		job.logUnsettled(ctx, err)
		w.settling.Done()
	})
}

// handleFailure logs a handler's error and chooses the nack for it.
func handleFailure(ctx context.Context, job *Delivery, err *report) disposition {
	nack := disposition{reason: err.reason(), deadLetter: err.isPermanent}
	switch {
	case job.Settled():
		log(ctx, slog.LevelError, "bbq: a handler failed after its own ack or nack, so no nack follows", job,
			err)
	case nack.deadLetter:
		log(ctx, slog.LevelError, "bbq: a handler failed permanently", job, err)
	case job.Receipt == "":
		log(ctx, slog.LevelError, "bbq: a handler failed, and its at-most-once message is lost", job, err)
	case err.snooze != nil:
		return nackDisposition([]NackOption{*err.snooze})
	case job.LastAttempt:
		log(ctx, slog.LevelError, "bbq: a handler failed at the last attempt", job, err)
	default:
		if err.retryAfter != nil {
			Delay(*err.retryAfter).nack(&nack)
		}
		log(ctx, slog.LevelWarn, "bbq: a handler failed, and its message will be retried", job, err)
	}
	return nack
}

func log(ctx context.Context, level slog.Level, what string, job *Delivery, err error) {
	attrs := []any{"queue", job.Queue, "sequence", job.Sequence, "attempt", job.Attempt}
	if report, ok := err.(*report); !ok {
		attrs = append(attrs, "error", err)
	} else if report != nil {
		attrs = append(attrs, report.logAttrs()...)
	}
	slog.Log(ctx, level, what, attrs...)
}
