package bbq

// Kinds with a real server. bbqtest/kind_test.go has the rules for a single delivery.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

type welcome struct {
	UserID   int64  `json:"user_id"`
	Language string `json:"language,omitempty"`
	Address  *struct {
		City string `json:"city"`
	} `json:"address,omitempty"`
}

func ignore[T any](context.Context, *Delivery, T) error { return nil }

// unusedQueue returns the name of a queue that does not exist.
func unusedQueue() Queue { return Queue(fmt.Sprint("q", queues.Add(1))) }

// permitted returns a client whose token has only this permission.
func permitted(t *testing.T, permission bbqv1.Permission) *Client {
	profile := serverProfile
	profile.Token = must(direct(t).Admin.CreateToken(t.Context(), &bbqv1.CreateTokenRequest{Name: randomID(),
		Grants: []*bbqv1.Grant{{Permission: permission}}})).GetSecret()
	return connected(t, &profile)
}

// beginRouter is begin for [Client.WorkRouter].
func beginRouter(t *testing.T, client *Client, router *Router, options ...WorkOption) (end func()) {
	ctx, stop := context.WithCancel(t.Context())
	wait := background(t, func() error { return client.WorkRouter(ctx, router, options...) })
	return func() {
		stop()
		check(wait())
	}
}

// bounded returns a context that ends a call that should have returned.
func bounded(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	t.Cleanup(cancel)
	return ctx
}

func TestAnInvalidKindFailsAtItsDeclaration(t *testing.T) {
	panicOf := func(name string, option KindOption) error {
		return guard(func() error { NewKind[int](name, option); return nil })
	}
	for _, name := range []string{"", strings.Repeat("x", 129), "a\n", "\xff"} {
		says(t, panicOf(name, Attempts(1)), "1 to 128 bytes")
	}
	says(t, panicOf("a", Timeout(-1)), `"a"`, "Timeout")
	says(t, panicOf("a", RetryBackoff{Initial: -1}), "Initial")
	says(t, panicOf("a", RetryBackoff{Initial: 1, Multiplier: math.NaN()}), "Multiplier")
	says(t, panicOf("a", RetryBackoff{Initial: 2, Max: 1}), "Max")
	is(t, "the longest name", panicOf(strings.Repeat("x", 128), RetryBackoff{}), nil)
	says(t, guard(func() error { Kind[int]{}.Register(new(Router), ignore); return nil }), "NewKind")
}

func TestAKindHasNoDefaultQueueThatApplicationsCouldShare(t *testing.T) {
	client, kind := direct(t), NewKind[int]("a")
	var router Router
	kind.Register(&router, ignore)
	says(t, errorOf(kind.Enqueue(t.Context(), client, 1)), "has no queue")
	says(t, errorOf(kind.EnsureSchedule(t.Context(), client, "a", ScheduleSpec{}, 1)), "has no queue")
	says(t, client.WorkRouter(bounded(t), &router), "has no queue")
}

func TestOnlyACrashTakesTheSecondAttemptFromAJob(t *testing.T) {
	const nacked, lost = bbqv1.AttemptEnd_ATTEMPT_END_NACKED, bbqv1.AttemptEnd_ATTEMPT_END_LOST
	for _, of := range []struct {
		attempts        Attempts
		hasHook, isLast bool
		previous        bbqv1.AttemptEnd
		runs            bool
	}{
		{1, false, false, nacked, true}, {1, false, false, lost, false}, {1, false, false, 0, false},
		{0, true, true, lost, false}, {0, true, true, nacked, true}, {0, true, true, 0, true},
		{2, true, false, lost, true}, {0, false, true, lost, true},
	} {
		var router Router
		kind := NewKind[int]("a", of.attempts)
		if registration := kind.Register(&router, ignore); of.hasHook {
			registration.OnFailure(func(context.Context, *Delivery, *int, error) error { return nil })
		}
		job := newClient().delivery("q", &bbqv1.Delivery{Attempt: 2, LastAttempt: of.isLast, PreviousAttempt: of.previous}, nil)
		job.Message = kind.Message(1)
		err := router.Handle(t.Context(), job)
		is(t, fmt.Sprint(of), [2]bool{err == nil, errors.Is(err, ErrCrashed)}, [2]bool{of.runs, !of.runs})
	}
}

func TestAJobCannotWaitForAnUnfinishedJobOfItsOwnQueue(t *testing.T) {
	client, second, kind := direct(t), direct(t), NewKind[string]("a", unusedQueue())
	var router Router
	kind.Register(&router, func(ctx context.Context, job *Delivery, awaited string) error {
		return errorOf(second.WaitForMessage(ctx, job.Queue, awaited))
	})
	must(kind.With(Message{ID: "child", Delay: time.Hour}).Enqueue(t.Context(), client, ""))
	must(kind.With(Message{ID: "parent"}).Enqueue(t.Context(), client, "child"))
	defer beginRouter(t, client, &router)()
	parent := outcomeOf(t, client, kind.Queue(), "parent")
	is(t, "the state", parent.State, StateDead)
	says(t, errors.New(parent.LastError), "of the same queue")
	must(kind.With(Message{ID: "collector"}).Enqueue(t.Context(), client, "parent"))
	is(t, "a wait for a finished job", outcomeOf(t, client, kind.Queue(), "collector").State, StateSucceeded)
}

func TestAKindsMessageIsACall(t *testing.T) {
	kind := NewKind[welcome]("welcome").WithoutID()
	expected := Message{Kind: "welcome", Body: []byte(`{"args":[{"user_id":7}]}`),
		Attributes: map[string]string{"content-type": "application/json"}}
	if message := kind.Message(welcome{UserID: 7}); !reflect.DeepEqual(message, expected) {
		t.Fatal(message)
	}
	is(t, "no argument", string(NewKind[struct{}]("a").Message(struct{}{}).Body), `{"args":[]}`)
}

func TestAJobGetsItsDeduplicationIDOrARandomOneAndItsScheduleAFixedOne(t *testing.T) {
	ctx, client := bounded(t), direct(t)
	kind := NewKind[int]("a", unusedQueue())
	first, second := must(kind.Enqueue(ctx, client, 1)), must(kind.Enqueue(ctx, client, 1))
	is(t, "the first job", must(client.GetMessage(ctx, kind.Queue(), first.ID)).Sequence, 1)
	is(t, "the second job", must(client.GetMessage(ctx, kind.Queue(), second.ID)).Sequence, 2)
	is(t, "with a deduplication ID", kind.With(Message{DeduplicationID: "d"}).Message(1).ID, "d")
	is(t, "with both", kind.With(Message{DeduplicationID: "d", ID: "i"}).Message(1).ID, "i")
	is(t, "with Replace", kind.With(Message{Replace: true}).Message(1).ID, "")
	is(t, "opted out", kind.WithoutID().With(Message{DeduplicationID: "d"}).Message(1).ID, "")

	spec := ScheduleSpec{Cron: "@yearly", Queue: kind.Queue(), Message: kind.Message(1)}
	is(t, "in a schedule", must(client.EnsureSchedule(ctx, kind.Queue(), spec)).Spec.Message.ID, "schedule:"+kind.Queue())
	spec.Message.ID = "own"
	is(t, "a chosen ID", must(client.EnsureSchedule(ctx, kind.Queue(), spec)).Spec.Message.ID, "own")
}

func TestWithAddsEveryOptionToACopy(t *testing.T) {
	options := Message{Attributes: map[string]string{"a": "1"}, OrderingKey: "o", FairnessKey: "f", Priority: 1,
		Delay: 1, DeliverAt: time.Unix(1, 0), TimeToLive: 2, DeduplicationID: "d", ID: "i", Replace: true}
	base := NewKind[int]("a").With(options)
	message := reflect.ValueOf(base.With(Message{Attributes: map[string]string{"b": "2"}}).Message(1))
	for i := range message.NumField() {
		field := message.Type().Field(i)
		is(t, field.Name+" is set", !message.Field(i).IsZero(), field.IsExported())
	}
	is(t, "the merged attributes", message.FieldByName("Attributes").Len(), 3)
	is(t, "the later ID", base.With(Message{ID: "j"}).Message(1).ID, "j")
	is(t, "the original's attributes", len(base.Message(1).Attributes), 2)
	says(t, base.With(text("x")).Message(1).check(), "Body")
}

func TestACallIsDecodedWholeOrNotAtAll(t *testing.T) {
	for body, expected := range map[string]welcome{
		``: {}, `{}`: {}, `{"args":[]}`: {}, `{"args":null,"other":1}`: {},
		`{"args":[{"user_id":9007199254740993}]}`:                     {UserID: 9007199254740993},
		`{"args": [ {"user_id":7} ], "kwargs": {}, "names": 1}`:       {UserID: 7},
		`{"args":[],"kwargs":{"user_id":9007199254740993}}`:           {UserID: 9007199254740993},
		`{"args":[{"user_id":7}],"names":["mail"]}`:                   {UserID: 7},
		`{"args":[7],"names":["user_id","language"]}`:                 {UserID: 7},
		`{"args":["de",7],"names":["language","user_id"]}`:            {UserID: 7, Language: "de"},
		`{"args":[7],"kwargs":{"language":"de"},"names":["user_id"]}`: {UserID: 7, Language: "de"},
	} {
		arg, err := decodeCall[welcome]([]byte(body))
		is(t, body, err, nil)
		is(t, body, arg, expected)
	}
	for _, body := range []string{
		`{"args":[{},1]}`, `{"args":[{}],"kwargs":{"user_id":7}}`, `{"args":[7]}`, `{"args":[null]}`,
		`{"args":[{"user_id":"7"}]}`, `{"args":[{"new":1}]}`, `{"args":[{"address":{"new":1}}]}`,
		`{"kwargs":{"new":1}}`, `{"args":[7],"names":["new"]}`, `{"args":[7,8],"names":["user_id"]}`,
		`{"args":[7],"kwargs":{"user_id":8},"names":["user_id"]}`,
	} {
		if _, err := decodeCall[welcome]([]byte(body)); err == nil || err == errNotACall {
			t.Errorf("%s: %v", body, err)
		}
	}
	for _, body := range []string{
		`x`, `null`, `[7]`, `{"user_id":7}`, `{"ARGS":[]}`, `{"args":7}`, `{"kwargs":[]}`, `{"args":[{}]]}`,
	} {
		is(t, body, errorOf(decodeCall[welcome]([]byte(body))), errNotACall)
	}
	is(t, "a number", must(decodeCall[int]([]byte(`{"args":[7],"names":["n"]}`))), 7)
	is(t, "a number in an interface", fmt.Sprint(must(decodeCall[any]([]byte(`{"args":[9007199254740993]}`)))),
		"9007199254740993")
	says(t, errorOf(decodeCall[struct{}]([]byte(`{"args":[{"new":1}]}`))), "new")
	type search struct{ Filter, Limit any }
	says(t, errorOf(decodeCall[search]([]byte(`{"args":[{"limit":3}],"names":["filter"]}`))), "fits both")
}

func TestOnlyAnUnknownFieldOrArgumentThatIsZeroIsIgnored(t *testing.T) {
	const zeros = `null false 0 -0.0 0e3 "" [] {} {"a":{"b":0},"c":[]} "0001-01-01T00:00:00Z"`
	const others = `true 1 1e-999 "0" [0] [[]] {"a":{"b":1}}`
	for _, value := range strings.Fields(zeros + " " + others) {
		isIgnored := slices.Contains(strings.Fields(zeros), value)
		for _, call := range []string{
			`{"args":[{"user_id":7,"new":%s}]}`, `{"args":[{"user_id":7,"address":{"new":%s}}]}`,
			`{"kwargs":{"user_id":7,"new":%s}}`, `{"args":[7,%s],"names":["user_id","new"]}`,
			`{"args":[{"user_id":7}],"kwargs":{"new":%s},"names":["mail"]}`, `{"args":[{"user_id":7},%s]}`,
		} {
			body := fmt.Sprintf(call, value)
			arg, err := decodeCall[welcome]([]byte(body))
			is(t, body, [2]bool{err == nil, arg.UserID == 7}, [2]bool{isIgnored, isIgnored})
		}
		is(t, value+" in a list", errorOf(decodeCall[[]welcome](fmt.Appendf(nil, `{"args":[[{"new":%s}]]}`, value))) == nil, isIgnored)
		is(t, value+" for none", errorOf(decodeCall[struct{}](fmt.Appendf(nil, `{"args":[%s]}`, value))) == nil, isIgnored)
	}
	known := must(decodeCall[struct{ Limit *int }]([]byte(`{"args":[{"Limit":0,"new":0}]}`)))
	is(t, "a known field keeps its zero", known.Limit != nil, true)
	named := must(decodeCall[welcome]([]byte(`{"args":[{"city":""}],"names":["address"]}`)))
	is(t, "an exact fit comes first", named.Address != nil, true)
	is(t, "only zeros", must(decodeCall[welcome]([]byte(`{"args":[{"user_id":0,"new":0}],"names":["mail"]}`))), welcome{})
	says(t, errorOf(decodeCall[welcome]([]byte(`{"args":[{"user_id":"","new":0}]}`))), "user_id")
}

func TestEnqueueCreatesAMissingQueueIfTheTokenMay(t *testing.T) {
	ctx, client, publisher := t.Context(), direct(t), permitted(t, bbqv1.Permission_PERMISSION_PUBLISH)
	kind := NewKind[float64]("a", unusedQueue()).With(Message{ID: "unique"})
	_, err := kind.Enqueue(ctx, publisher, 1)
	is(t, "the code", CodeOf(err), connect.CodePermissionDenied)
	says(t, err, kind.Queue()+" does not exist", "manage")
	is(t, "not JSON", CodeOf(errorOf(kind.Enqueue(ctx, client, math.NaN()))), connect.CodeInvalidArgument)
	is(t, "the first job", must(kind.Enqueue(ctx, client, 1)), Published{1, false, "unique"})
	is(t, "the second job", must(kind.Enqueue(ctx, client, 2)), Published{1, true, "unique"})
}

// silentServer answers no publish.
type silentServer struct{ Enqueuer }

func (silentServer) Publish(ctx context.Context, _ string, _ Message) (Published, error) {
	<-ctx.Done()
	return Published{}, ctx.Err()
}

func TestAnEnqueueGivesUpAfter10SecondsOrAtTheCallersDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		patient, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		started := time.Now()
		says(t, errorOf(NewKind[int]("a", Queue("q")).Enqueue(t.Context(), silentServer{}, 1)), "deadline")
		is(t, "the default", time.Since(started), 10*time.Second)
		says(t, errorOf(NewKind[int]("a", Queue("q")).Enqueue(patient, silentServer{}, 1)), "deadline")
		is(t, "the caller's", time.Since(started), time.Minute)
	})
}

func TestAKindDeclaresTheDeduplicationWindowOfItsQueue(t *testing.T) {
	ctx, client := bounded(t), direct(t)
	for _, queue := range []Queue{unusedQueue(), Queue(newQueue(t, client))} {
		kind := NewKind[int]("a", queue, DeduplicationWindow(time.Hour))
		once := kind.With(Message{DeduplicationID: "x"})
		is(t, "the first is a duplicate", must(once.Enqueue(ctx, client, 1)).Duplicate, false)
		is(t, "the second is a duplicate", must(once.Enqueue(ctx, client, 1)).Duplicate, true)

		var router Router
		kind.Register(&router, ignore)
		NewKind[int]("b", queue, DeduplicationWindow(2*time.Hour)).Register(&router, ignore)
		NewKind[int]("c", queue).Register(&router, ignore)
		check(client.prepareQueues(ctx, &router))
		settings := must(client.ensureQueue(ctx, kind.Queue(), nil))
		is(t, "the window", settings.GetDeduplicationWindow().AsDuration(), 2*time.Hour)
	}
}

func TestAKindsScheduleCreatesItsQueueAndItsRunsDoNotOverlap(t *testing.T) {
	ctx, client := bounded(t), direct(t)
	kind := NewKind[int]("a", unusedQueue())
	name := kind.Queue() + ".yearly"
	must(kind.EnsureSchedule(ctx, client, name, ScheduleSpec{Cron: "@yearly"}, 7))
	is(t, "the argument", must(kind.Decode(must(client.GetSchedule(ctx, name)).Spec.Message)), 7)
	must(client.RunSchedule(ctx, name))
	is(t, "the second run is a duplicate", must(client.RunSchedule(ctx, name)).Duplicate, true)
}

func TestAWorkersOptionsOverruleThoseOfItsKind(t *testing.T) {
	var router Router
	NewKind[int]("a", Attempts(3), Timeout(time.Hour)).Register(&router, ignore, Attempts(5))
	is(t, "the attempts", router.runners["a"].attempts, 5)
	is(t, "the timeout", router.runners["a"].timeout, time.Hour)
	err := guard(func() error {
		NewKind[int]("b").Register(&router, ignore, Queue("other"))
		return nil
	})
	says(t, err, "to NewKind")
}

func TestARoutersWorkerServesAndCreatesTheQueuesOfItsKinds(t *testing.T) {
	ctx, client := bounded(t), direct(t)
	echo := NewKind[welcome]("echo", Queue(newQueue(t, client, MaxAttempts(3)))).With(Message{ID: "a"})
	report := NewKind[struct{}]("report", unusedQueue())
	var router Router
	says(t, client.WorkRouter(ctx, &router), "no Kind")
	echo.Register(&router, func(_ context.Context, job *Delivery, arg welcome) error { job.SetResult(arg); return nil })
	report.Register(&router, ignore)
	router.On("plain", succeed)
	consumer := permitted(t, bbqv1.Permission_PERMISSION_CONSUME)
	says(t, consumer.WorkRouter(ctx, &router), report.Queue()+" does not exist")

	for _, worker := range []*Client{client, consumer} {
		end := beginRouter(t, worker, &router)
		must(echo.Enqueue(ctx, client, welcome{UserID: math.MaxInt64}))
		is(t, "the result", string(must(client.WaitForMessage(ctx, echo.Queue(), "a")).Result),
			`{"user_id":9223372036854775807}`)
		must(client.PublishAll(ctx, report.Queue(), report.Message(struct{}{}), Message{Kind: "plain"}))
		counts(t, client, report.Queue(), 0, 0)
		end()
	}
	found := must(client.Admin.GetQueue(ctx, &bbqv1.GetQueueRequest{Name: echo.Queue()}))
	is(t, "the existing queue's attempts", found.GetQueue().GetSettings().GetMaxAttempts(), 3)
}

func TestAWorkerRefusesAnAtMostOnceQueue(t *testing.T) {
	client := direct(t)
	var router Router
	NewKind[int]("a", Queue(newQueue(t, client, AtMostOnce))).Register(&router, ignore)
	err := client.WorkRouter(bounded(t), &router)
	says(t, err, `"a"`, "at-most-once")
	is(t, "the code", CodeOf(err), connect.CodeFailedPrecondition)
}

func TestAQueuesStricterLimitsApplyAndTheHookRunsAtItsLastAttempt(t *testing.T) {
	logs, client, hooked := logged(t), direct(t), make(chan string, 9)
	queue := newQueue(t, client, MaxAttempts(1), ProcessingTimeout(time.Minute))
	kind := NewKind[int]("a", Queue(queue), Attempts(3), Timeout(time.Hour))
	var router Router
	kind.Register(&router, func(ctx context.Context, _ *Delivery, _ int) error {
		deadline, _ := ctx.Deadline()
		return fmt.Errorf("shortened: %v", time.Until(deadline) <= 55*time.Second)
	}).OnFailure(func(_ context.Context, job *Delivery, _ *int, err error) error {
		hooked <- fmt.Sprint(job.Attempt, " ", err)
		return nil
	})
	must(kind.Enqueue(t.Context(), client, 1))
	defer beginRouter(t, client, &router)()
	is(t, "the hook's view", receive(t, hooked), "1 shortened: true")
	is(t, "the warning about attempts", logs.lines("attempts=3 max_attempts=1"), 1)
	is(t, "the warning about the timeout", logs.lines("timeout=55s processing_timeout=1m0s"), 1)
}

func TestWithACircuitBreakerAKindsAttemptsEndABadJobButNoJobOfAnOutage(t *testing.T) {
	logged(t)
	ctx, client := bounded(t), direct(t)
	queue := newQueue(t, client, MaxAttempts(0), CircuitBreaker{Failures: 3})
	kind := NewKind[string]("a", Queue(queue), Attempts(1), RetryBackoff{Initial: time.Millisecond, Multiplier: 1})
	var router Router
	var isUp atomic.Bool
	var failures, hooks atomic.Int32
	kind.Register(&router, func(_ context.Context, _ *Delivery, name string) error {
		if isUp.Load() && name != "bad" {
			return nil
		}
		failures.Add(1)
		return errors.New("refused")
	}).OnFailure(func(context.Context, *Delivery, *string, error) error { hooks.Add(1); return nil })
	enqueue := func(name string) { must(kind.With(Message{ID: name}).Enqueue(ctx, client, name)) }
	names := []string{"a", "b", "c", "d"}
	for _, name := range names {
		enqueue(name)
	}
	defer beginRouter(t, client, &router)()
	until(t, "probes have failed", func() bool { return failures.Load() >= 7 || hooks.Load() > 0 })
	isUp.Store(true)
	for _, name := range names {
		is(t, name, outcomeOf(t, client, queue, name).State, StateSucceeded)
	}
	enqueue("bad")
	until(t, "the bad job is dead", func() bool {
		enqueue("good")
		return must(client.GetMessage(ctx, queue, "bad")).State == StateDead
	})
	is(t, "the hook's calls", hooks.Load(), 1)
}

func TestARoutersWorkerWaitsOutAnOutageThatOutlastsACall(t *testing.T) {
	logs := logged(t)
	proxy, client := proxied(t)
	kind := NewKind[int]("a", unusedQueue())
	must(kind.Enqueue(t.Context(), client, 1))
	var router Router
	kind.Register(&router, ignore)
	proxy.on("UpdateQueue", answer(http.StatusBadGateway))
	defer beginRouter(t, client, &router)()
	until(t, "the wait is logged", func() bool { return logs.lines("waiting for the server") == 1 })
	proxy.on("UpdateQueue", nil)
	counts(t, client, kind.Queue(), 0, 0)
}

func TestARoutersWorkerIsAliveAndCanBeStoppedWithoutAServer(t *testing.T) {
	logged(t)
	var router Router
	NewKind[int]("a", unusedQueue()).Register(&router, ignore)
	client := connected(t, &Profile{URL: nowhere}, Lazy())
	for _, closesClient := range []bool{false, true} {
		path := filepath.Join(t.TempDir(), "alive")
		end := beginRouter(t, client, &router, LivenessFile(path))
		until(t, "the file exists", func() bool { return len(must(filepath.Glob(path))) == 1 })
		if closesClient {
			check(background(t, client.Close)())
		}
		end()
	}
}

func TestTheHookRunsBeforeTheDeadLetterAtTheLastAttemptOfTheKindOrTheQueue(t *testing.T) {
	for _, attempts := range [][2]uint32{{2, 5}, {0, 2}} {
		ctx, logs, client := bounded(t), logged(t), direct(t)
		// The test would time out with the queue's backoff.
		queue := newQueue(t, client, MaxAttempts(attempts[1]), RetryBackoff{Initial: time.Hour})
		kind := NewKind[int]("a", Queue(queue), Attempts(attempts[0]), RetryBackoff{})
		var router Router
		hooked := make(chan string, 9)
		kind.Register(&router, func(context.Context, *Delivery, int) error { panic("boom") }).
			OnFailure(func(ctx context.Context, job *Delivery, arg *int, err error) error {
				hooked <- fmt.Sprint(*arg, job.Attempt, job.LastAttempt, err, must(client.GetMessage(ctx, queue, "a")).State)
				panic("in the hook")
			})
		must(kind.With(Message{ID: "a"}).Enqueue(ctx, client, 7))
		end := begin(t, client, queue, router.Handle)
		status := must(client.WaitForMessage(ctx, queue, "a"))
		end()
		is(t, "the end", fmt.Sprint(status.State, status.Attempts), "dead 2")
		is(t, "the hook's calls", len(hooked), 1)
		is(t, "the hook's view", <-hooked, "7 2 true panic: boom running")
		is(t, "the final record", logs.lines(`outcome=dead error="panic: boom" stack=`), 1)
		is(t, "the hook's record", logs.lines(`error="panic: in the hook"`), 1)
	}
}

func TestAMiddlewaresFailureCountsAsTheKinds(t *testing.T) {
	logged(t)
	client, hooked := direct(t), make(chan error, 1)
	kind := NewKind[int]("a", unusedQueue(), Attempts(1))
	var router Router
	kind.Register(&router, ignore).
		OnFailure(func(_ context.Context, _ *Delivery, _ *int, err error) error { hooked <- err; return nil })
	must(kind.Enqueue(t.Context(), client, 1))
	refusal := errors.New("no tenant")
	defer beginRouter(t, client, &router, Middleware(func(context.Context, *Delivery, Handler) error { return refusal }))()
	is(t, "the hook's error", receive(t, hooked), refusal)
}

func TestAHandlerThatIgnoresItsTimeoutKeepsItsSlotAndItsRetryWaits(t *testing.T) {
	ctx, logs, client := bounded(t), logged(t), direct(t)
	queue := unusedQueue()
	kind := NewKind[int]("a", queue, Timeout(time.Millisecond), RetryBackoff{})
	var router Router
	var calls atomic.Int32
	release := make(chan struct{})
	defer close(release)
	kind.Register(&router, func(context.Context, *Delivery, int) error {
		calls.Add(1)
		<-release
		return nil
	}).runner.grace = time.Millisecond
	must(kind.With(Message{ID: "hanging"}).Enqueue(ctx, client, 1))
	wait := background(t, func() error { return client.WorkRouter(ctx, &router, Concurrency(2), GraceTime(0)) })
	until(t, "the retry waits", func() bool { return logs.lines("waits for an earlier attempt") == 1 })
	is(t, "the calls", calls.Load(), 1)
	is(t, "the records", logs.lines(`outcome=retrying error="*bbq.TimeoutError`), 1)
	var status MessageStatus
	until(t, "the snooze", func() bool {
		status = must(client.GetMessage(ctx, string(queue), "hanging"))
		return status.State == StateScheduled
	})
	says(t, errors.New(status.LastError), "TimeoutError")
	must(kind.Enqueue(ctx, client, 2))
	says(t, wait(), "all slots", "message 1 [a]", "message 2 [a]")
}

func TestAJobThatHasSettledItselfDoesNotHoldUpItsSuccessor(t *testing.T) {
	client := direct(t)
	kind := NewKind[int]("a", unusedQueue()).With(Message{ID: "chain"})
	var router Router
	succeeded := make(chan struct{})
	kind.Register(&router, func(ctx context.Context, job *Delivery, step int) error {
		if step == 2 {
			close(succeeded)
			return nil
		}
		check(job.AckAndPublish(ctx, kind.Queue(), kind.Message(2)))
		<-succeeded
		return nil
	})
	must(kind.Enqueue(t.Context(), client, 1))
	defer beginRouter(t, client, &router)()
	receive(t, succeeded)
}
