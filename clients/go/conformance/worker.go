package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	bbq "bbq.internal/client"
)

// workUntilSignal is a worker process. It stops on SIGTERM, and may start while the server is down.
func (w *fixture) workUntilSignal(handler bbq.Handler, options ...bbq.WorkOption) error {
	ctx, stop := signal.NotifyContext(w.ctx, syscall.SIGTERM)
	defer stop()
	client, err := w.profile.Connect(ctx)
	if ctx.Err() != nil {
		return nil
	}
	must(err)
	must(client.Work(ctx, w.queue, handler, options...))
	return client.Close()
}

func work(w *fixture) error {
	return w.workUntilSignal(func(ctx context.Context, job *bbq.Delivery) error {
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
	})
}

// scripted is a worker whose handlers end as the lines on standard input say.
func scripted(w *fixture) error {
	// waiting maps a sequence to the channel of its handler.
	var waiting sync.Map
	go func() {
		for {
			line, err := stdin.ReadString('\n')
			if err != nil {
				os.Exit(0)
			}
			sequence, command, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
			if handler, ok := waiting.LoadAndDelete(sequence); ok {
				handler.(chan string) <- command
			}
		}
	}()
	return w.workUntilSignal(func(ctx context.Context, job *bbq.Delivery) error {
		sequence, commands := strconv.FormatUint(job.Sequence, 10), make(chan string, 1)
		waiting.Store(sequence, commands)
		defer waiting.CompareAndDelete(sequence, commands)
		fmt.Println("start", sequence, job.Attempt)
		select {
		case command := <-commands:
			return result(command)
		case <-ctx.Done():
			fmt.Println("cancelled", sequence)
			return nil
		}
	}, bbq.Concurrency(w.subscriptions))
}

func result(command string) error {
	verb, argument, _ := strings.Cut(command, " ")
	switch verb {
	case "ok":
		return nil
	case "permanent":
		return bbq.Permanent("it never succeeds")
	case "retry-after":
		return bbq.RetryAfter(milliseconds(argument))
	case "snooze":
		return bbq.Snooze(milliseconds(argument))
	default:
		return errors.New(argument)
	}
}

// milliseconds saturates at about 30 years, so that the conversion cannot overflow.
func milliseconds(text string) time.Duration {
	return time.Duration(min(max(get(strconv.ParseFloat(text, 64)), -1e12), 1e12)) * time.Millisecond
}
