package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

func charge(ctx context.Context, job *bbq.Delivery) error {
	// Pass this key to your payment provider.
	fmt.Println("charging with the idempotency key", job.DeduplicationID)
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "charges", bbq.DeduplicationWindow(24*time.Hour)); err != nil {
		log.Fatal(err)
	}
	message := bbq.Message{Body: []byte("19.99"), ID: "order-7", DeduplicationID: "charge-7"}
	requestCharge := func() string {
		if must(client.Publish(ctx, "charges", message)).Duplicate {
			return "duplicate"
		}
		return "stored"
	}
	fmt.Println("first request:", requestCharge())

	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "charges", charge)
	must(client.WaitForMessage(ctx, "charges", "order-7"))

	fmt.Println("second request:", requestCharge())
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
