package bbq

// The conformance host has the rest of a worker's life cycle.

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func succeed(context.Context, *Delivery) error { return nil }

func TestWorkRejectsANilHandlerAndNoQueues(t *testing.T) {
	client := direct(t)
	is(t, "a handler", client.Work(t.Context(), "q", nil), errNilHandler)
	is(t, "a middleware", client.Work(t.Context(), "q", succeed, Middleware(nil)), errNilHandler)
	says(t, client.WorkQueues(t.Context(), nil), "at least one queue")
}

func TestAWorkerAsksForAPrefetchUnlessItHasALimit(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	for i, expected := range [][2]uint32{{8, 1000}, {20, 0}} {
		end := begin(t, client, queue, succeed, MaxInFlight(20*i))
		proxy.sees(t, i+1, "Subscribe")
		end()
		request := decode(proxy.seen("Subscribe")[i], new(bbqv1.SubscribeRequest))
		is(t, "the limits", [2]uint32{request.GetMaxInFlight(), request.GetMaxPrefetch()}, expected)
	}
}

func TestEachQueueOfAWorkerHasItsHandlerAndOneFailureEndsAll(t *testing.T) {
	client := direct(t)
	first, second, handled := newQueue(t, client), newQueue(t, client), make(chan string, 1)
	wait := background(t, func() error {
		return client.WorkQueues(t.Context(), map[string]Handler{
			first: func(ctx context.Context, job *Delivery) error {
				return job.AckAndPublish(ctx, second, text("passed on"))
			},
			second: func(_ context.Context, job *Delivery) error {
				handled <- string(job.Body)
				return nil
			},
		}, Concurrency(1))
	})
	fill(t, client, first, "a")
	is(t, "the body", receive(t, handled), "passed on")
	must(client.Admin.DeleteQueue(t.Context(), &bbqv1.DeleteQueueRequest{Name: first}))
	is(t, "the code", CodeOf(wait()), connect.CodeNotFound)
	counts(t, client, second, 0, 0)
}

func TestTheQueuesOfAWorkerHaveTheirOwnSlotsAndOneSession(t *testing.T) {
	proxy, client := proxied(t)
	first, second, started := newQueue(t, client), newQueue(t, client), make(chan struct{}, 6)
	ctx, stop := context.WithCancel(t.Context())
	hold := func(context.Context, *Delivery) error {
		started <- struct{}{}
		<-ctx.Done()
		return nil
	}
	handlers := map[string]Handler{first: hold, second: hold}
	says(t, client.WorkQueues(ctx, handlers, QueueConcurrency{"typo": 1}), "typo", "no handler")
	for queue := range handlers {
		fill(t, client, queue, "a", "b", "c")
	}
	wait := background(t, func() error {
		return client.WorkQueues(ctx, handlers, Concurrency(2), QueueConcurrency{first: 1})
	})
	for range 3 {
		receive(t, started)
	}
	counts(t, client, first, 2, 1)
	counts(t, client, second, 1, 2)
	session := func(i int) string {
		return decode(proxy.seen("Subscribe")[i], new(bbqv1.SubscribeRequest)).GetSession()
	}
	is(t, "the session", session(0), session(1))
	stop()
	check(wait())
}

func TestAHandlerThatSettlesAndRunsOnKeepsItsSlot(t *testing.T) {
	proxy, client := proxied(t)
	queue, finish := newQueue(t, client), make(chan struct{})
	fill(t, client, queue, "a")
	end := begin(t, client, queue, func(ctx context.Context, job *Delivery) error {
		check(job.Ack(ctx))
		<-finish
		return ctx.Err()
	})
	for _, busy := range []uint32{1, 0} {
		until(t, "the slots are reported", func() bool {
			seen := proxy.seen("Heartbeat")
			return len(seen) > 0 &&
				decode(seen[len(seen)-1], new(bbqv1.HeartbeatRequest)).GetStatus().GetBusySlots() == busy
		})
		if busy == 1 {
			close(finish)
		}
	}
	end()
}

func TestACancelledHandlerIsSettledOnlyByItsOwnCall(t *testing.T) {
	logged(t)
	client := direct(t)
	queue, started := newQueue(t, client), make(chan struct{})
	fill(t, client, queue, "returns", "acks")
	end := begin(t, client, queue, func(ctx context.Context, job *Delivery) error {
		started <- struct{}{}
		<-ctx.Done()
		if string(job.Body) == "acks" {
			return job.Ack(context.WithoutCancel(ctx))
		}
		return nil
	}, GraceTime(0))
	receive(t, started)
	receive(t, started)
	end()
	counts(t, client, queue, 1, 0)
	job := must(client.Receive(t.Context(), queue, 1, 0))[0]
	is(t, "the body", string(job.Body), "returns")
	is(t, "the attempt", job.Attempt, 1)
}

func TestADrainingWorkerDoesNotWaitForAStreamThatCanBringNothing(t *testing.T) {
	logged(t)
	proxy, client := proxied(t)
	queue, started, finish := newQueue(t, client, AtMostOnce), make(chan struct{}), make(chan struct{})
	fill(t, client, queue, "a")
	streaming, cut := context.WithCancel(t.Context())
	defer cut()
	proxy.on("Subscribe", func(c call) {
		proxy.hold("Subscribe")
		c.request = c.request.WithContext(streaming)
		c.forward()
	})
	ctx, stop := context.WithCancel(t.Context())
	wait := background(t, func() error {
		return client.Work(ctx, queue, func(context.Context, *Delivery) error {
			close(started)
			<-finish
			return nil
		}, GraceTime(time.Hour))
	})
	receive(t, started)
	stop()
	until(t, "it drains", func() bool {
		seen := proxy.seen("Heartbeat")
		return len(seen) > 0 &&
			decode(seen[len(seen)-1], new(bbqv1.HeartbeatRequest)).GetStatus().GetState() == draining
	})
	cut()
	proxy.sees(t, 2, "Subscribe")
	close(finish)
	check(wait())
	is(t, "streams", len(proxy.seen("Subscribe")), 2)
}

func TestALostLeaseIsTheCauseOfTheHandlersContext(t *testing.T) {
	logs, client := logged(t), direct(t)
	queue, causes := newQueue(t, client, ProcessingTimeout(time.Second), MaxAttempts(1)), make(chan error, 1)
	fill(t, client, queue, "a")
	end := begin(t, client, queue, func(ctx context.Context, job *Delivery) error {
		<-ctx.Done()
		causes <- context.Cause(ctx)
		return nil
	})
	is(t, "the cause", errors.Is(receive(t, causes), ErrLeaseLost), true)
	until(t, "it is logged", func() bool { return logs.lines("a lease was lost") == 1 })
	end()
	is(t, "records", logs.lines("outcome=lost"), 1)
}

func TestClosingTheClientLetsAHandlerFinishAndPublish(t *testing.T) {
	client, other := direct(t), direct(t)
	queue, results, started := newQueue(t, client), newQueue(t, client), make(chan struct{})
	fill(t, client, queue, "a")
	end := begin(t, client, queue, func(ctx context.Context, _ *Delivery) error {
		close(started)
		<-client.closing.Done()
		return errorOf(client.Publish(ctx, results, Message{}))
	})
	receive(t, started)
	check(client.Close())
	end()
	counts(t, other, queue, 0, 0)
	counts(t, other, results, 1, 0)
}

func TestAWorkerLogsTheLossAndTheReturnOfItsServerToItsOwnLogger(t *testing.T) {
	global, own, proxy := logged(t), new(logs), newProxy(t)
	logger := slog.New(slog.NewTextHandler(own, &slog.HandlerOptions{Level: slog.LevelWarn}))
	client := connected(t, &Profile{URL: proxy.url, Token: serverProfile.Token}, WithLogger(logger))
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	proxy.on("Subscribe", answer(http.StatusBadGateway))
	end := begin(t, client, queue, func(context.Context, *Delivery) error { return Permanent("no") })
	until(t, "the loss is logged", func() bool { return own.lines("subscription interrupted") == 1 })
	proxy.on("Subscribe", nil)
	until(t, "the failure is logged", func() bool { return own.lines("a handler failed") == 1 })
	end()
	is(t, "lines about the return", own.lines("subscription restored"), 1)
	is(t, "lines of the default logger", global.lines("bbq"), 0)
}

// touched waits until a worker touches or creates a file again.
func touched(t *testing.T, path string) {
	t.Helper()
	old := time.Unix(1, 0)
	until(t, "the file exists", func() bool { return os.Chtimes(path, old, old) == nil })
	until(t, "the file is touched", func() bool { return must(os.Stat(path)).ModTime().After(old) })
}

func TestAWorkerTouchesItsLivenessFileWithoutAServer(t *testing.T) {
	logged(t)
	path := filepath.Join(t.TempDir(), "alive")
	t.Setenv(livenessVariable, path)
	defer begin(t, connected(t, &Profile{URL: nowhere}, Lazy()), "q", succeed)()
	touched(t, path)
}

func TestAWorkerTouchesItsLivenessFileWhileItDrains(t *testing.T) {
	client, path := direct(t), filepath.Join(t.TempDir(), "alive")
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	ctx, stop := context.WithCancel(t.Context())
	release := make(chan struct{})
	wait := background(t, func() error {
		return client.Work(ctx, queue, func(context.Context, *Delivery) error {
			stop()
			<-release
			return nil
		}, LivenessFile(path), GraceTime(2*bound))
	})
	receive(t, ctx.Done())
	touched(t, path)
	close(release)
	check(wait())
}

func TestAWorkerFailsIfItCannotCreateItsLivenessFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "missing", "alive")
	says(t, direct(t).Work(t.Context(), "q", succeed, LivenessFile(path)), path, "LivenessFile", livenessVariable)
}
