package bbqtest_test

// How a kind's attempts, backoff, timeout and hook settle one delivery. Time is simulated where it matters.

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	bbq "bbq.internal/client"
	"bbq.internal/client/bbqtest"
)

var errBroken = errors.New("broken")

// scene is one delivery of a kind with 3 attempts, a backoff of 10 s and a timeout of a minute.
type scene struct {
	*bbqtest.Delivery
	t *testing.T
	// handler and hook may be replaced before settles is called.
	handler, hook func(ctx context.Context) error
	// hookErr and hookArg are what the hook has got.
	hookErr error
	hookArg *Order
}

func newScene(t *testing.T, attempt uint32, result error) *scene {
	before := slog.Default()
	slog.SetDefault(slog.New(slog.DiscardHandler))
	t.Cleanup(func() { slog.SetDefault(before) })
	s := &scene{Delivery: bbqtest.NewDelivery(shipping.Message(Order{ID: 7})), t: t,
		handler: func(context.Context) error { return result }, hook: context.Context.Err}
	s.Attempt = attempt
	return s
}

var shipping = bbq.NewKind[Order]("ship", bbq.Attempts(3), bbq.RetryBackoff{Initial: 10 * time.Second},
	bbq.Timeout(time.Minute))

// settles runs the delivery, and checks its settlement. The hook must have run only for a dead letter.
func (s *scene) settles(ctx context.Context, expected bbqtest.Settlement) bbqtest.Outcome {
	s.t.Helper()
	var router bbq.Router
	hooked := make(chan struct{}, 1)
	shipping.Register(&router, func(ctx context.Context, _ *bbq.Delivery, _ Order) error { return s.handler(ctx) }).
		OnFailure(func(ctx context.Context, _ *bbq.Delivery, arg *Order, err error) error {
			s.hookArg, s.hookErr = arg, err
			hooked <- struct{}{}
			return s.hook(ctx)
		})
	outcome := s.Run(ctx, router.Handle)
	if outcome.Settlement != expected || (len(hooked) == 1) != (expected == bbqtest.DeadLettered) {
		s.t.Fatalf("%+v after %d calls of the hook, not %s", outcome, len(hooked), expected)
	}
	return outcome
}

func expect(t *testing.T, holds bool, details ...any) {
	t.Helper()
	if !holds {
		t.Fatal(details...)
	}
}

func TestAFailureIsRetriedAfterTheKindsBackoffUntilItsLastAttempt(t *testing.T) {
	for attempt, base := range map[uint32]time.Duration{1: 10 * time.Second, 2: 20 * time.Second} {
		delay := *newScene(t, attempt, errBroken).settles(t.Context(), bbqtest.Nacked).Delay
		expect(t, base <= delay && delay <= base*3/2, delay)
	}
	last := newScene(t, 3, errBroken)
	reason := last.settles(t.Context(), bbqtest.DeadLettered).Reason
	expect(t, reason == "*errors.errorString: broken" && last.hookErr == errBroken && last.hookArg.ID == 7, reason)
}

func TestWithoutAHookOrABackoffTheQueuesRulesApplyAndABackoffHasALimit(t *testing.T) {
	outcomeOf := func(attempt uint32, options ...bbq.KindOption) bbqtest.Outcome {
		var router bbq.Router
		bbq.NewKind[Order]("ship", options...).
			Register(&router, func(context.Context, *bbq.Delivery, Order) error { return errBroken })
		job := newScene(t, attempt, nil)
		job.LastAttempt = true
		return job.Run(t.Context(), router.Handle)
	}
	plain := outcomeOf(25)
	expect(t, plain.Settlement == bbqtest.Nacked && plain.Delay == nil, plain)
	expect(t, *outcomeOf(5000, bbq.RetryBackoff{Initial: time.Second}).Delay == time.Hour)
	expect(t, *outcomeOf(5000, bbq.RetryBackoff{}).Delay == 0)
}

func TestASnoozeUsesNoAttemptAndRetryAfterKeepsItsDelayButCounts(t *testing.T) {
	newScene(t, 3, bbq.Snooze(time.Hour)).settles(t.Context(), bbqtest.Snoozed)
	delay := *newScene(t, 2, bbq.RetryAfter(time.Hour)).settles(t.Context(), bbqtest.Nacked).Delay
	expect(t, delay == time.Hour, delay)
	newScene(t, 3, bbq.RetryAfter(time.Hour)).settles(t.Context(), bbqtest.DeadLettered)
}

func TestAPermanentErrorOrABodyThatIsNotACallIsFinalAtOnce(t *testing.T) {
	newScene(t, 1, bbq.Permanent("no")).settles(t.Context(), bbqtest.DeadLettered)
	s := newScene(t, 1, nil)
	s.Body = []byte(`{"ID":7}`)
	s.settles(t.Context(), bbqtest.DeadLettered)
	expect(t, s.hookArg == nil, s.hookArg)
}

func TestAJobWhoseAttemptsCrashesHaveUsedRunsOnlyTheHook(t *testing.T) {
	s := newScene(t, 4, nil)
	s.settles(t.Context(), bbqtest.DeadLettered)
	expect(t, errors.Is(s.hookErr, bbq.ErrCrashed) && s.hookArg.ID == 7, s.hookErr)
}

func TestAJobOfAnotherVersionWaitsAnHourAndThenUsesTheKindsAttempts(t *testing.T) {
	newer := func(attempt uint32, age time.Duration) *scene {
		s := newScene(t, attempt, nil)
		s.Body, s.PublishedAt = []byte(`{"args":[{"ID":7,"Express":true}]}`), time.Now().Add(-age)
		return s
	}
	newer(3, 0).settles(t.Context(), bbqtest.Snoozed)
	expect(t, newer(1, 2*time.Hour).settles(t.Context(), bbqtest.Nacked).Delay != nil)
	reason := newer(3, 2*time.Hour).settles(t.Context(), bbqtest.DeadLettered).Reason
	expect(t, strings.Contains(reason, `unknown field "Express"`), reason)
}

func TestACancelledOrLostJobHasNotFailed(t *testing.T) {
	cancelled := newScene(t, 3, errBroken)
	cancelled.CancelMessage()
	cancelled.settles(t.Context(), bbqtest.Nacked)
	ctx, lose := context.WithCancel(t.Context())
	lose()
	newScene(t, 3, errBroken).settles(ctx, bbqtest.Unsettled)
}

func TestATimedOutAttemptFailsWhateverItsHandlerReturns(t *testing.T) {
	for _, late := range []error{nil, bbq.Snooze(1), bbq.Permanent("late")} {
		synctest.Test(t, func(t *testing.T) {
			s, started := newScene(t, 1, nil), time.Now()
			s.handler = func(ctx context.Context) error {
				<-ctx.Done()
				time.Sleep(29 * time.Second)
				return late
			}
			reason := s.settles(t.Context(), bbqtest.Nacked).Reason
			expect(t, strings.Contains(reason, `the kind "ship" exceeded its timeout of 1m0s`), reason)
			expect(t, late == nil || strings.Contains(reason, late.Error()), reason)
			expect(t, time.Since(started) == 89*time.Second, time.Since(started))
		})
	}
}

func TestAStuckHandlerGets30SecondsAndAStuckHookAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, started, hookStart := newScene(t, 3, nil), time.Now(), make(chan error, 1)
		s.handler = func(context.Context) error { <-t.Context().Done(); return nil }
		s.hook = func(ctx context.Context) error { hookStart <- ctx.Err(); return s.handler(ctx) }
		s.settles(t.Context(), bbqtest.DeadLettered)
		expect(t, <-hookStart == nil, "the hook's context has ended")
		expect(t, errors.Is(s.hookErr, context.DeadlineExceeded), s.hookErr)
		expect(t, time.Since(started) == 150*time.Second, time.Since(started))
	})
}
