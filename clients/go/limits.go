package bbq

// How a kind's attempts and timeout combine with the settings of its queue; see "Limits of the queue" in
// docs/reference/tasks.md.
//
// Invariant: a setting that an operator can change never keeps a worker from starting.

import (
	"fmt"
	"log/slog"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// timeoutMarginMax bounds the time that a shortened timeout leaves for the hook and the nack.
	timeoutMarginMax = 5 * time.Second
	// repeatedJobsMax bounds the memory of an outageGuard. A forgotten job only gets a further attempt.
	repeatedJobsMax = 10_000
)

// queueLimits has the limits of a kind's queue, as the worker has read them at its start.
type queueLimits struct {
	// timeout takes the place of the kind's.
	timeout time.Duration
	// guard is nil unless the kind has attempts and the queue has a circuit breaker.
	guard *outageGuard
}

// fitTo warns of each option that the queue overrules. It fails only for an at-most-once queue.
func (k kindConfig) fitTo(settings *bbqv1.QueueSettings, logger *slog.Logger) (*queueLimits, error) {
	if settings.GetDelivery() == bbqv1.DeliveryMode_DELIVERY_MODE_AT_MOST_ONCE {
		return nil, &Error{Code: connect.CodeFailedPrecondition, unprocessed: true, Message: fmt.Sprintf(
			"the kind %q has the at-most-once queue %s, which has no attempts, results or hooks; "+
				"use another queue, or a plain handler", k.name, k.queue)}
	}
	limits := &queueLimits{timeout: k.timeout}
	if allowed := settings.GetMaxAttempts(); allowed > 0 && k.attempts > allowed {
		logger.Warn("bbq: a kind has more attempts than its queue's MaxAttempts, so the queue's limit applies",
			"queue", k.queue, "task", k.name, "attempts", k.attempts, "max_attempts", allowed)
	}
	if allowed := settings.GetProcessingTimeout().AsDuration(); allowed > 0 && k.timeout > allowed {
		// If the server ended the attempt, the hook could not run.
		limits.timeout = allowed - min(allowed/10, timeoutMarginMax)
		logger.Warn("bbq: a kind's timeout exceeds its queue's ProcessingTimeout, so this worker shortens it",
			"queue", k.queue, "task", k.name, "timeout", limits.timeout, "processing_timeout", allowed)
	}
	if breaker := settings.GetCircuitBreaker(); breaker != nil && k.attempts > 0 {
		limits.guard = &outageGuard{attempts: k.attempts, maxOpen: breaker.GetMaxOpen().AsDuration(),
			repeated: map[uint64]failureTimes{}}
	}
	return limits, nil
}

// outageGuard repeats a kind's last attempt until the job is evidently at fault, as a circuit breaker does for the
// queue's last attempt.
type outageGuard struct {
	attempts uint32
	maxOpen  time.Duration

	mutex sync.Mutex
	// succeededAt is the latest start of an attempt that succeeded. A job can finish after an outage has begun.
	succeededAt time.Time
	// repeated has the jobs that have failed their last attempt in this worker, by sequence number.
	repeated map[uint64]failureTimes
}

type failureTimes struct{ first, latest time.Time }

func (g *outageGuard) recordSuccess(job *Delivery, startedAt time.Time) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	delete(g.repeated, job.Sequence)
	if startedAt.After(g.succeededAt) {
		g.succeededAt = startedAt
	}
}

// isFinal records the failure of a last attempt, and reports whether the job is to become a dead letter.
func (g *outageGuard) isFinal(job *Delivery) bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	now := time.Now()
	times, isRepeat := g.repeated[job.Sequence]
	// The server counts no failure while the circuit is open, so only a higher number shows that the last one counted.
	isAtFault := job.Attempt > g.attempts && g.succeededAt.After(times.latest)
	if isRepeat && (isAtFault || now.Sub(times.first) >= g.maxOpen) {
		delete(g.repeated, job.Sequence)
		return true
	}
	if !isRepeat {
		times.first = now
	}
	if len(g.repeated) >= repeatedJobsMax {
		clear(g.repeated)
	}
	g.repeated[job.Sequence] = failureTimes{first: times.first, latest: now}
	return false
}
