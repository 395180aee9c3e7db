package bbq

// Schedules, which publish a message at the times of a cron expression, or at an interval. See docs/reference/schedules.md.

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// idBytesMax is the server's limit on a [Message.ID].
const idBytesMax = 256

// ScheduleSpec is the configuration of a schedule.
type ScheduleSpec struct {
	// Cron has five fields: minute, hour, day of month, month and day of week. A sixth in front gives the
	// second. Aliases such as @daily work too. "@every 90m" fires at the multiples of an interval since the Unix
	// epoch; its units are d, h, m and s, so "@every " + interval.String() works for whole seconds.
	Cron string
	// TimeZone is an IANA name such as Europe/Berlin; empty means UTC.
	TimeZone string
	// Queue must exist, in the namespace of the schedule.
	Queue string
	// Message has at most 16 KiB, and no DeduplicationID or DeliverAt. The server adds the attributes
	// bbq-schedule and bbq-scheduled-at. With an ID, runs never overlap: a time is skipped while the last run is
	// unfinished or, with Replace, one run waits for it.
	Message Message
	// SkipMissed publishes nothing for missed times. By default, one message stands for all of them.
	SkipMissed bool
	// MissedAfter is how late a time must be to count as missed: 1 s to 30 days; 0 means 10 s.
	MissedAfter time.Duration
	// Paused stops the schedule, without its times counting as missed. False does not resume a schedule;
	// [Client.ResumeSchedule] does.
	Paused bool
}

// Schedule is a schedule with its state.
type Schedule struct {
	Name string
	// Spec has the defaults filled in.
	Spec      ScheduleSpec
	CreatedAt time.Time
	// NextRuns has the next three times, or none while the schedule is paused.
	NextRuns []time.Time
	// Fired counts the published messages, and Skipped the times without one.
	Fired, Skipped uint64
	// LastFiredAt and LastSkippedAt are zero if that has never happened.
	LastFiredAt, LastSkippedAt time.Time
	// Problem says why the schedule cannot publish, and what to do. It is empty if nothing is wrong.
	Problem string
}

func (s ScheduleSpec) wire() (*bbqv1.ScheduleSpec, error) {
	protos, err := toProtos(s.Message)
	if err != nil {
		return nil, err
	}
	wire := &bbqv1.ScheduleSpec{Cron: s.Cron, TimeZone: s.TimeZone, Queue: s.Queue, Message: protos[0],
		MissedAfter: duration(s.MissedAfter), Paused: s.Paused}
	if s.SkipMissed {
		wire.Missed = bbqv1.MissedPolicy_MISSED_POLICY_SKIP
	}
	return wire, nil
}

func toSchedule(wire *bbqv1.Schedule) Schedule {
	spec := wire.GetSpec()
	schedule := Schedule{
		Name: wire.GetName(),
		Spec: ScheduleSpec{Cron: spec.GetCron(), TimeZone: spec.GetTimeZone(), Queue: spec.GetQueue(),
			Message: fromWire(spec.GetMessage()), MissedAfter: spec.GetMissedAfter().AsDuration(),
			SkipMissed: spec.GetMissed() == bbqv1.MissedPolicy_MISSED_POLICY_SKIP, Paused: spec.GetPaused()},
		CreatedAt:     fromTimestamp(wire.GetCreatedAt()),
		Fired:         wire.GetFired(),
		Skipped:       wire.GetSkipped(),
		LastFiredAt:   fromTimestamp(wire.GetLastFiredAt()),
		LastSkippedAt: fromTimestamp(wire.GetLastSkippedAt()),
		Problem:       wire.GetProblem(),
	}
	for _, run := range wire.GetNextRuns() {
		schedule.NextRuns = append(schedule.NextRuns, run.AsTime())
	}
	return schedule
}

// EnsureSchedule creates a schedule or replaces its whole spec, so a program can call it at every start. A field
// that the spec omits returns to its default, but a paused schedule stays paused.
//
// It needs the permission manage, and fails with QUEUE_NOT_FOUND or TOO_MANY_SCHEDULES. A bad cron line or zone is
// InvalidArgument.
func (c *Client) EnsureSchedule(ctx context.Context, name string, spec ScheduleSpec) (Schedule, error) {
	// A random ID would change at each start of the program, and let two runs overlap.
	if spec.Message.ID != "" && spec.Message.ID == spec.Message.randomID {
		spec.Message.ID = scheduleRunID(name)
	}
	wire, err := spec.wire()
	if err != nil {
		return Schedule{}, err
	}
	response, err := c.Admin.UpdateSchedule(ctx,
		&bbqv1.UpdateScheduleRequest{Name: name, Spec: wire, AllowMissing: true})
	return toSchedule(response.GetSchedule()), err
}

// scheduleRunID returns the default ID of a schedule's runs.
func scheduleRunID(name string) string { return truncate("schedule:"+name, idBytesMax) }

// PauseSchedule stops a schedule until [Client.ResumeSchedule]. It fails with SCHEDULE_NOT_FOUND if there is none.
func (c *Client) PauseSchedule(ctx context.Context, name string) (Schedule, error) {
	return c.updatePaused(ctx, name, &bbqv1.ScheduleSpec{Paused: true})
}

// ResumeSchedule continues a paused schedule with its next time from now. It fails with SCHEDULE_NOT_FOUND if
// there is none.
func (c *Client) ResumeSchedule(ctx context.Context, name string) (Schedule, error) {
	return c.updatePaused(ctx, name, &bbqv1.ScheduleSpec{Paused: false})
}

func (c *Client) updatePaused(ctx context.Context, name string, spec *bbqv1.ScheduleSpec) (Schedule, error) {
	response, err := c.Admin.UpdateSchedule(ctx, &bbqv1.UpdateScheduleRequest{Name: name, Spec: spec,
		UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"paused"}}})
	return toSchedule(response.GetSchedule()), err
}

// GetSchedule returns a schedule. It fails with SCHEDULE_NOT_FOUND if there is none.
func (c *Client) GetSchedule(ctx context.Context, name string) (Schedule, error) {
	response, err := c.Admin.GetSchedule(ctx, &bbqv1.GetScheduleRequest{Name: name})
	return toSchedule(response.GetSchedule()), err
}

// ListSchedules returns the schedules of a queue, ordered by name; for "", all that the token may read.
func (c *Client) ListSchedules(ctx context.Context, queue string) ([]Schedule, error) {
	var schedules []Schedule
	for token := ""; ; {
		page, err := c.Admin.ListSchedules(ctx, &bbqv1.ListSchedulesRequest{Queue: queue, PageToken: token})
		if err != nil {
			return nil, err
		}
		for _, wire := range page.GetSchedules() {
			schedules = append(schedules, toSchedule(wire))
		}
		if token = page.GetNextPageToken(); token == "" {
			return schedules, nil
		}
	}
}

// RunSchedule publishes a schedule's message now, even if it is paused. It fails with SCHEDULE_NOT_FOUND if
// there is none.
func (c *Client) RunSchedule(ctx context.Context, name string) (Published, error) {
	response, err := c.Admin.RunSchedule(ctx, &bbqv1.RunScheduleRequest{Name: name})
	return Published{Sequence: response.GetSequence(), Duplicate: response.GetDuplicate()}, err
}

// DeleteSchedule deletes a schedule; its messages stay. It fails with SCHEDULE_NOT_FOUND if there is none.
func (c *Client) DeleteSchedule(ctx context.Context, name string) error {
	_, err := c.Admin.DeleteSchedule(ctx, &bbqv1.DeleteScheduleRequest{Name: name})
	return err
}
