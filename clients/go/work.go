package bbq

// Workers: a handler for each message of one or more queues, with a graceful stop.
//
// Invariants:
//   - Each queue has its own slots. A handler owns its slot until it returns, even if it was cancelled.
//   - The worker does not settle the message of a cancelled handler, which may have returned unfinished.
//   - CancelMessage is only a request: the handler's result still settles, and its error is no failure.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"go.opentelemetry.io/otel/trace"
)

const (
	concurrencyDefault = 8
	graceDefault       = 25 * time.Second
	// cleanupTimeout is how long cancelled handlers get to return before their messages are requeued anyway.
	cleanupTimeout = 2 * time.Second
	// prefetchMax is the most messages that the server may send to a worker beyond its concurrency.
	prefetchMax = 1000
	// slotsInterval is how often the server is told about a rise in the busy slots, at most.
	slotsInterval = 50 * time.Millisecond
)

// errGraceOver is the cause of a handler's context when the grace period ends.
var errGraceOver = errors.New("the worker is stopping and its grace period has ended")

// Work runs the handler for each message of a queue, several at a time, until ctx ends.
//
// If the handler returns nil, the message is acked. After an error, a panic or [runtime.Goexit] it is retried
// after the queue's backoff. [RetryAfter] sets another delay, [Snooze] postpones it without using an attempt,
// and [Permanent] dead-letters it. Failures are logged (see [WithLogger]), and the nack's reason has the error,
// the frames of a panic, and the wrapped errors. If the handler settles the delivery itself, Work does
// nothing more. [Middleware] runs around the handler.
//
// The next handler starts as soon as one returns, without waiting for the ack's confirmation. While jobs are
// fast, the server sends more than the [Concurrency]. If those wait for a handler, the server asks for them
// back, which costs no attempt. [MaxInFlight] sets a fixed limit instead.
//
// If the server says that a lease is lost, the handler's context is cancelled. A cancelled handler's result
// settles nothing, even if it is nil: the message is redelivered, unless the handler has settled it itself. It
// keeps its slot until it returns. No handler is cancelled because the server is out of reach, and its result
// is sent when the server is back.
//
// [Client.CancelMessage] cancels the handler's context too, with the cause [ErrCancelled], but the lease goes on
// for up to the server's broker.cancel_grace_ms.
// Then nil still acks the message, and an error ends it as cancelled without being logged.
//
// When ctx ends or the client is closed, Work accepts no more messages and returns those that no handler has
// started. Running handlers get the [GraceTime] to finish. Then their contexts are cancelled, they get 2 s to
// return, their messages are returned too, and Work returns nil. No returned message loses an attempt.
// A message of an [AtMostOnce] queue is acked just before its handler starts, and is not returned after that.
//
// Work survives lost connections and server restarts. It stops in the same way and returns an error if the
// queue does not exist, the token may not consume from it, the address has never led to BBQ, or cancelled
// handlers have held all slots for the GraceTime. A nil handler, or a [LivenessFile] that cannot be created, is
// an error too.
func (c *Client) Work(ctx context.Context, queue string, handler Handler, options ...WorkOption) error {
	return c.WorkQueues(ctx, map[string]Handler{queue: handler}, options...)
}

// WorkQueues is [Client.Work] for several queues, with a handler for each. Each queue has its own
// [Concurrency] slots, or those that [QueueConcurrency] gives it. If one queue fails for good, the whole
// worker stops and returns that error.
func (c *Client) WorkQueues(ctx context.Context, handlers map[string]Handler, options ...WorkOption) error {
	return c.work(ctx, handlers, nil, options)
}

// work runs a worker. The router is nil unless the call is [Client.WorkRouter].
func (c *Client) work(ctx context.Context, handlers map[string]Handler, router *Router, options []WorkOption) error {
	opts := consumerOptions{concurrency: concurrencyDefault, grace: graceDefault,
		queueConcurrency: QueueConcurrency{}, sessionID: randomID(),
		livenessFile: strings.TrimSpace(os.Getenv(livenessVariable))}
	for _, option := range options {
		option.apply(&opts)
	}
	if len(handlers) == 0 {
		return errors.New("a worker needs at least one queue")
	}
	for queue := range opts.queueConcurrency {
		if _, ok := handlers[queue]; !ok {
			return fmt.Errorf("QueueConcurrency names the queue %q, which has no handler", queue)
		}
	}
	c.telemetry.findMeterProvider()
	w := &worker{grace: opts.grace, telemetry: c.telemetry}
	for queue, handler := range handlers {
		wrapped, err := wrap(handler, opts.middleware)
		if err != nil {
			return err
		}
		if router != nil {
			wrapped = router.adopting(wrapped)
		}
		w.queues = append(w.queues,
			&workerQueue{worker: w, name: queue, handler: wrapped, running: map[*Delivery]struct{}{}})
	}
	defer c.workers.begin().Done()
	if c.closing.Err() != nil {
		return closedError("the client is closed")
	}
	if opts.livenessFile != "" {
		stopTouching, err := w.startTouching(opts.livenessFile)
		if err != nil {
			return err
		}
		defer stopTouching()
	}
	if router != nil {
		if err := c.prepareQueues(ctx, router); err != nil {
			return err
		}
		if ctx.Err() != nil || c.closing.Err() != nil {
			return nil
		}
		for queue := range handlers {
			// Beside the worker, because no job may wait for a mere warning.
			go c.reportUndeclared(ctx, router, queue)
		}
	}

	// Handlers keep the values of ctx but must outlive it by the grace period.
	w.ctx, w.cancelHandlers = context.WithCancelCause(context.WithoutCancel(ctx))
	ctx, w.requestStop = context.WithCancel(ctx)
	defer w.requestStop()
	w.Lock()
	for _, q := range w.queues {
		q.session = newSession(c, q.name, opts.forQueue(q.name), q)
	}
	w.Unlock()
	select {
	case <-ctx.Done():
	case <-c.closing.Done():
	}
	return w.stop()
}

// forQueue returns a worker's options for one of its queues.
func (o consumerOptions) forQueue(queue string) consumerOptions {
	if concurrency, ok := o.queueConcurrency[queue]; ok {
		o.concurrency = max(concurrency, 1)
	}
	if o.inFlight == 0 {
		o.inFlight, o.prefetch = min(o.concurrency, receiptsMax), prefetchMax
	}
	return o
}

// worker is the state of one call of [Client.WorkQueues].
type worker struct {
	grace     time.Duration
	telemetry *telemetry
	// ctx is the parent of the handlers' contexts. Once it has ended, no handler starts.
	ctx            context.Context
	cancelHandlers context.CancelCauseFunc
	requestStop    context.CancelFunc

	monitor
	queues []*workerQueue
	// failure is the error that has stopped the worker, or nil.
	failure error
}

// workerQueue has the slots of one queue, and owns its session. The worker's lock guards it.
type workerQueue struct {
	*worker
	name    string
	handler Handler
	session *session
	running map[*Delivery]struct{}
	// isWatching is set while checkSlots is scheduled.
	isWatching bool
	// stuckSince is since when cancelled handlers have held all slots, or zero.
	stuckSince time.Time
}

// stop drains the sessions, waits for the handlers and leaves.
func (w *worker) stop() error {
	w.Lock()
	for _, q := range w.queues {
		q.session.drain()
	}
	isRunning := func(q *workerQueue) bool { return len(q.running) > 0 }
	// Stuck handlers have had their grace period.
	isBusy := func(q *workerQueue) bool { return (isRunning(q) && !q.isStuck()) || !q.session.isDrained() }
	w.waitFor(w.grace, func() bool { return !slices.ContainsFunc(w.queues, isBusy) })
	w.cancelHandlers(errGraceOver)
	w.waitFor(cleanupTimeout, func() bool { return !slices.ContainsFunc(w.queues, isRunning) })
	stillRunning, failure := describeRunning(w.queues...), w.failure
	w.Unlock()
	if stillRunning != "" {
		w.telemetry.logger().Error("bbq: the worker has stopped, but cancelled handlers still run",
			"messages", stillRunning)
	}
	var left sync.WaitGroup
	for _, q := range w.queues {
		left.Add(1)
		go func() {
			defer left.Done()
			q.session.leave()
		}()
	}
	left.Wait()
	return failure
}

func (w *worker) fail(err error) {
	w.failure = cmp.Or(w.failure, err)
	w.requestStop()
}

// changed starts the oldest messages, as long as slots are free.
func (q *workerQueue) changed() {
	for len(q.running) < int(q.session.options.concurrency) && q.ctx.Err() == nil && q.session.canStart() {
		job := q.session.take()
		q.running[job] = struct{}{}
		q.watchSlots()
		go q.handle(job)
	}
	q.broadcast()
}

func (q *workerQueue) busySlots() (busy uint32) {
	for job := range q.running {
		if !job.hasCredit {
			busy++
		}
	}
	return busy
}

// handle runs a handler and frees its slot. It takes the lock.
func (q *workerQueue) handle(job *Delivery) {
	if !job.needsAckFirst {
		process(q.ctx, job, q.handler)
	} else if job.takesStart {
		if job.start(q.ctx) {
			process(q.ctx, job, q.handler)
		}
	} else if acked, err := job.ackBeforeStart(q.ctx); acked != nil {
		process(q.ctx, acked, q.handler)
		job.overdue.Store(acked.overdue.Load())
	} else if err != nil {
		what := "bbq: an at-most-once message was being acked and has not started, so it may be lost"
		log(q.ctx, slog.LevelWarn, what, job, errGraceOver)
	}
	job.waitForOverdueHandler()
	q.Lock()
	defer q.Unlock()
	delete(q.running, job)
	q.stuckSince = time.Time{}
	q.session.release(job)
	q.session.reportFreedSlot()
	q.changed()
}

// watchSlots schedules checkSlots, which runs while handlers do and once more after the last has returned.
func (q *workerQueue) watchSlots() {
	if !q.isWatching && q.ctx.Err() == nil {
		q.isWatching = true
		time.AfterFunc(slotsInterval, q.checkSlots)
	}
}

// checkSlots reports busy slots, and fails the worker if it is stuck. It takes the lock.
func (q *workerQueue) checkSlots() {
	q.Lock()
	defer q.Unlock()
	q.isWatching = false
	q.session.reportBusySlots()
	cancelled := 0
	for job := range q.running {
		if job.wasCancelled() {
			cancelled++
		}
	}
	if cancelled == int(q.session.options.concurrency) && q.stuckSince.IsZero() {
		q.stuckSince = time.Now()
	}
	// A stop that was requested does not turn into a failure.
	if q.isStuck() && q.session.state == working {
		q.fail(&Error{Code: connect.CodeAborted,
			Message: "all slots of a queue are held by cancelled handlers that do not return: " +
				describeRunning(q) + "; make them watch their context, and restart the process"})
	}
	if len(q.running) > 0 {
		q.watchSlots()
	}
}

func (q *workerQueue) isStuck() bool {
	return !q.stuckSince.IsZero() && time.Since(q.stuckSince) >= max(q.grace, cleanupTimeout)
}

func describeRunning(queues ...*workerQueue) string {
	var names []string
	for _, q := range queues {
		for job := range q.running {
			name := fmt.Sprint("message ", job.Sequence)
			if job.Kind != "" {
				name += " [" + job.Kind + "]"
			}
			names = append(names, name+" of "+job.Queue)
		}
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// process runs a handler on one delivery, and starts its settlement.
func process(ctx context.Context, job *Delivery, handler Handler) {
	ctx, span := job.client.telemetry.startDeliverySpan(ctx, trace.SpanKindConsumer, "process", "process", job)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx = context.WithValue(ctx, callerKey{}, caller{job, ctx})
	// Only the end of ctx voids the handler's result.
	handlerCtx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)
	onLoss := func(cause error) {
		cancel(cause)
		// The log's handler is the application's code, which must not run under the session's lock.
		what := "bbq: a lease was lost, so its handler is cancelled; it keeps its slot until it returns"
		go log(ctx, slog.LevelWarn, what, job, cause)
	}
	job.onStop(onLoss, interrupt)
	var failure *report
	started := time.Now()
	err := handler(handlerCtx, job)
	if err != nil {
		failure = newReport(err)
		if !job.CancelRequested() {
			span.setError(failure.spanType, failure.message)
		}
	}
	span.End()
	result := dispositionFor(job, failure)
	record := attemptRecord{job: job, duration: time.Since(started), failure: failure}
	if runner := job.runner.Load(); runner != nil && err != nil {
		result = runner.fail(ctx, job, err, result)
	}
	isLost := ctx.Err() != nil
	switch own := job.settlement(); {
	case own != nil:
		record.outcome = outcomeAfter(job, own.disposition)
	case isLost:
		record.outcome = outcomeLost
	default:
		record.outcome = outcomeAfter(job, result)
	}
	record.write(ctx)
	if !isLost {
		job.settleLater(ctx, result)
	}
}

// dispositionFor chooses the settlement for a handler's error, which is nil on success.
func dispositionFor(job *Delivery, err *report) disposition {
	switch {
	case err == nil:
		return disposition{ack: true}
	case err.isPermanent:
		return deadLetterDisposition(err.reason())
	case err.snooze != nil:
		options := []NackOption{*err.snooze}
		if reason := job.unhandledReason.Load(); reason != nil {
			options = append(options, *reason)
		}
		return nackDisposition(options)
	}
	nack := disposition{reason: err.reason()}
	if err.retryAfter != nil {
		Delay(*err.retryAfter).nack(&nack)
	}
	return nack
}
