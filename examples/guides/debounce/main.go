package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

var reindex = bbq.NewKind[int]("reindex", bbq.Queue("shop"))

func onEdit(ctx context.Context, client *bbq.Client, document int, now time.Time) string {
	end := now.Truncate(time.Minute).Add(time.Minute)
	options := bbq.Message{
		ID:        fmt.Sprintf("reindex-%d-%d", document, end.Unix()),
		DeliverAt: end.Add(5 * time.Second), // The 5 s allow for clocks that differ.
	}
	if must(reindex.With(options).Enqueue(ctx, client, document)).Duplicate {
		return "shared"
	}
	return "new"
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()

	now := time.Now()
	fmt.Println(onEdit(ctx, client, 7, now), onEdit(ctx, client, 7, now), onEdit(ctx, client, 7, now.Add(time.Minute)))
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
