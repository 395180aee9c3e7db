package main

import (
	"context"
	"fmt"
	"log"

	bbq "bbq.internal/client"
)

var printed = make(chan struct{})

func export(ctx context.Context, job *bbq.Delivery) error {
	for page := 1; page <= 3; page++ {
		if err := job.ReportProgress(fmt.Sprintf("writing page %d of 3", page)); err != nil {
			return err
		}
		<-printed // Simulates slow work.
	}
	job.SetResult("/downloads/" + job.ID + ".pdf")
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "exports"); err != nil {
		log.Fatal(err)
	}
	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "exports", export)

	must(client.Publish(ctx, "exports", bbq.Message{Body: []byte("orders"), ID: "export-7"}))
	for status, err := range client.WatchMessage(ctx, "exports", "export-7") {
		switch {
		case err != nil:
			log.Fatal(err)
		case status.Finished():
			fmt.Println(status.State, string(status.Result))
		case len(status.Progress) > 0:
			fmt.Println(string(status.Progress))
			printed <- struct{}{}
		}
	}
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
