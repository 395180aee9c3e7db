package bbq

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestARouterPassesOnTheResultOfTheKindsHandler(t *testing.T) {
	var router Router
	router.On("greet", func(_ context.Context, job *Delivery) error { job.SetResult("hello"); return nil })
	router.On("", func(context.Context, *Delivery) error { return Permanent("no kind") })
	is(t, "the reason", workOnce(t, router.Handle), "bbq.Permanent: no kind")

	client := direct(t)
	queue := newQueue(t, client)
	must(client.Publish(t.Context(), queue, Message{ID: "a", Kind: "greet"}))
	defer begin(t, client, queue, router.Handle)()
	is(t, "the result", string(must(client.WaitForMessage(t.Context(), queue, "a")).Result), "hello")
}

func TestAKindCannotHaveTwoHandlers(t *testing.T) {
	var router Router
	handler := func(context.Context, *Delivery) error { return nil }
	router.On("greet", handler)
	defer func() { is(t, "the panic", recover(), `bbq: the kind "greet" has two handlers; remove one`) }()
	router.On("greet", handler)
}

func TestAKindWithoutAHandlerIsSnoozedForAnHourAndLoggedOnceAMinute(t *testing.T) {
	logs := logged(t)
	// Time is simulated in here.
	synctest.Test(t, func(t *testing.T) {
		var router Router
		handle := func(kind string, age time.Duration) error {
			job := &Delivery{Message: Message{Kind: kind}, PublishedAt: time.Now().Add(-age)}
			return router.Handle(t.Context(), job)
		}
		is(t, "at first", handle("new", 0), error(Snooze(5*time.Second)))
		is(t, "later", handle("new", 10*time.Minute), error(Snooze(time.Minute)))
		is(t, "at last", handle("other", time.Hour), error(Snooze(5*time.Minute)))
		is(t, "the errors", logs.lines(`ERROR msg="bbq: a kind has no handler`), 2)
		time.Sleep(time.Minute)
		_ = handle("new", 0)
		is(t, "the errors", logs.lines(`ERROR msg="bbq: a kind has no handler`), 3)
		is(t, "the failure", fmt.Sprint(handle("new", time.Hour+time.Second)),
			`this worker has no handler for the kind "new"; add one with Kind.Register or Router.On`)
	})
}

func TestOnlyASnoozeForAnotherWorkerHasAReason(t *testing.T) {
	logged(t)
	ctx, client, queue := bounded(t), direct(t), unusedQueue()
	var router Router
	NewKind[welcome]("welcome", queue).Register(&router, func(context.Context, *Delivery, welcome) error {
		return fmt.Errorf("not yet: %w", Snooze(time.Hour))
	})
	check(client.EnsureQueue(ctx, string(queue)))
	defer beginRouter(t, client, &router)()
	const misfit = `this worker's kind "welcome" cannot take the call: `
	for i, each := range []struct{ kind, body, reason string }{
		{"newer", ``, `this worker has no handler for the kind "newer"`},
		{"welcome", `{"args":[{"user_id":7,"coupon":"secret"}]}`, misfit + `unknown field "coupon"`},
		{"welcome", `{"args":[{"user_id":7.5}]}`, misfit + "the arguments do not fit; see the worker's log"},
		{"welcome", `{"args":[{"user_id":7}]}`, ""},
	} {
		id := fmt.Sprint(i)
		must(client.Publish(ctx, string(queue), Message{ID: id, Kind: each.kind, Body: []byte(each.body)}))
		var status MessageStatus
		until(t, "the snooze", func() bool {
			status = must(client.GetMessage(ctx, string(queue), id))
			return status.State == StateScheduled
		})
		is(t, "the reason", status.LastError, each.reason)
	}
}

func TestTheWaitForAHandlerStartsAfterTheDelay(t *testing.T) {
	logged(t)
	client := direct(t)
	queue := newQueue(t, client)
	must(client.Publish(t.Context(), queue, Message{Delay: 50 * time.Millisecond}))
	job := must(client.Receive(t.Context(), queue, 1, 20*time.Second))[0]
	synctest.Test(t, func(t *testing.T) {
		job.PublishedAt = time.Now().Add(-time.Hour - 40*time.Millisecond)
		is(t, "the result", new(Router).Handle(t.Context(), job), error(Snooze(5*time.Minute)))
	})
}

func library(depth int) {
	if depth == 0 {
		panic(strings.Repeat("x", 2000))
	}
	library(depth - 1)
}

func importOrders(context.Context, *Delivery) error { library(500); return nil }

func TestAPanicDeepInALibraryKeepsTheHandlersFrame(t *testing.T) {
	logged(t)
	var router Router
	router.On("", importOrders)
	reason := workOnce(t, router.Handle)
	if !strings.Contains(reason, ".library (") || !strings.Contains(reason, ".importOrders (") {
		t.Fatal(reason)
	}
}
