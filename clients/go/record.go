package bbq

// The log record of a failed attempt, and other log lines about a delivery.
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

// log writes the record, unless nothing has failed. The cause of ctx is why an attempt was lost.
func (r attemptRecord) log(ctx context.Context) {
	level := slog.LevelWarn
	switch r.outcome {
	case outcomeCancelled:
		return
	case outcomeSucceeded, outcomeSnoozed:
		// An error after the handler's own settlement is reported nowhere else.
		if r.failure == nil || r.failure.snooze != nil || r.job.CancelRequested() {
			return
		}
	case outcomeDead:
		level = slog.LevelError
	}
	attrs := append(r.job.logAttrs(), "duration_ms", r.duration.Milliseconds(), "outcome", string(r.outcome))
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
