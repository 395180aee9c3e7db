package bbq

// The schedules of periodic kinds; see "Periodic tasks" in docs/reference/tasks.md, whose names they share.
//
// Invariants:
//   - A schedule belongs to a kind if its message's ID is "cron:" and its kind. The ID also prevents overlap.
//   - Only SyncSchedules deletes a schedule, because an old worker cannot tell a removed kind from a new one.

import (
	"context"
	"crypto/sha256"
	"fmt"
	"regexp"
	"strings"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	cronIDPrefix = "cron:"
	// scheduleNameBytesMax is the server's limit on a name without its namespace.
	scheduleNameBytesMax = 128
)

var notInScheduleName = regexp.MustCompile(`[^A-Za-z0-9._-]`)

// Cron also runs the kind with this argument at the times of a [ScheduleSpec.Cron] expression. The time zone is an
// IANA name such as "Europe/Berlin" or "UTC". Cron panics if the kind has a schedule already, and must not be called
// once a worker uses the router.
//
// [Client.WorkRouter] creates or updates the schedule QUEUE.cron.KIND once it has reached the server, which needs
// the permission manage. A paused schedule stays paused. Every run has the ID cron:KIND, so runs never overlap.
func (r Registration[T]) Cron(expression, timeZone string, arg T) Registration[T] {
	if r.runner.schedule != nil {
		panic(fmt.Sprintf("bbq: the kind %q has two schedules; remove one, or use Kind.EnsureSchedule", r.runner.name))
	}
	message := r.kind.With(Message{ID: cronIDPrefix + r.runner.name}).Message(arg)
	r.runner.schedule = &ScheduleSpec{Cron: expression, TimeZone: timeZone, Queue: r.runner.queue, Message: message}
	return r
}

// SyncSchedules makes the schedules of the router's queues match its kinds. It creates and updates schedules as
// [Client.WorkRouter] does. It also deletes those that no kind declares, and cancels their run if the router has no
// handler for it. It needs the permission manage, and runs no job, so call it at the end of a deploy.
func (c *Client) SyncSchedules(ctx context.Context, router *Router) error {
	queues, err := router.queues()
	if err != nil {
		return err
	}
	for _, queue := range queues {
		if err := c.EnsureQueue(ctx, queue); err != nil {
			return err
		}
		if err := c.ensureCronSchedules(ctx, router, queue); err != nil {
			return err
		}
	}
	for _, queue := range queues {
		if err := c.deleteUndeclared(ctx, router, queue); err != nil {
			return err
		}
	}
	return nil
}

// scheduleName returns QUEUE.cron.KIND. A name that the server would refuse is made valid, and a hash keeps it unique.
func (k kindConfig) scheduleName() string {
	split := strings.LastIndex(k.queue, "/") + 1
	namespace, wanted := k.queue[:split], k.queue[split:]+".cron."+k.name
	valid := notInScheduleName.ReplaceAllString(wanted, "-")
	if valid == wanted && len(valid) <= scheduleNameBytesMax {
		return namespace + wanted
	}
	hash := sha256.Sum256([]byte(wanted))
	suffix := fmt.Sprintf("-%x", hash[:6])
	return namespace + truncate(valid, scheduleNameBytesMax-len(suffix)) + suffix
}

func (c *Client) ensureCronSchedules(ctx context.Context, router *Router, queue string) error {
	for _, runner := range router.runners {
		if runner.schedule == nil || runner.queue != queue {
			continue
		}
		spec, err := runner.schedule.wire()
		if err == nil {
			// The other settings are left to an operator.
			declared := &fieldmaskpb.FieldMask{Paths: []string{"cron", "time_zone", "queue", "message"}}
			_, err = c.Admin.UpdateSchedule(ctx, &bbqv1.UpdateScheduleRequest{Name: runner.scheduleName(), Spec: spec,
				UpdateMask: declared, AllowMissing: true})
		}
		if err != nil {
			return fmt.Errorf("cannot schedule the kind %q: %w", runner.name, err)
		}
	}
	return nil
}

// undeclaredSchedules returns the queue's schedules of periodic kinds that the router lacks.
func (c *Client) undeclaredSchedules(ctx context.Context, router *Router, queue string) ([]Schedule, error) {
	all, err := c.ListSchedules(ctx, queue)
	var undeclared []Schedule
	for _, schedule := range all {
		message := schedule.Spec.Message
		runner := router.runners[message.Kind]
		isDeclared := runner != nil && runner.schedule != nil && runner.scheduleName() == schedule.Name
		if message.ID == cronIDPrefix+message.Kind && !isDeclared {
			undeclared = append(undeclared, schedule)
		}
	}
	return undeclared, err
}

func (c *Client) reportUndeclared(ctx context.Context, router *Router, queue string) {
	// A worker needs no right to list schedules.
	undeclared, _ := c.undeclaredSchedules(ctx, router, queue)
	for _, schedule := range undeclared {
		c.telemetry.logger().Warn("bbq: this worker does not declare a schedule; if no newer one does, "+
			"call Client.SyncSchedules", "queue", queue, "schedule", schedule.Name)
	}
}

func (c *Client) deleteUndeclared(ctx context.Context, router *Router, queue string) error {
	undeclared, err := c.undeclaredSchedules(ctx, router, queue)
	if err != nil {
		return err
	}
	for _, schedule := range undeclared {
		err := c.DeleteSchedule(ctx, schedule.Name)
		if message := schedule.Spec.Message; err == nil && router.handlers[message.Kind] == nil {
			// Its run would wait an hour for a worker that has the kind, and then fail.
			_, err = c.CancelMessage(ctx, queue, message.ID)
		}
		if err != nil && CodeOf(err) != connect.CodeNotFound {
			return err
		}
		c.telemetry.logger().Warn("bbq: deleted a schedule that no kind declares", "schedule", schedule.Name)
	}
	return nil
}
