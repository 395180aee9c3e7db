package bbq

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// The client uses the remaining duration that the server sends, not its wall-clock expiry time.
func TestLeasesAreExtendedInTimeDespiteClockSkew(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	started := time.Now()
	isValid := 4 * time.Second
	for receipt, ahead := range map[string]time.Duration{"a": time.Hour, "b": 24 * time.Hour} {
		server.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{{
			Receipt:        receipt,
			Message:        &bbqv1.Message{},
			LeaseExpiresAt: timestamppb.New(time.Now().Add(ahead + isValid)),
			LeaseRemaining: durationpb.New(isValid),
			LeaseDuration:  durationpb.New(time.Minute),
		}}}
	}
	next(t, subscription)
	until(t, "both are extended", func() bool {
		extended := server.extensions()
		return slices.Contains(extended, "a by 1m0s") && slices.Contains(extended, "b by 1m0s")
	})
	if passed := time.Since(started); passed < time.Second {
		t.Fatalf("extended after %v, not at a third of their time", passed)
	}
}

func TestStaleDeliveriesArePassedOnInOrderAndOnlyIfAnExtensionConfirmsThem(t *testing.T) {
	server, respond := newServer(), make(chan struct{})
	server.extendFailures = []*bbqv1.ReceiptFailure{
		{Receipt: "gone", Reason: bbqv1.ReceiptFailureReason_RECEIPT_FAILURE_REASON_GONE},
	}
	server.onExtend = func(ctx context.Context) error {
		select {
		case <-respond:
		case <-ctx.Done():
		}
		return ctx.Err()
	}
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	withTimeLeft := func(receipt string, left time.Duration) *bbqv1.Delivery {
		return &bbqv1.Delivery{Receipt: receipt, LeaseExpiresAt: timestamppb.New(time.Now().Add(left)),
			LeaseRemaining: durationpb.New(time.Hour), LeaseDuration: durationpb.New(time.Hour)}
	}
	server.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{
		withTimeLeft("first", time.Hour), withTimeLeft("gone", 20*time.Minute),
		withTimeLeft("held", -time.Hour), withTimeLeft("last", time.Hour),
	}}
	same(t, "before the extension", []string{next(t, subscription).Receipt}, []string{"first"})
	if delivery := subscription.pop(); delivery != nil {
		t.Fatal(delivery.Receipt)
	}
	close(respond)
	same(t, "after it", []string{next(t, subscription).Receipt, next(t, subscription).Receipt},
		[]string{"held", "last"})
}

func TestAMessageWithAnExpiredLeaseIsNotReturned(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	until(t, "both have come", func() bool { return subscription.waiting() == 2 })
	subscription.leases.mutex.Lock()
	subscription.leases.held["a"].expiresAt = time.Now().Add(-time.Millisecond)
	subscription.leases.mutex.Unlock()
	if delivery := next(t, subscription); delivery.Receipt != "b" {
		t.Fatal(delivery.Receipt)
	}
	server.hasOnly(t, "unstarted a")
}

func TestALostBufferedMessageIsSkippedAndRefundedIfItsTimeRanOut(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("taken", "SUPERSEDED", "DEAD_LETTERED", "EXPIRED", "TIMED_OUT")
	taken := next(t, subscription)
	server.markLost("taken", "EXPIRED")
	for _, reason := range []string{"SUPERSEDED", "DEAD_LETTERED", "EXPIRED", "TIMED_OUT"} {
		server.markLost(reason, reason)
	}
	server.hasOnly(t, "unstarted EXPIRED", "unstarted TIMED_OUT")
	server.deliver("new")
	if delivery := next(t, subscription); delivery.Receipt != "new" || !taken.Lost() {
		t.Fatal(delivery.Receipt, taken.Lost())
	}
}

func TestAHandlerIsCancelledWhileExtensionsHangAndTheyGoOnUntilItEnds(t *testing.T) {
	server := newServer()
	server.onExtend = func(ctx context.Context) error {
		<-ctx.Done()
		return ctx.Err()
	}
	causes, goOn := make(chan error), make(chan struct{})
	working := begin(t, server.serve(t), func(ctx context.Context, _ *Delivery) error {
		<-ctx.Done()
		causes <- context.Cause(ctx)
		<-goOn
		return ctx.Err()
	})
	server.deliverFor(3*time.Second, "a")
	soon(t, "the cancel", func() {
		if cause := <-causes; !errors.Is(cause, errNotExtended) {
			t.Error(cause)
		}
	})
	before := len(server.extensions())
	until(t, "late extensions", func() bool { return len(server.extensions()) >= before+2 })
	close(goOn)
	working.end(t)
	server.leftAfter(t)
}

func TestALeaseThatArrivesBeforeTheFirstTickIsNotExtendedAtOnce(t *testing.T) {
	leases := newLeases(nil, "q", nil)
	minute := durationpb.New(time.Minute)
	leases.hold(&Delivery{Receipt: "a"}, &bbqv1.Delivery{LeaseRemaining: minute, LeaseDuration: minute})
	if due, _ := leases.tick(time.Now()); len(due) > 0 {
		t.Fatalf("%v is due at once", due)
	}
}

func TestAStreamThatResumesNothingSchedulesNoExtension(t *testing.T) {
	leases := newLeases(nil, "q", nil)
	leases.resumed(nil, time.Now())
	leases.hold(&Delivery{Receipt: "a"}, &bbqv1.Delivery{LeaseRemaining: durationpb.New(time.Hour)})
	if due, _ := leases.tick(time.Now()); len(due) > 0 {
		t.Fatalf("the new leases %v are extended at once", due)
	}
}
