// The worker of docs/guides/workers.md.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	bbq "bbq.internal/client"
)

func resize(ctx context.Context, job *bbq.Delivery) error {
	image := string(job.Body)
	if image == "" {
		return bbq.Permanent("the image is empty")
	}
	if strings.HasPrefix(image, "flaky") && job.Attempt == 1 {
		return errors.New("the disk is busy")
	}
	return job.AckAndPublish(ctx, "thumbnails", bbq.Message{Body: []byte("small " + image)})
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := bbq.Connect(ctx)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	err = errors.Join(client.EnsureQueue(ctx, "thumbnails"), client.EnsureQueue(ctx, "resize"))
	if err != nil {
		log.Fatal(err)
	}
	if err := client.Work(ctx, "resize", resize, bbq.Concurrency(8)); err != nil {
		log.Fatal(err)
	}
}
