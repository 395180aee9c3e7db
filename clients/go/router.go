package bbq

// The router chooses a handler by the message's kind, and prepares the queues of its kinds for a worker.
//
// A message of an unknown kind is snoozed, because during a deployment a newer worker may know it. Its wait
// counts from when it was due, so a delayed message gets as long as any other.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	unknownKindWait        = time.Hour
	unknownKindSnoozeMin   = 5 * time.Second
	unknownKindSnoozeMax   = 5 * time.Minute
	unknownKindLogInterval = time.Minute
)

// Router has a handler for each kind of message. Add typed handlers with [Kind.Register] and plain ones with
// [Router.On]. Then call [Client.WorkRouter], or pass [Router.Handle] to [Client.Work]. The zero value is ready to
// use.
type Router struct {
	handlers map[string]Handler
	// runners has the kinds from [Kind.Register], which are in handlers too.
	runners map[string]*runner

	// mutex guards loggedAt.
	mutex    sync.Mutex
	loggedAt map[string]time.Time
}

// On adds the handler for a kind, and must not be called once a worker uses the router. The empty kind matches
// messages that have none. It panics if the handler is nil, or if the kind has a handler already.
func (r *Router) On(kind string, handler Handler) {
	if handler == nil {
		panic(fmt.Sprintf("bbq: the handler for the kind %q is nil", kind))
	}
	if r.handlers[kind] != nil {
		panic(fmt.Sprintf("bbq: the kind %q has two handlers; remove one", kind))
	}
	if r.handlers == nil {
		r.handlers = map[string]Handler{}
	}
	r.handlers[kind] = handler
}

// Handle is a [Handler] that runs the one for the message's kind. A message of an unknown kind is snoozed for
// 5 s to 5 min, with a reason that `bbq failures` shows, and its kind is logged as an error once a minute. An hour
// after it was due, it fails like any other message.
//
// A kind's attempts, backoff and hook are applied by the caller, if that is a worker or package bbqtest.
func (r *Router) Handle(ctx context.Context, job *Delivery) error {
	if handler := r.handlers[job.Kind]; handler != nil {
		return handler(ctx, job)
	}
	reason := fmt.Sprintf("this worker has no handler for the kind %q", job.Kind)
	return r.waitForOtherWorker(ctx, job, mismatch{
		logLine: "bbq: a kind has no handler, so its messages wait up to an hour for another worker",
		reason:  Reason(reason),
		problem: errors.New(reason + "; add one with Kind.Register or Router.On"),
	})
}

// mismatch describes why this worker cannot run a job that another worker may run.
type mismatch struct {
	logLine string
	// reason goes with the snooze. The server groups jobs by their reason, so it has no value from the job.
	reason Reason
	// problem is logged, and fails the job after the wait.
	problem error
}

// waitForOtherWorker returns a snooze, or the problem once the job has waited long enough.
func (r *Router) waitForOtherWorker(ctx context.Context, job *Delivery, why mismatch) error {
	waited := min(time.Since(job.PublishedAt.Add(max(job.publishedDelay, 0))), time.Since(job.publishedDeliverAt))
	if waited > unknownKindWait {
		return why.problem
	}
	if r.shouldLog(job.Kind) {
		job.logger().ErrorContext(ctx, why.logLine, "queue", job.Queue, "task", job.Kind, "error", why.problem)
	}
	job.isPutBack.Store(true)
	job.unhandledReason.Store(&why.reason)
	return Snooze(min(max(waited/10, unknownKindSnoozeMin), unknownKindSnoozeMax))
}

func (r *Router) shouldLog(kind string) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	maps.DeleteFunc(r.loggedAt, func(_ string, at time.Time) bool { return time.Since(at) >= unknownKindLogInterval })
	if _, isLogged := r.loggedAt[kind]; isLogged {
		return false
	}
	if r.loggedAt == nil {
		r.loggedAt = map[string]time.Time{}
	}
	r.loggedAt[kind] = time.Now()
	return true
}

// WorkRouter is [Client.WorkQueues] for every queue that a registered [Kind] declares. Each of these queues can
// call any handler of the router.
//
// It first waits for the server, creates missing queues, and ensures the schedules of [Registration.Cron].
// A queue gets the longest [DeduplicationWindow] that its kinds declare. If that changes nothing and no kind is
// periodic, the token needs only the permission consume.
//
// It fails with FailedPrecondition if a kind's queue is [AtMostOnce]. If a queue allows fewer attempts or less time
// than a kind, the queue's limit applies, and the worker logs a warning.
func (c *Client) WorkRouter(ctx context.Context, router *Router, options ...WorkOption) error {
	queues, err := router.queues()
	if err != nil {
		return err
	}
	handlers := map[string]Handler{}
	for _, queue := range queues {
		handlers[queue] = router.Handle
	}
	return c.work(ctx, handlers, router, options)
}

// queues returns the queues that the kinds declare, in order. It accepts a nil receiver.
func (r *Router) queues() ([]string, error) {
	if r == nil || len(r.runners) == 0 {
		return nil, errors.New("the router has no Kind, so it names no queue; call Kind.Register, " +
			"or pass Router.Handle to Client.Work")
	}
	var queues []string
	for _, runner := range r.runners {
		if err := runner.checkHasQueue(); err != nil {
			return nil, err
		}
		queues = append(queues, runner.queue)
	}
	slices.Sort(queues)
	return slices.Compact(queues), nil
}

// adopting applies a kind's options also to a job that fails in a middleware before it reaches the router.
func (r *Router) adopting(handler Handler) Handler {
	return func(ctx context.Context, job *Delivery) error {
		if runner := r.runners[job.Kind]; runner != nil {
			runner.adopt(job)
		}
		return handler(ctx, job)
	}
}

// prepareQueues fits each kind to its queue, and ensures the schedules. It returns nil if the worker is stopped
// meanwhile.
func (c *Client) prepareQueues(ctx context.Context, router *Router) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.closing, cancel)()
	longestWindow := map[string]kindConfig{}
	for _, runner := range router.runners {
		if runner.window >= longestWindow[runner.queue].window {
			longestWindow[runner.queue] = runner.kindConfig
		}
	}
	settings := map[string]*bbqv1.QueueSettings{}
	for _, name := range slices.Sorted(maps.Keys(router.runners)) {
		runner := router.runners[name]
		if settings[runner.queue] == nil {
			err := c.waitForServer(ctx, runner.queue, func(ctx context.Context) (err error) {
				settings[runner.queue], err = c.ensureQueue(ctx, runner.queue, longestWindow[runner.queue].queueSettings())
				if err != nil {
					return err
				}
				return c.ensureCronSchedules(ctx, router, runner.queue)
			})
			if ctx.Err() != nil {
				return nil
			}
			if err != nil {
				return err
			}
		}
		limits, err := runner.fitTo(settings[runner.queue], c.telemetry.logger())
		if err != nil {
			return err
		}
		runner.limits.Store(limits)
	}
	return nil
}

// waitForServer repeats a step of a worker's start for as long as an outage lasts.
func (c *Client) waitForServer(ctx context.Context, queue string, step func(context.Context) error) error {
	var retries backoff
	for hasWarned := false; ; hasWarned = true {
		started := time.Now()
		attempt, cancel := context.WithTimeout(ctx, answerTimeout)
		err := step(attempt)
		cancel()
		failure, hasFailed := errors.AsType[*Error](err)
		if !hasFailed {
			if hasWarned {
				// A warning, so that every log that shows the outage also shows its end.
				c.telemetry.logger().Warn("bbq: the server is back", "queue", queue)
			}
			return err
		}
		mayPass := failure.kind == transient || failure.kind == serverDown ||
			failure.Code == connect.CodeDeadlineExceeded || c.connection.credentials.awaitsRenewal(failure)
		if ctx.Err() != nil || !mayPass {
			return err
		}
		if !hasWarned {
			c.telemetry.logger().Warn("bbq: the worker is waiting for the server", "queue", queue, "error", err)
		}
		c.connection.pause(ctx, retries.next(failure, started))
	}
}
