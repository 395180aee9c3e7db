package bbq

// A kind in a worker: its typed handler, its timeout, and whether a failure is retried or final.
//
// Invariants:
//   - The server counts the attempts, so a crash uses one like any other failure.
//   - The worker judges a failure after the middleware has returned, so the error is never wrapped.
//   - The hook runs before the dead letter is made. A crash between them repeats the hook, and does not skip it.
//   - A worker runs one attempt of a job at a time, or the retries of a hanging job would take every slot.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// timeoutGrace is how long after its timeout a job keeps its lease, if the handler does not return.
	timeoutGrace = 30 * time.Second
	// After hookTimeout, a job becomes a dead letter although its hook has not returned.
	hookTimeout = time.Minute
	// predecessorSnooze postpones a job whose earlier attempt still runs in this worker.
	predecessorSnooze = Snooze(time.Second)
)

// ErrCrashed is wrapped by the failure of a job whose handler does not run again after a crash or a lost lease:
// either the kind's [Attempts] are used up, or the queue's last attempt is left to the failure hook.
var ErrCrashed = errors.New("ended with a crash or a lost lease")

// TimeoutError is the failure of an attempt that has exceeded its kind's [Timeout], and the cause of the handler's
// context. It wraps [context.DeadlineExceeded].
type TimeoutError struct {
	// Kind is the name of the kind, and Limit its timeout.
	Kind  string
	Limit time.Duration

	// late is the handler's error after the timeout, or nil. It is not wrapped, because a late Snooze or Permanent
	// must not decide the outcome.
	late *report
}

// Error names the kind, the limit, and the error that the handler has returned afterwards.
func (e *TimeoutError) Error() string {
	text := fmt.Sprintf("the kind %q exceeded its timeout of %v", e.Kind, e.Limit)
	if e.late != nil {
		text += ", and then failed with " + e.late.reason()
	}
	return text
}

// Unwrap returns context.DeadlineExceeded.
func (e *TimeoutError) Unwrap() error { return context.DeadlineExceeded }

// Registration is a kind's handler in a [Router]; see [Kind.Register].
type Registration[T any] struct {
	kind   Kind[T]
	runner *runner
}

// Register adds the kind's handler to a router. It has the rules and the panics of [Router.On].
//
// The handler's result counts like that of any [Handler], with the kind's [Attempts], [RetryBackoff] and [Timeout].
// [Delivery.LastAttempt] is also true at the kind's last attempt.
//
// The options overrule the kind's Attempts, RetryBackoff and Timeout, for values that come from the worker's
// configuration. Register panics if an option is invalid, or is another option than these three.
//
// The argument is decoded as in [DecodeJSON], so a missing field has its zero value. A job with an unknown field at
// any depth, a value of another type or several arguments waits for another version of the worker, as in
// [Router.Handle]. An unknown field or a further argument whose value is zero, such as null or "", is ignored.
// A type with an UnmarshalJSON method must refuse unknown fields itself. A body that is not a call
// becomes a dead letter at once.
func (k Kind[T]) Register(
	router *Router, handler func(ctx context.Context, job *Delivery, arg T) error, options ...KindOption,
) Registration[T] {
	if err := k.config.check(); err != nil {
		panic("bbq: a kind must be declared with NewKind")
	}
	if handler == nil {
		panic(fmt.Sprintf("bbq: the handler for the kind %q is nil", k.config.name))
	}
	config := k.config.with(options)
	if config.queue != k.config.queue || config.window != k.config.window {
		panic(fmt.Sprintf("bbq: pass the Queue and the DeduplicationWindow of the kind %q to NewKind, "+
			"because Enqueue needs them too", config.name))
	}
	r := &runner{kindConfig: config, router: router, grace: timeoutGrace, running: map[jobKey]*Delivery{}}
	router.On(r.name, func(ctx context.Context, job *Delivery) error {
		r.adopt(job)
		arg, err := decodeCall[T](job.Body)
		if errors.Is(err, errNotACall) {
			return err
		}
		if err != nil {
			return router.waitForOtherWorker(ctx, job, mismatch{
				logLine: "bbq: a job does not fit its kind, so it waits up to an hour for another worker",
				reason:  Reason(fmt.Sprintf("this worker's kind %q cannot take the call: %s", r.name, summarizeMisfit(err))),
				// Not %w, because a Permanent from an UnmarshalJSON method must not skip the attempts.
				problem: fmt.Errorf("this worker's kind %q cannot take the call: %v; "+
					"deploy a worker whose argument type fits", r.name, err),
			})
		}
		return r.attempt(ctx, job, func(ctx context.Context) error { return handler(ctx, job, arg) })
	})
	if router.runners == nil {
		router.runners = map[string]*runner{}
	}
	router.runners[r.name] = r
	return Registration[T]{k, r}
}

// OnFailure sets the hook that runs when a job has failed for good: at its last attempt, or with a [Permanent]
// error. The argument is nil if it could not be decoded. OnFailure must not be called once a worker uses the router.
//
// The hook runs before the job becomes a dead letter, with a context that ends after 60 s. The worker waits no
// longer, and only logs the hook's error or panic. The hook is missed if the handler settles the job itself, or if
// the server ends the job, as after a first crash in the queue's last attempt. It is repeated if the worker dies
// before the dead letter is stored.
func (r Registration[T]) OnFailure(hook func(ctx context.Context, job *Delivery, arg *T, err error) error) {
	if hook == nil {
		panic(fmt.Sprintf("bbq: the failure hook for the kind %q is nil", r.runner.name))
	}
	r.runner.hook = func(ctx context.Context, job *Delivery, failure error) error {
		// The handler may have changed its own copy, and an UnmarshalJSON method may panic.
		var arg T
		err := guard(func() (err error) {
			arg, err = decodeCall[T](job.Body)
			return err
		})
		if err != nil {
			return hook(ctx, job, nil, failure)
		}
		return hook(ctx, job, &arg, failure)
	}
}

// runner is a registered kind, without the type of its argument.
type runner struct {
	kindConfig
	router *Router
	// grace is timeoutGrace, except in tests.
	grace time.Duration
	// hook may be nil.
	hook func(ctx context.Context, job *Delivery, failure error) error
	// schedule is nil unless the kind is periodic.
	schedule *ScheduleSpec
	// limits is nil unless [Client.WorkRouter] has read the settings of the kind's queue.
	limits atomic.Pointer[queueLimits]

	// mutex guards running, which has the deliveries whose handlers have not returned.
	mutex   sync.Mutex
	running map[jobKey]*Delivery
}

// jobKey identifies a job in one queue of one worker: by its ID, or else by its sequence number.
type jobKey struct {
	session  *session
	id       string
	sequence uint64
}

func keyOf(job *Delivery) jobKey {
	if job.ID != "" {
		return jobKey{session: job.session, id: job.ID}
	}
	return jobKey{session: job.session, sequence: job.Sequence}
}

// adopt makes the worker apply the kind's options to a delivery.
func (r *runner) adopt(job *Delivery) {
	job.runner.Store(r)
	if r.isLastAttempt(job) {
		job.LastAttempt = true
	}
}

func (r *runner) isLastAttempt(job *Delivery) bool {
	return r.attempts > 0 && job.Attempt >= r.attempts
}

// limitsFor returns the kind's own limits for a job of another queue than the kind's.
func (r *runner) limitsFor(job *Delivery) queueLimits {
	if limits := r.limits.Load(); limits != nil && job.Queue == r.queue {
		return *limits
	}
	return queueLimits{timeout: r.timeout}
}

// hasFailedForGood reports whether a failure has used up the kind's attempts.
func (r *runner) hasFailedForGood(job *Delivery) bool {
	guard := r.limitsFor(job).guard
	return r.isLastAttempt(job) && (guard == nil || guard.isFinal(job))
}

func (r *runner) hasCrashedForGood(job *Delivery) bool {
	// An outage can make a lease expire, which a worker cannot tell from a crash.
	if r.attempts > 0 && job.Attempt > r.attempts && r.limitsFor(job).guard == nil {
		// After a nack, a release that allows more attempts has asked for this one.
		return job.previousAttempt != bbqv1.AttemptEnd_ATTEMPT_END_NACKED
	}
	// After another crash, the server would make the dead letter, and no hook would run.
	return r.hook != nil && job.isQueuesLastAttempt && job.previousAttempt == bbqv1.AttemptEnd_ATTEMPT_END_LOST
}

// attempt calls the handler, unless the job has no attempts left or still runs.
func (r *runner) attempt(ctx context.Context, job *Delivery, handler func(context.Context) error) error {
	if r.hasCrashedForGood(job) {
		return fmt.Errorf("attempt %d %w", job.Attempt-1, ErrCrashed)
	}
	key := keyOf(job)
	if !r.begin(key, job) {
		if r.router.shouldLog(r.name) {
			job.logger().ErrorContext(ctx, "bbq: a job waits for an earlier attempt that still runs; "+
				"restart the worker if that hangs", job.logAttrs()...)
		}
		job.isPutBack.Store(true)
		return predecessorSnooze
	}
	run := func(ctx context.Context) error {
		defer r.end(key, job)
		return handler(ctx)
	}
	limits, startedAt := r.limitsFor(job), time.Now()
	err := r.runWithTimeout(ctx, job, limits.timeout, run)
	if err == nil && limits.guard != nil {
		limits.guard.recordSuccess(job, startedAt)
	}
	return err
}

// begin records that a job runs. It reports false if an earlier attempt is in the way.
func (r *runner) begin(key jobKey, job *Delivery) bool {
	// Deliveries without a session come from tests, where unrelated jobs have the same key.
	if key.session == nil {
		return true
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	// A handler that has settled its own job, as with AckAndPublish, has made way for the next one.
	if earlier := r.running[key]; earlier != nil && (!earlier.Settled() || earlier.overdue.Load() != nil) {
		return false
	}
	r.running[key] = job
	return true
}

func (r *runner) end(key jobKey, job *Delivery) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.running[key] == job {
		delete(r.running, key)
	}
}

// runWithTimeout returns at the latest when the grace after the timeout ends. If the handler still runs then, the
// delivery is marked as overdue. A limit of 0 means none.
func (r *runner) runWithTimeout(
	ctx context.Context, job *Delivery, limit time.Duration, handler func(context.Context) error,
) error {
	if limit == 0 {
		return handler(ctx)
	}
	deadline := time.Now().Add(limit)
	ctx, cancel := context.WithDeadlineCause(ctx, deadline, &TimeoutError{Kind: r.name, Limit: limit})
	defer cancel()
	graceOver := time.NewTimer(time.Until(deadline.Add(r.grace)))
	defer graceOver.Stop()
	result := goGuarded(func() error { return handler(ctx) })
	select {
	case err := <-result:
		if time.Now().Before(deadline) {
			return err
		}
		timeout := &TimeoutError{Kind: r.name, Limit: limit}
		if err != nil {
			timeout.late = newReport(err)
		}
		return timeout
	case <-graceOver.C:
		job.overdue.Store(&result)
		return &TimeoutError{Kind: r.name, Limit: limit}
	}
}

// fail applies the kind's attempts and backoff to the nack for a handler's error, and runs the hook if the failure
// is final. ctx ends with the lease or the worker's grace period.
func (r *runner) fail(ctx context.Context, job *Delivery, failure error, nack disposition) disposition {
	if nack.action == bbqv1.NackAction_NACK_ACTION_SNOOZE || ctx.Err() != nil || job.Settled() || job.CancelRequested() {
		return nack
	}
	isFinal := nack.action == bbqv1.NackAction_NACK_ACTION_DEAD_LETTER || r.hasFailedForGood(job)
	// A circuit breaker could repeat the queue's last attempt, but must not after the hook has called it final.
	if r.hook != nil && (isFinal || job.isQueuesLastAttempt) {
		r.runHook(ctx, job, failure)
		isFinal = true
	}
	if isFinal {
		return deadLetterDisposition(nack.reason)
	}
	if r.backoff != nil && !nack.delayed {
		Delay(r.backoff.delayAfter(job.Attempt)).nack(&nack)
	}
	return nack
}

func (r *runner) runHook(ctx context.Context, job *Delivery, failure error) {
	ctx, cancel := context.WithTimeout(ctx, hookTimeout)
	defer cancel()
	var err error
	select {
	case err = <-goGuarded(func() error { return r.hook(ctx, job, failure) }):
	case <-time.After(hookTimeout):
		err = fmt.Errorf("the hook still runs after %v", hookTimeout)
	}
	if err != nil {
		job.logger().Log(ctx, slog.LevelError, "bbq: a failure hook failed",
			append(job.logAttrs(), newReport(err).logAttrs()...)...)
	}
}
