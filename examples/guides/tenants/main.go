package main

import (
	"context"
	"fmt"
	"log"
	"strings"

	bbq "bbq.internal/client"
)

func buildReport(ctx context.Context, job *bbq.Delivery) error {
	fmt.Println(job.ID)
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "reports", bbq.MaxInFlightPerKey(4)); err != nil {
		log.Fatal(err)
	}
	ids := []string{"acme-1", "acme-2", "acme-3", "acme-4", "globex-1", "globex-2"}
	for _, id := range ids {
		tenant, _, _ := strings.Cut(id, "-")
		must(client.Publish(ctx, "reports", bbq.Message{Body: []byte("report"), ID: id, FairnessKey: tenant}))
	}

	// One job at a time, only to show the order of delivery.
	go client.Work(ctx, "reports", buildReport, bbq.Concurrency(1), bbq.MaxInFlight(1))
	for _, id := range ids {
		must(client.WaitForMessage(ctx, "reports", id))
	}
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
