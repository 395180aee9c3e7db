package main

// The scenarios about the user's process: endings, failure reports, helpers, testing and exit.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	"bbq.internal/client/bbqtest"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// oddError dereferences its receiver in both methods, and is its own cause.
type oddError struct{ text func() string }

func (e *oddError) Error() string { return e.text() }
func (e *oddError) Unwrap() error { return &oddError{e.text} }

type panickingDecoder struct{}

func (*panickingDecoder) UnmarshalJSON([]byte) error { panic("in the decoder") }

// oddEndings maps a part of the expected reason to a way to fail.
var oddEndings = map[string]func() error{
	"context canceled":          func() error { return context.Canceled },
	"context deadline exceeded": func() error { return context.DeadlineExceeded },
	"the lease is lost":         func() error { return bbq.ErrLeaseLost },
	"*errors.errorString: ":     func() error { return errors.New("") },
	"a nil pointer":             func() error { return (*oddError)(nil) },
	"its Error method panicked": func() error { return &oddError{func() string { panic("no text") }} },
	"endless":                   func() error { return &oddError{func() string { return "endless" }} },
	"runtime.Goexit":            func() error { runtime.Goexit(); return nil },
	"panic called with nil":     func() error { panic(nil) },
	"panic: 42":                 func() error { panic(42) },
	"nil map":                   func() error { var m map[int]int; m[0] = 1; return nil },
	"in a deferred call":        func() error { defer panic("in a deferred call"); return nil },
	"wrapped: for good":         func() error { return fmt.Errorf("wrapped: %w", bbq.Permanent("for good")) },
	"retry after 1ms": func() error {
		return errors.Join(os.ErrClosed, bbq.RetryAfter(time.Millisecond))
	},
	"in the decoder": func() error {
		_, err := bbq.DecodeJSON[panickingDecoder](&bbq.Delivery{Message: bbq.JSON(1)})
		return err
	},
}

// endings fails in every way, in a handler and in a middleware.
func endings(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.MaxAttempts(1)))
	for name := range oddEndings {
		w.publish("handler:"+name, "middleware:"+name)
	}
	w.publish("snooze", "last")
	var snoozes, finished atomic.Int64
	stop := w.work(func(_ context.Context, job *bbq.Delivery) error {
		if name, ok := strings.CutPrefix(string(job.Body), "handler:"); ok {
			return oddEndings[name]()
		}
		if string(job.Body) == "snooze" && snoozes.Add(1) == 1 {
			return fmt.Errorf("wrapped: %w", bbq.Snooze(time.Millisecond))
		}
		finished.Add(1)
		return nil
	}, bbq.Concurrency(1), bbq.Middleware(endOddly))
	for _, letter := range w.deadLetters(2 * len(oddEndings)) {
		_, name, _ := strings.Cut(string(letter.GetMessage().GetBody()), ":")
		contains("the reason", letter.GetLastFailure().GetError(), name)
	}
	w.counts(0, 0)
	stop()
	same("how many succeeded", finished.Load(), int64(2))
}

func endOddly(ctx context.Context, job *bbq.Delivery, next bbq.Handler) error {
	if name, ok := strings.CutPrefix(string(job.Body), "middleware:"); ok {
		return oddEndings[name]()
	}
	return next(ctx, job)
}

func contains(what, text string, parts ...string) {
	for _, part := range parts {
		if !strings.Contains(text, part) {
			panic(failure{fmt.Errorf("%s lacks %q: %.600s", what, part, text)})
		}
	}
}

// deadLetters waits for this many dead letters, and returns them.
func (w *fixture) deadLetters(count int) []*bbqv1.PeekedMessage {
	request := &bbqv1.PeekMessagesRequest{Queue: w.queue + ".dead", PageSize: 100}
	for end := time.Now().Add(bound); ; time.Sleep(20 * time.Millisecond) {
		page, err := w.client.Admin.PeekMessages(w.ctx, request)
		if len(page.GetMessages()) >= count || time.Now().After(end) {
			same("how many dead letters there are", len(get(page, err).GetMessages()), count)
			return page.GetMessages()
		}
	}
}

func chargeCard(_ context.Context, job *bbq.Delivery) error {
	if string(job.Body) == "panic" {
		panic("no sku")
	}
	return fmt.Errorf("chargeCard: %w", errors.New("no sku"))
}

func failureReport(w *fixture) {
	// The handler serializes its writes, and the worker has stopped before the buffer is read.
	var log bytes.Buffer
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.MaxAttempts(1)))
	w.publish("error", "panic")
	stop := w.work(chargeCard, bbq.Concurrency(1))
	letters := w.deadLetters(2)
	stop()
	name := fmt.Sprintf("%s@%s:%d", filepath.Base(os.Args[0]), get(os.Hostname()), os.Getpid())
	for _, letter := range letters {
		same("the worker's name", letter.GetLastFailure().GetConsumerName(), name)
		contains("the reason", letter.GetLastFailure().GetError(), map[string]string{
			"error": "*fmt.wrapError: chargeCard: no sku\ncaused by *errors.errorString: no sku",
			"panic": "panic: no sku\n  at main.chargeCard (",
		}[string(letter.GetMessage().GetBody())])
	}
	contains("the log", log.String(), "chargeCard: no sku", "panic: no sku", "main.chargeCard(", "process.go")
}

type order struct {
	ID    int      `json:"id"`
	Items []string `json:"items"`
}

func helpers(w *fixture) {
	topic, copies, sent := w.queue+"-topic", w.queue+"-copies", order{7, []string{"🔥"}}
	bindings := []bbq.Binding{{Queue: w.queue, Pattern: "in.*"}, {Queue: copies, Pattern: "out"}}
	for _, binding := range bindings {
		must(w.client.CreateTopic(w.ctx, topic))
		must(w.client.EnsureQueue(w.ctx, binding.Queue))
		must(w.client.CreateBinding(w.ctx, topic, binding))
	}
	same("how many bindings there are", len(w.bindings(topic)), 2)
	_, err := w.client.Publish(w.ctx, w.queue, bbq.JSON(math.NaN()))
	refused("NaN", err, connect.CodeInvalidArgument, "")
	same("who got it", get(w.client.PublishToTopic(w.ctx, topic, "in.eu", bbq.JSON(sent))),
		[]bbq.Routed{{Queue: w.queue, Sequence: 1}})
	same("who got them",
		get(w.client.PublishAllToTopic(w.ctx, topic, "in.us", bbq.Message{Body: []byte("{")})),
		[][]bbq.Routed{{{Queue: w.queue, Sequence: 2}}})

	var events []string
	note := func(name string) bbq.Middleware {
		return func(ctx context.Context, job *bbq.Delivery, next bbq.Handler) error {
			events = append(events, name)
			err := next(ctx, job)
			events = append(events, fmt.Sprint(name, " failed: ", err != nil))
			return err
		}
	}
	var routed [][]bbq.Routed
	stop := w.work(func(ctx context.Context, job *bbq.Delivery) error {
		received, err := bbq.DecodeJSON[order](job)
		if err == nil {
			routed, err = job.AckAndPublishToTopic(ctx, topic, "out", bbq.JSON(received))
		}
		return err
	}, bbq.Concurrency(1), note("outer"), note("inner"))
	contains("the reason", w.deadLetters(1)[0].GetLastFailure().GetError(), "unexpected end of JSON input")
	stop()
	same("the events", strings.Join(events, ", "), "outer, inner, inner failed: false, outer failed: false, "+
		"outer, inner, inner failed: true, outer failed: true")
	same("who got the result", routed, [][]bbq.Routed{{{Queue: copies, Sequence: 1}}})
	copied := get(w.client.Receive(w.ctx, copies, 1, bound))[0]
	same("the content type", copied.Attributes["content-type"], "application/json")
	same("the order", get(bbq.DecodeJSON[order](copied)), sent)

	must(w.client.DeleteBinding(w.ctx, topic, bindings[0]))
	same("the binding that is left", w.bindings(topic), bindings[1:])
	_, err = w.client.PublishToTopic(w.ctx, topic, "in.eu", bbq.Message{})
	refused("a publish that matches no binding", err, connect.CodeFailedPrecondition, "UNROUTABLE")
	must(w.client.UpdateTopic(w.ctx, topic, bbq.TopicSettings{DiscardUnroutable: true}))
	same("how many got it", len(get(w.client.PublishToTopic(w.ctx, topic, "in.eu", bbq.Message{}))), 0)
	must(w.client.DeleteTopic(w.ctx, topic))
	same("how many bindings are left", len(w.bindings(topic)), 0)
}

func (w *fixture) bindings(name string) []bbq.Binding {
	for _, topic := range get(w.client.ListTopics(w.ctx)) {
		if topic.Name == name {
			return topic.Bindings
		}
	}
	return nil
}

func testKit(w *fixture) {
	for _, c := range []struct {
		result   error
		expected bbqtest.Outcome
	}{
		{nil, bbqtest.Outcome{Settlement: bbqtest.Acked}},
		{bbq.Permanent("no"), bbqtest.Outcome{Settlement: bbqtest.DeadLettered, Reason: "bbq.Permanent: no"}},
		{bbq.Snooze(time.Hour), bbqtest.Outcome{Settlement: bbqtest.Snoozed, Delay: pointerTo(time.Hour)}},
		{bbq.RetryAfter(time.Second), bbqtest.Outcome{Settlement: bbqtest.Nacked, Delay: pointerTo(time.Second),
			Reason: "bbq.RetryAfter: retry after 1s"}},
	} {
		handler := func(context.Context, *bbq.Delivery) error { return c.result }
		same("the outcome", bbqtest.NewDelivery(bbq.Message{}).Run(w.ctx, handler), c.expected)
	}
	job := bbqtest.NewDelivery(bbq.Message{})
	same("the settlement", job.Outcome().Settlement, bbqtest.Unsettled)
	must(job.AckAndPublish(w.ctx, "next", bbq.JSON(1)))
	same("what was published", job.Outcome().Published,
		[]bbqtest.Published{{Message: bbq.JSON(1), Queue: "next"}})

	must(errors.Join(os.Setenv("BBQ_URL", "https://127.0.0.1:1"), os.Setenv("BBQ_TOKEN", "wrong")))
	server := get(bbqtest.StartServer(w.ctx))
	must(server.Client.EnsureQueue(w.ctx, "jobs"))
	get(server.Client.Publish(w.ctx, "jobs", bbq.Message{Body: []byte("hello")}))
	same("the message", string(get(server.Client.Receive(w.ctx, "jobs", 1, bound))[0].Body), "hello")
	directory, used := filepath.Dir(server.Profile), int64(0)
	must(filepath.Walk(directory, func(_ string, file fs.FileInfo, err error) error {
		// The server may delete a file meanwhile.
		if err == nil {
			used += file.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	}))
	same("whether it uses under 8 MB", used < 8e6, true)
	// Close waits for the process to end.
	must(server.Close())
	_, err := os.Stat(directory)
	same("whether the directory is gone", errors.Is(err, fs.ErrNotExist), true)
}

const exitMessages = 1000

func exit(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	child := exec.Command(get(os.Executable()), append(os.Args[1:], "--scenario", "exit-child")...)
	child.Stderr = os.Stderr
	must(child.Run())
	w.counts(exitMessages, 0)
}

// exitChild follows the README: it waits for its publisher, and ends without closing the client.
func exitChild(w *fixture) error {
	publisher := get(w.profile.Connect(w.ctx)).Publisher(w.queue)
	for i := range exitMessages {
		get(publisher.Publish(w.ctx, bbq.Message{Body: []byte(strconv.Itoa(i))}))
	}
	return publisher.Close(w.ctx)
}
