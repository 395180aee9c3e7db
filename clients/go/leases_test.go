package bbq

import (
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
	isValid := 4 * time.Second
	for receipt, ahead := range map[string]time.Duration{"a": time.Hour, "b": -time.Hour} {
		server.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{{
			Receipt:        receipt,
			Message:        &bbqv1.Message{},
			LeaseExpiresAt: timestamppb.New(time.Now().Add(ahead + isValid)),
			LeaseRemaining: durationpb.New(isValid),
		}}}
	}
	next(t, subscription)
	started := time.Now()
	until(t, "both are extended", func() bool {
		extended := server.settlements()
		return slices.Contains(extended, "extend by 4s a") && slices.Contains(extended, "extend by 4s b")
	})
	if passed := time.Since(started); passed < time.Second {
		t.Fatalf("extended after %v, not at half their time", passed)
	}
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
}
