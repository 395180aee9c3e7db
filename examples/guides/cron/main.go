package main

import (
	"context"
	"fmt"
	"log"

	bbq "bbq.internal/client"
)

var cleanup = bbq.NewKind[string]("cleanup", bbq.Queue("cleanups"))

func cleanUp(ctx context.Context, job *bbq.Delivery, what string) error {
	fmt.Println(job.Attributes["bbq-schedule"], "removed the", what)
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "cleanups"); err != nil {
		log.Fatal(err)
	}
	must(client.EnsureSchedule(ctx, "nightly", bbq.ScheduleSpec{
		Cron:     "0 3 * * *",
		TimeZone: "Europe/Berlin",
		Queue:    "cleanups",
		Message:  cleanup.With(bbq.Message{ID: "cleanup"}).Message("expired sessions"),
	}))
	var router bbq.Router
	cleanup.Register(&router, cleanUp)
	// In production, the worker is a process of its own that calls WorkRouter directly.
	go client.WorkRouter(ctx, &router)

	must(client.RunSchedule(ctx, "nightly")) // Tries it now, instead of waiting for the night.
	must(client.WaitForMessage(ctx, "cleanups", "cleanup"))
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
