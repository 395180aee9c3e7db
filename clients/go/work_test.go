package bbq

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func succeed(context.Context, *Delivery) error { return nil }

// working is a running call of Work.
type working struct {
	stop  context.CancelFunc
	ended chan error
}

func begin(t *testing.T, client *Client, handler Handler, options ...WorkOption) working {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	working := working{stop, make(chan error, 1)}
	go func() { working.ended <- client.Work(ctx, "q", handler, options...) }()
	return working
}

// end stops the worker and waits for Work to return.
func (w working) end(t *testing.T) {
	t.Helper()
	w.stop()
	w.wait(t)
}

func (w working) wait(t *testing.T) {
	t.Helper()
	select {
	case err := <-w.ended:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(bound):
		t.Fatal("Work did not return")
	}
}

// logs captures the log output of a test.
type logs struct {
	mutex sync.Mutex
	text  bytes.Buffer
}

func (l *logs) Write(line []byte) (int, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.text.Write(line)
}

func logged(t *testing.T) *logs {
	t.Helper()
	logs, before := new(logs), slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(logs, nil)))
	t.Cleanup(func() { slog.SetDefault(before) })
	return logs
}

// lines counts the log lines that contain word.
func (l *logs) lines(word string) int {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	count := 0
	for line := range strings.Lines(l.text.String()) {
		if strings.Contains(line, word) {
			count++
		}
	}
	return count
}

func TestTheResultOfAHandlerSettlesItsMessage(t *testing.T) {
	for of, handler := range map[string]struct {
		handler Handler
		settled string
		logged  int
	}{
		"nil": {func(context.Context, *Delivery) error { return nil }, "ack a", 0},
		"an error": {func(context.Context, *Delivery) error { return errors.New("it broke") },
			`nack "*errors.errorString: it broke" a`, 1},
		"a permanent error": {func(context.Context, *Delivery) error {
			return fmt.Errorf("reading it: %w", Permanent("no JSON"))
		}, `dead-letter "*fmt.wrapError: reading it: no JSON" a`, 1},
		"a later attempt": {func(context.Context, *Delivery) error {
			return RetryAfter(time.Minute)
		}, `nack for 1m0s "bbq.RetryAfter: retry after 1m0s" a`, 1},
		"a snooze": {func(context.Context, *Delivery) error {
			return fmt.Errorf("rate limit: %w", Snooze(time.Minute))
		}, "snooze for 1m0s a", 0},
		"a panic":    {func(context.Context, *Delivery) error { panic("no") }, `nack "panic: no" a`, 1},
		"an own ack": {func(ctx context.Context, job *Delivery) error { return job.Ack(ctx) }, "ack a", 0},
		"an own nack": {func(ctx context.Context, job *Delivery) error {
			return job.Nack(ctx, Delay(time.Hour))
		}, "nack for 1h0m0s a", 0},
		"an ack and an error": {func(ctx context.Context, job *Delivery) error {
			_ = job.Ack(ctx)
			return errors.New("after the ack")
		}, "ack a", 1},
		"the lost lease of another message": {func(context.Context, *Delivery) error {
			return ErrLeaseLost
		}, fmt.Sprintf(`nack "*errors.errorString: %v" a`, ErrLeaseLost), 1},
		"a transaction": {func(ctx context.Context, job *Delivery) error {
			return job.AckAndPublish(ctx, "next", Message{Body: []byte("x")})
		}, "ack and publish x to next a", 0},
	} {
		t.Run(of, func(t *testing.T) {
			logs, server := logged(t), newServer()
			working := begin(t, server.serve(t), handler.handler)
			server.deliver("a")
			server.has(t, handler.settled)
			working.end(t)
			same(t, "settled", server.settlements(), []string{handler.settled})
			if lines := logs.lines("sequence=0"); lines != handler.logged {
				t.Fatalf("%d lines: %s", lines, logs.text.String())
			}
		})
	}
}

func TestGoexitFailsTheMessageAndTheWorkerGoesOn(t *testing.T) {
	server := newServer()
	working := begin(t, server.serve(t), func(_ context.Context, job *Delivery) error {
		if job.Receipt == "a" {
			runtime.Goexit()
		}
		return nil
	}, Concurrency(1))
	server.deliver("a", "b")
	server.hasOnly(t, `nack "runtime.Goexit: the handler ended its goroutine" a`, "ack b")
	working.end(t)
}

func TestACancelledHandlerIsSettledOnlyByItsOwnCall(t *testing.T) {
	logs, server := logged(t), newServer()
	began, causes := make(chan struct{}, 3), make(chan error, 3)
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		began <- struct{}{}
		<-ctx.Done()
		// A stopping worker does not wait for a cancelled handler, so report only after the ack.
		defer func() { causes <- context.Cause(ctx) }()
		switch job.Receipt {
		case "returns":
			return nil
		case "acks":
			return job.Ack(context.WithoutCancel(ctx))
		}
		return ctx.Err()
	})
	server.deliver("returns", "acks", "fails")
	for range 3 {
		<-began
	}
	server.markLost("returns", "TIMED_OUT")
	server.markLost("acks", "TIMED_OUT")
	server.markLost("fails", "EXPIRED")
	for range 3 {
		soon(t, "the cancel", func() {
			if cause := <-causes; !errors.Is(cause, ErrLeaseLost) {
				t.Error(cause)
			}
		})
	}
	working.end(t)
	server.leftAfter(t, "ack acks")
	if logs.lines("a lease was lost") != 3 {
		t.Fatal(logs.text.String())
	}
}

func TestACancelledHandlerGivesUpItsSlotAndDoesNotOutlastTheGraceTime(t *testing.T) {
	logs, server := logged(t), newServer()
	began, runaway := make(chan struct{}), make(chan struct{})
	defer close(runaway)
	working := begin(t, server.serve(t), func(_ context.Context, job *Delivery) error {
		if job.Receipt == "deaf" {
			close(began)
			<-runaway
		}
		return nil
	}, Concurrency(1), GraceTime(10*time.Millisecond))
	server.deliver("deaf")
	<-began
	server.markLost("deaf", "TIMED_OUT")
	server.deliver("b")
	server.hasOnly(t, "ack b")
	working.end(t)
	if logs.lines("keeps running") == 0 {
		t.Fatal(logs.text.String())
	}
}

func TestALateTransactionLosesTheLease(t *testing.T) {
	logs, server := logged(t), newServer()
	server.onTransact = func(
		*bbqv1.TransactRequest) error {
		return rejection(connect.CodeAborted, "STALE_RECEIPT")
	}
	lost := make(chan error, 1)
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		err := job.AckAndPublish(ctx, "next", Message{})
		lost <- err
		return err
	})
	server.deliver("a")
	if err := <-lost; !errors.Is(err, ErrLeaseLost) {
		t.Fatal(err)
	}
	working.end(t)
	if settled := server.settlements(); len(settled) > 0 || logs.lines("a lease was lost") != 1 {
		t.Fatal(settled, logs.text.String())
	}
}

func TestABrokenStreamDoesNotDisturbAHandler(t *testing.T) {
	server := newServer()
	began, goOn := make(chan struct{}), make(chan struct{})
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		if job.Receipt == "a" {
			close(began)
			<-goOn
		}
		return ctx.Err()
	})
	server.deliver("a")
	<-began
	server.outgoing <- nil
	until(t, "it subscribes again", func() bool { return len(server.subscriptions()) == 2 })
	same(t, "kept", server.subscriptions()[1].GetReceipts(), []string{"a"})
	close(goOn)
	server.has(t, "ack a")
	server.deliver("b")
	server.has(t, "ack b")
	working.end(t)
}

func TestAStoppingWorkerFinishesOnlyStartedMessages(t *testing.T) {
	for how, stop := range map[string]func(working, *Client){
		"the context ends": func(working working, _ *Client) { working.stop() },
		"the client is closed": func(_ working, client *Client) {
			if err := client.Close(); err != nil {
				t.Error(err)
			}
		},
	} {
		t.Run(how, func(t *testing.T) {
			server := newServer()
			client := server.serve(t)
			began, goOn := make(chan struct{}), make(chan struct{})
			working := begin(t, client, func(ctx context.Context, _ *Delivery) error {
				close(began)
				<-goOn
				return ctx.Err()
			}, Concurrency(1))
			server.deliver("a", "b")
			<-began
			var stopping sync.WaitGroup
			stopping.Go(func() { stop(working, client) })
			until(t, "the last stream", func() bool { return len(server.subscriptions()) == 2 })
			last := server.subscriptions()[1]
			same(t, "kept", last.GetReceipts(), []string{"a"})
			if !last.GetClosing() {
				t.Fatal("the final stream does not have Closing set")
			}
			close(goOn)
			working.wait(t)
			stopping.Wait()
			server.leftAfter(t, "ack a")
		})
	}
}

func TestAHandlerHasNoMoreThanTheGraceTime(t *testing.T) {
	server := newServer()
	began, runaway := make(chan struct{}, 2), make(chan struct{})
	defer close(runaway)
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		began <- struct{}{}
		<-ctx.Done()
		if job.Receipt == "b" {
			<-runaway
		}
		return nil
	}, GraceTime(10*time.Millisecond))
	server.deliver("a", "b")
	<-began
	<-began
	working.end(t)
	server.leftAfter(t)
}

func TestWorkFailsIfTheQueueDoesNotExist(t *testing.T) {
	server := newServer()
	server.refusing = rejection(connect.CodeNotFound, "QUEUE_NOT_FOUND")
	err := server.serve(t).Work(t.Context(), "q", succeed)
	if own, ok := errors.AsType[*Error](err); !ok || own.Reason != "QUEUE_NOT_FOUND" {
		t.Fatal(err)
	}
}

func TestAWorkerWaitsForAnUnreachableServer(t *testing.T) {
	server := newServer()
	server.refusing = rejection(connect.CodeUnavailable, "DRAINING")
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error { return nil })
	until(t, "it tries again", func() bool { return len(server.subscriptions()) > 3 })
	server.mutex.Lock()
	server.refusing = nil
	server.mutex.Unlock()
	server.deliver("a")
	server.has(t, "ack a")
	working.end(t)
}

// At-most-once messages cannot be returned to the queue.
func TestAStoppingWorkerDrainsAtMostOnceMessages(t *testing.T) {
	server := newServer()
	began, goOn, done := make(chan struct{}, 3), make(chan struct{}), make(chan struct{}, 3)
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error {
		began <- struct{}{}
		<-goOn
		done <- struct{}{}
		return nil
	}, Concurrency(1))
	server.deliver("", "", "")
	<-began
	working.stop()
	close(goOn)
	working.wait(t)
	if len(done) != 3 {
		t.Fatalf("%d were worked on", len(done))
	}
}

func TestWorkRejectsANilHandlerBeforeSubscribing(t *testing.T) {
	// A zero Client would panic if Work tried to subscribe.
	if err := new(Client).Work(t.Context(), "q", nil); !errors.Is(err, errNilHandler) {
		t.Fatal(err)
	}
}
