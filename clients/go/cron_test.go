package bbq

// The schedules that a router declares.

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// periodic returns a router whose kinds all have this cron expression and the argument 7.
func periodic(queue Queue, expression string, names ...string) *Router {
	router := new(Router)
	for _, name := range names {
		NewKind[int](name, queue).Register(router, func(_ context.Context, job *Delivery, arg int) error {
			job.SetResult(arg)
			return nil
		}).Cron(expression, "Europe/Berlin", 7)
	}
	return router
}

func TestAKindsScheduleHasTheNameOfATasks(t *testing.T) {
	is(t, "a valid name", kindConfig{queue: "team/shop", name: "report"}.scheduleName(), "team/shop.cron.report")
	is(t, "a colon", kindConfig{queue: "team/shop", name: "mail:send"}.scheduleName(), "team/shop.cron.mail-send-416ad455470b")
	is(t, "a long name", len(kindConfig{queue: "shop", name: strings.Repeat("x", 128)}.scheduleName()), 128)
}

func TestAKindsNameWithAColonCanNameASchedule(t *testing.T) {
	client := direct(t)
	spec := ScheduleSpec{Cron: "@yearly", Queue: newQueue(t, client)}
	is(t, "the name", must(client.EnsureSchedule(t.Context(), "mail:send", spec)).Name, "mail:send")
	check(client.DeleteSchedule(t.Context(), "mail:send"))
}

func TestAWorkerEnsuresItsSchedulesOnceTheServerIsBack(t *testing.T) {
	ctx, logs, queue := bounded(t), logged(t), unusedQueue()
	proxy, client := proxied(t)
	proxy.on("UpdateSchedule", answer(http.StatusBadGateway))
	defer beginRouter(t, client, periodic(queue, "@yearly", "mail:send"))()
	until(t, "the wait is logged", func() bool { return logs.lines("waiting for the server") == 1 })
	proxy.on("UpdateSchedule", nil)
	until(t, "the server is back", func() bool { return logs.lines("the server is back") == 1 })
	schedule := must(client.ListSchedules(ctx, string(queue)))[0]
	is(t, "the times", schedule.Spec.Cron+" "+schedule.Spec.TimeZone, "@yearly Europe/Berlin")
	must(client.RunSchedule(ctx, schedule.Name))
	is(t, "the result", string(outcomeOf(t, client, string(queue), "cron:mail:send").Result), "7")
}

func TestOnlyASyncDeletesAnUndeclaredScheduleAndAnOperatorsSettingsStay(t *testing.T) {
	ctx, logs, client, queue := bounded(t), logged(t), direct(t), unusedQueue()
	name := string(queue)
	check(client.SyncSchedules(ctx, periodic(queue, "@yearly", "kept", "removed")))
	must(client.EnsureSchedule(ctx, name+".cron.kept",
		ScheduleSpec{Cron: "@yearly", Queue: name, Paused: true, SkipMissed: true}))
	must(client.EnsureSchedule(ctx, name+".by-hand", ScheduleSpec{Cron: "@yearly", Queue: name}))

	router := periodic(queue, "@monthly", "kept")
	end := beginRouter(t, client, router)
	until(t, "the warning", func() bool { return logs.lines("schedule="+name+".cron.removed") == 1 })
	end()
	kept := must(client.GetSchedule(ctx, name+".cron.kept")).Spec
	is(t, "the kept schedule", [3]any{kept.Cron, kept.Paused, kept.SkipMissed}, [3]any{"@monthly", true, true})

	must(client.RunSchedule(ctx, name+".cron.removed"))
	check(client.SyncSchedules(ctx, router))
	is(t, "the schedules", len(must(client.ListSchedules(ctx, name))), 2)
	is(t, "the last run", must(client.GetMessage(ctx, name, "cron:removed")).State, StateCancelled)
}

func TestABadScheduleOrAMissingPermissionFailsTheStart(t *testing.T) {
	client := direct(t)
	queue := Queue(newQueue(t, client))
	err := client.WorkRouter(bounded(t), periodic(queue, "sometimes", "a"))
	says(t, err, `the kind "a"`, "sometimes")
	is(t, "the code", CodeOf(err), connect.CodeInvalidArgument)
	consumer := permitted(t, bbqv1.Permission_PERMISSION_CONSUME)
	says(t, consumer.WorkRouter(bounded(t), periodic(queue, "@yearly", "a")), `the kind "a"`, "manage")
}
