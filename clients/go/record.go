package bbq

// The record of an attempt, which is a log line and a sample of a histogram, and other log lines about a delivery.
//
// An attempt has at most one record. Its keys and outcomes are the same in all clients.

import (
	"context"
	"log/slog"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

type attemptOutcome string

const (
	outcomeSucceeded attemptOutcome = "succeeded"
	outcomeSnoozed   attemptOutcome = "snoozed"
	outcomeCancelled attemptOutcome = "cancelled"
	outcomeRetrying  attemptOutcome = "retrying"
	outcomeLost      attemptOutcome = "lost"
	outcomeDead      attemptOutcome = "dead"
)

// outcomeAfter returns what a settlement means for the message.
func outcomeAfter(job *Delivery, settled disposition) attemptOutcome {
	switch {
	case settled.ack:
		return outcomeSucceeded
	case job.CancelRequested():
		return outcomeCancelled
	case !job.isLeased() || job.takesStart:
		// An at-most-once message does not come back, even after a snooze.
		return outcomeDead
	case settled.action == bbqv1.NackAction_NACK_ACTION_SNOOZE:
		return outcomeSnoozed
	case settled.action == bbqv1.NackAction_NACK_ACTION_DEAD_LETTER || job.isQueuesLastAttempt:
		return outcomeDead
	}
	return outcomeRetrying
}

type attemptRecord struct {
	job      *Delivery
	duration time.Duration
	outcome  attemptOutcome
	// failure is the handler's error, or nil.
	failure *report
}

// write measures the attempt, and logs it if it has failed or belongs to a kind. The cause of ctx is why an
// attempt was lost.
func (r attemptRecord) write(ctx context.Context) {
	if r.outcome == outcomeSnoozed && r.job.isPutBack.Load() {
		return
	}
	r.job.client.telemetry.measure(ctx, r)
	// An error after the handler's own settlement is reported nowhere else.
	hasError := r.failure != nil && r.failure.snooze == nil && !r.job.CancelRequested()
	switch {
	case r.outcome == outcomeDead:
		r.logFailure(ctx, slog.LevelError)
	case r.outcome == outcomeRetrying || r.outcome == outcomeLost || hasError:
		r.logFailure(ctx, slog.LevelWarn)
	case r.job.runner.Load() != nil && r.job.logger().Enabled(ctx, slog.LevelInfo):
		r.job.logger().InfoContext(ctx, "bbq: an attempt ended", r.logAttrs()...)
	}
}

func (r attemptRecord) logAttrs() []any {
	return append(r.job.logAttrs(), "duration_ms", r.duration.Milliseconds(), "outcome", string(r.outcome))
}

func (r attemptRecord) logFailure(ctx context.Context, level slog.Level) {
	attrs := r.logAttrs()
	if r.failure != nil {
		attrs = append(attrs, r.failure.logAttrs()...)
	} else if r.outcome == outcomeLost {
		attrs = append(attrs, "error", context.Cause(ctx))
	}
	r.job.logger().Log(ctx, level, "bbq: a handler failed", attrs...)
}

func log(ctx context.Context, level slog.Level, what string, job *Delivery, err error) {
	job.logger().Log(ctx, level, what, append(job.logAttrs(), "error", err)...)
}

func (d *Delivery) logger() *slog.Logger {
	// An application's test may build a Delivery without a client.
	if d.client == nil {
		return slog.Default()
	}
	return d.client.telemetry.logger()
}

// logAttrs names the delivery, for slog.
func (d *Delivery) logAttrs() []any {
	return []any{"queue", d.Queue, "task", d.Kind, "id", d.ID, "sequence", d.Sequence, "attempt", d.Attempt}
}
