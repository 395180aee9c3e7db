package main

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	bbq "bbq.internal/client"
)

// work is a worker process. It stops on SIGTERM, and may start while the server is down.
func work(w *fixture) error {
	ctx, stop := signal.NotifyContext(w.ctx, syscall.SIGTERM)
	defer stop()
	client, err := w.profile.Connect(ctx)
	if ctx.Err() != nil {
		return nil
	}
	must(err)
	must(client.Work(ctx, w.queue, func(ctx context.Context, job *bbq.Delivery) error {
		how, number, ok := strings.Cut(string(job.Body), " ")
		if !ok {
			number = how
		}
		switch how {
		case "fail":
			if job.Attempt == 1 {
				return errors.New("the first attempt fails")
			}
		case "permanent":
			return bbq.Permanent("it never succeeds")
		case "crash":
			return syscall.Kill(os.Getpid(), syscall.SIGKILL)
		case "long":
			select {
			case <-time.After(3 * time.Second):
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		return job.AckAndPublish(ctx, w.queue+"-results", bbq.Message{Body: []byte(number)})
	}))
	return client.Close()
}
