package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"time"

	bbq "bbq.internal/client"
)

func sendMail(ctx context.Context, job *bbq.Delivery) error {
	address := string(job.Body)
	fmt.Printf("attempt %d: %s\n", job.Attempt, address)
	if !strings.Contains(address, "@") {
		return bbq.Permanent("not an address")
	}
	if job.Attempt < 3 { // Simulates a short outage.
		return errors.New("the mail server is down")
	}
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	backoff := bbq.RetryBackoff{Initial: time.Second, Multiplier: 2, Max: 10 * time.Minute}
	if err := client.EnsureQueue(ctx, "reminders", bbq.MaxAttempts(20), backoff); err != nil {
		log.Fatal(err)
	}
	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "reminders", sendMail)

	for i, address := range []string{"ada@example.org", "nobody"} {
		id := fmt.Sprintf("mail-%d", i+1)
		must(client.Publish(ctx, "reminders", bbq.Message{Body: []byte(address), ID: id}))
		fmt.Println(id, must(client.WaitForMessage(ctx, "reminders", id)).State)
	}
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
