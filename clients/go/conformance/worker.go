package main

import (
	"context"
	"crypto/rand"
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

// untilSignal connects, however long the server is down, and runs a process that stops on SIGTERM.
func (w *fixture) untilSignal(run func(ctx context.Context) error) (err error) {
	ctx, stop := signal.NotifyContext(w.ctx, syscall.SIGTERM)
	defer stop()
	connecting, cancel := context.WithTimeout(ctx, time.Hour)
	defer cancel()
	if w.client, err = w.profile.Connect(connecting); ctx.Err() != nil {
		return nil
	}
	must(err)
	must(run(ctx))
	return w.client.Close()
}

func work(w *fixture) error {
	handler := func(ctx context.Context, job *bbq.Delivery) error {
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
	}
	return w.untilSignal(func(ctx context.Context) error { return w.client.Work(ctx, w.queue, handler) })
}

// scripted is a worker whose handlers end as the lines on standard input say.
func scripted(w *fixture) error {
	// waiting maps a sequence to the channel of its handler.
	var waiting sync.Map
	connected := make(chan struct{})
	go func() {
		for {
			line, err := stdin.ReadString('\n')
			if err != nil {
				os.Exit(0)
			}
			sequence, command, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
			if sequence == "publish" {
				go func() {
					<-connected
					w.publishRandom(command)
				}()
			} else if handler, ok := waiting.LoadAndDelete(sequence); ok {
				handler.(chan string) <- command
			}
		}
	}()
	handler := func(ctx context.Context, job *bbq.Delivery) error {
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
	}
	return w.untilSignal(func(ctx context.Context) error {
		close(connected)
		fmt.Fprintln(os.Stderr, "ready")
		if w.subscriptions == 0 {
			<-ctx.Done()
			return nil
		}
		return w.client.Work(ctx, w.queue, handler, bbq.Concurrency(w.subscriptions))
	})
}

// publishRandom executes the command "ID BYTES".
func (w *fixture) publishRandom(command string) {
	id, size, _ := strings.Cut(command, " ")
	body := make([]byte, get(strconv.Atoi(size)))
	get(rand.Read(body))
	if _, err := w.client.Publish(w.ctx, w.queue+"-out", bbq.Message{Body: body}); err != nil {
		fmt.Println("failed", id, oneLine(err))
	} else {
		fmt.Println("published", id)
	}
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
