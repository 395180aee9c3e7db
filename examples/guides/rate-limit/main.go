package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

func sendText(ctx context.Context, job *bbq.Delivery) error {
	job.SetResult("sent " + string(job.Body))
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "texts", bbq.RateLimit{Messages: 2, Period: time.Second}); err != nil {
		log.Fatal(err)
	}
	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "texts", sendText)

	started := time.Now()
	var messages []bbq.Message
	for n := 1; n <= 5; n++ {
		messages = append(messages, bbq.Message{Body: fmt.Appendf(nil, "text %d", n), ID: fmt.Sprintf("text-%d", n)})
	}
	must(client.PublishAll(ctx, "texts", messages...))
	for _, message := range messages {
		fmt.Println(string(must(client.WaitForMessage(ctx, "texts", message.ID)).Result))
	}
	if time.Since(started) > 1500*time.Millisecond {
		fmt.Println("spread out")
	} else {
		fmt.Println("all at once")
	}
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
