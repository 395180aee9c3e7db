package bbq

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect"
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
	joined := newReport(errors.Join(errors.New("x"), fmt.Errorf("%w", new(Snooze(time.Second))),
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

func TestMiddlewareSeesAndChangesTheHandlersRealEnd(t *testing.T) {
	server := newServer()
	tag := func(name string) Middleware {
		return func(ctx context.Context, job *Delivery, next Handler) error {
			return Permanent(fmt.Sprint(name, " saw ", next(ctx, job)))
		}
	}
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error {
		runtime.Goexit()
		return nil
	}, tag("outer"), tag("inner"))
	server.deliver("a")
	server.hasOnly(t,
		`dead-letter "bbq.Permanent: outer saw inner saw runtime.Goexit: the handler ended its goroutine" a`)
	working.end(t)
}

func TestAMiddlewareThatSkipsTheHandlerAcks(t *testing.T) {
	server := newServer()
	skip := Middleware(func(context.Context, *Delivery, Handler) error { return nil })
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error { return Permanent("ran") }, skip)
	server.deliver("a")
	server.hasOnly(t, "ack a")
	working.end(t)
}

func TestTheDefaultConsumerNameIsAlwaysValid(t *testing.T) {
	name := formatConsumerName("\xff"+strings.Repeat("ä", 200), strings.Repeat("h", 255), 42)
	if len(name) > 128 || strings.ToValidUTF8(name, "") != name || !strings.HasSuffix(name, "h:42") {
		t.Fatal(name)
	}
}

func TestWhatIsNotJSONFailsEveryWayOfPublishing(t *testing.T) {
	ctx, client, message := t.Context(), newServer().serve(t), JSON(math.NaN())
	job := &Delivery{client: client}
	second := func(_ any, err error) error { return err }
	for i, err := range []error{
		second(client.Publish(ctx, "q", message)), second(client.PublishAll(ctx, "q", Message{}, message)),
		second(client.PublishToTopic(ctx, "t", "", message)),
		second(client.Publisher("q").Publish(ctx, message)),
		job.AckAndPublish(ctx, "q", message), second(job.AckAndPublishToTopic(ctx, "t", "", message)),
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

func TestAFailureAfterAnAckPromisesNoRetry(t *testing.T) {
	server, logs := newServer(), logged(t)
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		return errors.Join(job.Ack(ctx), errors.New("late"))
	})
	server.deliver("a")
	server.hasOnly(t, "ack a")
	working.end(t)
	if logs.lines("after its own ack") != 1 || logs.lines("retried") != 0 {
		t.Fatal(logs.text.String())
	}
}
