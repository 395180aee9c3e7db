package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

func render(ctx context.Context, job *bbq.Delivery) error {
	for range 10_000 {
		if err := ctx.Err(); err != nil {
			return err
		}
		time.Sleep(100 * time.Millisecond) // Simulates rendering a frame.
	}
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "videos"); err != nil {
		log.Fatal(err)
	}
	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "videos", render)

	must(client.Publish(ctx, "videos", bbq.Message{Body: []byte("holiday.mp4"), ID: "video-3"}))
	for status, err := range client.WatchMessage(ctx, "videos", "video-3") {
		if must(status, err).State == bbq.StateRunning {
			break
		}
	}

	fmt.Println("the cancellation is", must(client.CancelMessage(ctx, "videos", "video-3")).Result)
	fmt.Println("the job is", must(client.WaitForMessage(ctx, "videos", "video-3")).State)
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
