package bbq

import (
	"context"
	"errors"
	"fmt"
	"math"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// hostile is an error whose methods run the test's code.
type hostile struct{ text, unwrap func() }

func (h *hostile) Error() string { h.text(); return "hostile" }
func (h *hostile) Unwrap() error { h.unwrap(); return h }

func TestNoErrorCanEndOrStallTheWorker(t *testing.T) {
	fine, panics := func() {}, func() { panic("no") }
	for expected, err := range map[string]error{
		"*bbq.hostile: a nil pointer":             (*hostile)(nil),
		"*bbq.Error: a nil pointer":               (*Error)(nil),
		"*bbq.PanicError: a nil pointer":          (*PanicError)(nil),
		"*bbq.hostile: its Error method panicked": &hostile{panics, panics},
		"*bbq.hostile: its Error method":          &hostile{runtime.Goexit, runtime.Goexit},
		"*bbq.hostile: hostile\ncaused by":        &hostile{fine, fine},
	} {
		if reason := newReport(err).reason(); !strings.HasPrefix(reason, expected) {
			t.Error(reason)
		}
	}
}

func TestVerdictsAreFoundInAnyWrapping(t *testing.T) {
	joined := newReport(errors.Join(errors.New("x"), fmt.Errorf("%w", error(pointerTo(Snooze(time.Second)))),
		RetryAfter(2)))
	if *joined.snooze != Snooze(time.Second) || *joined.retryAfter != 2 || joined.isPermanent {
		t.Error(joined)
	}
	if !newReport(guard(func() error { panic(fmt.Errorf("%w", Permanent("x"))) })).isPermanent {
		t.Error("a panic hides its Permanent")
	}
}

//go:noinline
func explode() { panic(fmt.Errorf("%s: %w", strings.Repeat("ä", 1000), context.Canceled)) }

func TestAReasonHasTheApplicationsFramesInnermostFirstAndThenTheCauses(t *testing.T) {
	report := newReport(guard(func() error { explode(); return nil }))
	lines := strings.Split(report.reason(), "\n")
	if len(lines) < 4 || lines[0] != "panic: "+strings.Repeat("ä", 256) ||
		!strings.Contains(lines[1], ".explode (") || !strings.Contains(lines[2], "TestAReasonHas") ||
		!strings.HasPrefix(lines[3], "caused by *fmt.wrapError: ä") || len(report.reason()) > 1024 {
		t.Fatal(report.reason())
	}
}

// workOnce works on one message, and returns the reason of its dead letter, or "" if it was acked.
func workOnce(t *testing.T, handler Handler, options ...WorkOption) string {
	client := direct(t)
	queue := newQueue(t, client, MaxAttempts(1))
	fill(t, client, queue, "a")
	end := begin(t, client, queue, handler, options...)
	counts(t, client, queue, 0, 0)
	end()
	// The queue for dead letters is created with the first one.
	page, _ := client.Admin.PeekMessages(t.Context(), &bbqv1.PeekMessagesRequest{Queue: queue + ".dead"})
	if len(page.GetMessages()) == 0 {
		return ""
	}
	return page.GetMessages()[0].GetLastFailure().GetError()
}

func TestMiddlewareSeesAndChangesTheHandlersRealEnd(t *testing.T) {
	logged(t)
	tag := func(name string) Middleware {
		return func(ctx context.Context, job *Delivery, next Handler) error {
			return Permanent(fmt.Sprint(name, " saw ", next(ctx, job)))
		}
	}
	reason := workOnce(t, func(context.Context, *Delivery) error {
		runtime.Goexit()
		return nil
	}, tag("outer"), tag("inner"))
	is(t, "the reason", reason,
		"bbq.Permanent: outer saw inner saw runtime.Goexit: the handler ended its goroutine")
}

func TestAMiddlewareThatSkipsTheHandlerAcks(t *testing.T) {
	skip := Middleware(func(context.Context, *Delivery, Handler) error { return nil })
	handler := func(context.Context, *Delivery) error { return Permanent("ran") }
	is(t, "the reason", workOnce(t, handler, skip), "")
}

func TestTheDefaultConsumerNameIsAlwaysValid(t *testing.T) {
	name := formatConsumerName("\xff"+strings.Repeat("ä", 200), strings.Repeat("h", 255), 42)
	if len(name) > 128 || strings.ToValidUTF8(name, "") != name || !strings.HasSuffix(name, "h:42") {
		t.Fatal(name)
	}
}

func TestWhatIsNotJSONFailsEveryWayOfPublishing(t *testing.T) {
	ctx, client, message := t.Context(), direct(t), JSON(math.NaN())
	job := &Delivery{client: client}
	for i, err := range []error{
		errorOf(client.Publish(ctx, "q", message)), errorOf(client.PublishAll(ctx, "q", Message{}, message)),
		errorOf(client.PublishToTopic(ctx, "t", "", message)),
		errorOf(client.Publisher("q").Publish(ctx, message)),
		job.AckAndPublish(ctx, "q", message), errorOf(job.AckAndPublishToTopic(ctx, "t", "", message)),
	} {
		if CodeOf(err) != connect.CodeInvalidArgument || !strings.Contains(err.Error(), "NaN") {
			t.Error(i, err)
		}
	}
}

type order struct{ Quantity int }

func (o *order) Validate() error {
	if o.Quantity == 0 {
		return errors.New("no quantity")
	}
	return nil
}

func decodeError[T any](body string) error {
	_, err := DecodeJSON[T](&Delivery{Message: Message{Body: []byte(body)}})
	return err
}

func TestNullAndInvalidValuesArePermanentFailures(t *testing.T) {
	for i, err := range []error{
		decodeError[struct{}](" null\n"), decodeError[int]("null"), decodeError[order]("{}"),
		decodeError[*order]("{}"),
	} {
		if err == nil || !newReport(err).isPermanent {
			t.Error(i, err)
		}
	}
	if err := errors.Join(decodeError[*order]("null"), decodeError[[]int]("null"), decodeError[any]("null"),
		decodeError[order](`{"Quantity":1}`), decodeError[string](`"null"`)); err != nil {
		t.Error(err)
	}
}

func TestAHandlerDecodesJSONWithMissingAndUnknownFields(t *testing.T) {
	check(decodeError[struct {
		ID       int
		GiftWrap bool
	}](`{"ID":7,"Color":"red"}`))
}

func TestAFailureAfterAnAckPromisesNoRetry(t *testing.T) {
	logs := logged(t)
	reason := workOnce(t, func(ctx context.Context, job *Delivery) error {
		return errors.Join(job.Ack(ctx), errors.New("late"))
	})
	if reason != "" || logs.lines("outcome=succeeded error=") != 1 || logs.lines("level=ERROR") != 0 {
		t.Fatal(reason, logs.text.String())
	}
}

func TestEachFailedAttemptHasOneRecord(t *testing.T) {
	returns := func(err error) Handler { return func(context.Context, *Delivery) error { return err } }
	rejects := func(ctx context.Context, job *Delivery) error { return job.DeadLetter(ctx, "no") }
	forwards := func(ctx context.Context, job *Delivery) error { return job.AckAndPublish(ctx, job.Queue, Message{}) }
	for name, c := range map[string]struct {
		attempts   MaxAttempts
		handler    Handler
		level, end string
	}{
		"retry":        {2, returns(errors.New("no")), "WARN", `retrying error="*errors.errorString: no"`},
		"last attempt": {1, returns(errors.New("no")), "ERROR", `dead error="*errors.errorString: no"`},
		"permanent":    {2, returns(Permanent("no")), "ERROR", `dead error="bbq.Permanent: no"`},
		"own nack":     {2, rejects, "ERROR", "dead"},
		"success":      {1, returns(nil), "", ""},
		"transaction":  {1, forwards, "", ""},
		"snooze":       {1, returns(Snooze(time.Hour)), "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			logs, client := logged(t), direct(t)
			queue := newQueue(t, client, c.attempts)
			must(client.Publish(t.Context(), queue, Message{ID: "a b", Kind: "greet"}))
			process(t.Context(), must(client.Receive(t.Context(), queue, 1, 20*time.Second))[0], c.handler)
			check(client.Close())
			expected := "^$"
			if c.level != "" {
				expected = `^\S+ level=` + c.level + ` .* queue=` + queue + ` task=greet id="a b" sequence=1 ` +
					`attempt=1 duration_ms=\d+ outcome=` + regexp.QuoteMeta(c.end) + "\n$"
			}
			if !regexp.MustCompile(expected).MatchString(logs.text.String()) {
				t.Fatal(logs.text.String())
			}
		})
	}
}

func TestAnAtMostOnceFailureIsFinal(t *testing.T) {
	logs := logged(t)
	process(t.Context(), &Delivery{client: newClient()},
		func(context.Context, *Delivery) error { return Snooze(time.Second) })
	is(t, "records", logs.lines("outcome=dead"), 1)
}
