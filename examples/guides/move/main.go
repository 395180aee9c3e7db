package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

const day = 24 * time.Hour

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "reminders"); err != nil {
		log.Fatal(err)
	}
	now := time.Now()

	for _, delay := range []time.Duration{7 * day, 14 * day} {
		reminder := bbq.Message{Body: []byte("See you soon"), ID: "visit-12", DeliverAt: now.Add(delay), Replace: true}
		must(client.Publish(ctx, "reminders", reminder))
		status := must(client.GetMessage(ctx, "reminders", "visit-12"))
		fmt.Printf("%s, due in %d days\n", status.State, status.ReadyAt.Sub(now).Round(day)/day)
	}

	fmt.Println(must(client.CancelMessage(ctx, "reminders", "visit-12")).Result)
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
