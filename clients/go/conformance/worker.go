package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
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

// script passes the lines of standard input to the handlers that wait for them.
type script struct {
	mutex sync.Mutex
	// waiting has the handlers in the order of their start.
	waiting []*scriptedHandler
}

type scriptedHandler struct {
	sequence   string
	commands   chan string
	isStubborn bool
}

func (s *script) tell(sequence, command string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	i := slices.IndexFunc(s.waiting, func(one *scriptedHandler) bool { return one.sequence == sequence })
	switch {
	case i < 0:
	case command == "stubborn":
		s.waiting[i].isStubborn = true
		fmt.Println("stubborn", sequence)
	default:
		s.waiting[i].commands <- command
		s.waiting = slices.Delete(s.waiting, i, i+1)
	}
}

func (s *script) handle(ctx context.Context, job *bbq.Delivery) error {
	own := &scriptedHandler{sequence: strconv.FormatUint(job.Sequence, 10), commands: make(chan string, 1)}
	s.mutex.Lock()
	s.waiting = append(s.waiting, own)
	fmt.Println("start", own.sequence, job.Attempt)
	s.mutex.Unlock()
	select {
	case command := <-own.commands:
		return result(command)
	case <-ctx.Done():
	}
	s.mutex.Lock()
	isStubborn := own.isStubborn
	if !isStubborn {
		s.waiting = slices.DeleteFunc(s.waiting, func(one *scriptedHandler) bool { return one == own })
	}
	fmt.Println("cancelled", own.sequence)
	s.mutex.Unlock()
	if isStubborn {
		return result(<-own.commands)
	}
	return nil
}

// scripted is a worker whose handlers end as the lines on standard input say.
func scripted(w *fixture) error {
	var script script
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
			} else {
				script.tell(sequence, command)
			}
		}
	}()
	handlers := map[string]bbq.Handler{}
	for queue := range strings.SplitSeq(w.queue, ",") {
		handlers[queue] = script.handle
	}
	options := []bbq.WorkOption{bbq.Concurrency(w.subscriptions)}
	if grace := os.Getenv("BBQ_SCRIPTED_GRACE_MS"); grace != "" {
		options = append(options, bbq.GraceTime(milliseconds(grace)))
	}
	return w.untilSignal(func(ctx context.Context) error {
		close(connected)
		fmt.Fprintln(os.Stderr, "ready")
		if w.subscriptions == 0 {
			<-ctx.Done()
			return nil
		}
		return w.client.WorkQueues(ctx, handlers, options...)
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
