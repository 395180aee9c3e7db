package bbq

import (
	"context"
	"reflect"
	"testing"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// ListSchedules has two pages with one schedule each.
func (a *admin) ListSchedules(
	_ context.Context, request *bbqv1.ListSchedulesRequest,
) (*bbqv1.ListSchedulesResponse, error) {
	token := request.GetPageToken()
	return &bbqv1.ListSchedulesResponse{NextPageToken: map[string]string{"": "2"}[token],
		Schedules: []*bbqv1.Schedule{{Name: request.GetQueue() + token}}}, nil
}

func TestListSchedulesReadsAllPages(t *testing.T) {
	var names []string
	for _, schedule := range must(new(admin).serve(t).ListSchedules(t.Context(), "q")) {
		names = append(names, schedule.Name)
	}
	same(t, "the names", names, []string{"q", "q2"})
}

func TestEveryFieldOfASpecAndItsMessageIsSentAndRead(t *testing.T) {
	spec := ScheduleSpec{Cron: "@daily", TimeZone: "UTC", Queue: "q", SkipMissed: true, Paused: true,
		MissedAfter: time.Minute, Message: Message{Body: []byte("x"), Attributes: map[string]string{"a": "b"},
			OrderingKey: "o", FairnessKey: "f", Priority: 1, Delay: 1, TimeToLive: 2, DeduplicationID: "d"}}
	wire := must(spec.wire())
	if read := toSchedule(&bbqv1.Schedule{Spec: wire}).Spec; !reflect.DeepEqual(read, spec) {
		t.Fatal(read)
	}
	delivery := new(Client).delivery("q", &bbqv1.Delivery{Message: wire.GetMessage()}, nil)
	is(t, "the key of a delivery", delivery.FairnessKey, "f")
}

func TestEnsureScheduleReplacesTheSpecButKeepsAPause(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	name := newQueue(t, client)
	first := ScheduleSpec{Cron: "0 3 * * *", Queue: name, SkipMissed: true}
	is(t, "the first spec skips", must(client.EnsureSchedule(ctx, name, first)).Spec.SkipMissed, true)
	is(t, "paused", must(client.PauseSchedule(ctx, name)).Spec.Paused, true)
	second := ScheduleSpec{Cron: "@every " + (90 * time.Minute).String(), Queue: name}
	replaced := must(client.EnsureSchedule(ctx, name, second)).Spec
	is(t, "still paused", replaced.Paused, true)
	is(t, "the second spec skips", replaced.SkipMissed, false)
	runs := must(client.ResumeSchedule(ctx, name)).NextRuns
	is(t, "the interval", runs[1].Sub(runs[0]), 90*time.Minute)
	second.Paused = true
	is(t, "paused by its spec", must(client.EnsureSchedule(ctx, name, second)).Spec.Paused, true)
}
