package main

import (
	"context"
	"fmt"
	"log"
	"time"

	bbq "bbq.internal/client"
)

var notify = bbq.NewKind[string]("notify", bbq.Queue("shop"))

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	var router bbq.Router
	notify.Register(&router, func(ctx context.Context, job *bbq.Delivery, text string) error {
		fmt.Println("sent:", text)
		return nil
	})
	// In production, the worker is a process of its own that calls WorkRouter directly.
	go client.WorkRouter(ctx, &router)

	newYear := time.Date(time.Now().Year()+1, 1, 1, 9, 0, 0, 0, time.UTC)
	must(notify.With(bbq.Message{ID: "greeting", DeliverAt: newYear}).Enqueue(ctx, client, "Happy New Year"))
	must(notify.With(bbq.Message{ID: "tea", Delay: 2 * time.Second}).Enqueue(ctx, client, "Your tea is ready"))

	must(client.WaitForMessage(ctx, notify.Queue(), "tea"))
	fmt.Println("greeting:", must(client.GetMessage(ctx, notify.Queue(), "greeting")).State)
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
