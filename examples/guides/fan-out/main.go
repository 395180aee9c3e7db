package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"strings"
	"time"

	bbq "bbq.internal/client"
)

const queue = "shop"

var (
	countWords = bbq.NewKind[string]("count_words", bbq.Queue(queue))
	addUp      = bbq.NewKind[[]string]("add_up", bbq.Queue(queue))
)

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, queue); err != nil {
		log.Fatal(err)
	}

	var router bbq.Router
	countWords.Register(&router, func(ctx context.Context, job *bbq.Delivery, text string) error {
		job.SetResult(len(strings.Fields(text)))
		return nil
	})
	addUp.Register(&router, func(ctx context.Context, job *bbq.Delivery, partIDs []string) error {
		total := 0
		for _, id := range partIDs {
			status, err := client.GetMessage(ctx, queue, id)
			if err != nil {
				return err
			}
			if !status.Finished() {
				return bbq.Snooze(time.Second)
			}
			if status.State != bbq.StateSucceeded {
				return bbq.Permanent(fmt.Sprintf("%s has ended as %s", id, status.State))
			}
			var words int
			if err := json.Unmarshal(status.Result, &words); err != nil {
				return err
			}
			total += words
		}
		job.SetResult(total)
		return nil
	})
	// In production, the worker is a process of its own that calls WorkRouter directly.
	go client.WorkRouter(ctx, &router)

	chapters := []string{"It was a dark night", "Nothing happened", "The sun came up"}
	var parts []bbq.Message
	var partIDs []string
	for _, text := range chapters {
		part := countWords.Message(text)
		parts = append(parts, part)
		partIDs = append(partIDs, part.ID)
	}
	book := addUp.Message(partIDs)
	must(client.PublishAll(ctx, queue, append(parts, book)...))
	status := must(client.WaitForMessage(ctx, queue, book.ID))
	fmt.Printf("%s words in %d chapters\n", status.Result, len(chapters))
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
