package main

import (
	"fmt"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func flowControl(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.MaxInFlightPerKey(1),
		bbq.RateLimit{Messages: 1000, Burst: 10}, bbq.CircuitBreaker{Failures: 5}))
	queue := get(w.client.Admin.GetQueue(w.ctx, &bbqv1.GetQueueRequest{Name: w.queue})).GetQueue()
	settings, rate := queue.GetSettings(), queue.GetSettings().GetRateLimit()
	same("the settings", []uint32{settings.GetMaxInFlightPerKey(), rate.GetMessages(), rate.GetBurst(),
		settings.GetCircuitBreaker().GetFailures()}, []uint32{1, 1000, 10, 5})
	same("the period", rate.GetPeriod().AsDuration(), time.Second)
	same("the circuit", queue.GetStats().GetCircuitState(), bbqv1.CircuitState_CIRCUIT_STATE_CLOSED)

	for _, body := range []string{"a0", "a1", "a2", "a3", "a4", "b0"} {
		get(w.client.Publish(w.ctx, w.queue, bbq.Message{Body: []byte(body), FairnessKey: body[:1]}))
	}
	subscription := w.client.Subscribe(w.ctx, w.queue, bbq.MaxInFlight(10), bbq.Concurrency(10), longLease)
	first, keys := w.take(subscription, 2), map[string]string{}
	for _, job := range first {
		keys[string(job.Body)] = job.FairnessKey
	}
	same("the first deliveries", keys, map[string]string{"a0": "a", "b0": "b"})
	w.counts(4, 2)
	for _, job := range first {
		must(job.Ack(w.ctx))
	}
	for range 4 {
		must(w.next(subscription).Ack(w.ctx))
	}
	subscription.Close()

	name := w.queue + "-tick"
	spec := bbq.ScheduleSpec{Cron: "* * * * * *", Queue: w.queue, Message: bbq.Message{Body: []byte("tick")}}
	same("the number of next runs", len(get(w.client.EnsureSchedule(w.ctx, name, spec)).NextRuns), 3)
	tick := w.next(w.subscribe(1))
	same("the message", fmt.Sprintf("%s of %s", tick.Body, tick.Attributes["bbq-schedule"]), "tick of "+name)
	listed := get(w.client.ListSchedules(w.ctx, w.queue))
	same("whether it is listed", len(listed) == 1 && listed[0].Name == name, true)
	spec.Paused = true
	same("the next runs while paused", len(get(w.client.EnsureSchedule(w.ctx, name, spec)).NextRuns), 0)
	must(w.client.DeleteSchedule(w.ctx, name))
	_, err := w.client.GetSchedule(w.ctx, name)
	refused("a deleted schedule", err, connect.CodeNotFound, "SCHEDULE_NOT_FOUND")

	_, err = w.client.EnsureSchedule(w.ctx, name, bbq.ScheduleSpec{Cron: "61 * * * *", Queue: w.queue})
	same("the code for a bad cron line", bbq.CodeOf(err), connect.CodeInvalidArgument)
}
