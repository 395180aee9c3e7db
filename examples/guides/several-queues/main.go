// One worker serves two queues, and runs at most two jobs of avatars at a time.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"

	bbq "bbq.internal/client"
)

type Invoice struct{ Number int }

type Avatar struct {
	File  string
	Width int
}

var (
	sendInvoice  = bbq.NewKind[Invoice]("send_invoice", bbq.Queue("invoices"))
	resizeAvatar = bbq.NewKind[Avatar]("resize_avatar", bbq.Queue("avatars"))
)

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()

	var router bbq.Router
	sendInvoice.Register(&router, func(_ context.Context, job *bbq.Delivery, invoice Invoice) error {
		job.SetResult(bbq.JSON(fmt.Sprintf("mailed invoice %d", invoice.Number)).Body)
		return nil
	})
	resizeAvatar.Register(&router, func(_ context.Context, job *bbq.Delivery, avatar Avatar) error {
		job.SetResult(bbq.JSON(fmt.Sprintf("resized %s to %d pixels", avatar.File, avatar.Width)).Body)
		return nil
	})
	// In production, the worker is a process of its own that calls WorkRouter directly.
	go client.WorkRouter(ctx, &router, bbq.QueueConcurrency{"avatars": 2})

	invoice := must(sendInvoice.Enqueue(ctx, client, Invoice{Number: 42}))
	avatar := must(resizeAvatar.Enqueue(ctx, client, Avatar{File: "ada.png", Width: 64}))
	printResult(ctx, client, sendInvoice.Queue(), invoice.ID)
	printResult(ctx, client, resizeAvatar.Queue(), avatar.ID)
}

func printResult(ctx context.Context, client *bbq.Client, queue, id string) {
	status := must(client.WaitForMessage(ctx, queue, id))
	var result string
	if err := json.Unmarshal(status.Result, &result); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s: %s\n", queue, result)
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
