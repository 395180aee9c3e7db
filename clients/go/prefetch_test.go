package bbq

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// prefetching subscribes like a worker with this concurrency.
func prefetching(t *testing.T, client *Client, concurrency uint32) *Subscription {
	return client.subscribe(t.Context(), "q",
		consumerOptions{concurrency: concurrency, inFlight: concurrency, prefetch: prefetchMax})
}

// age lets the buffered deliveries wait for prefetchWait, and fires the timer.
func (s *Subscription) age(t *testing.T, buffered int) {
	t.Helper()
	until(t, "all are buffered", func() bool { return s.waiting() == buffered })
	s.mutex.Lock()
	for _, delivery := range s.ready {
		delivery.bufferedAt = delivery.bufferedAt.Add(-s.waitMax)
	}
	s.mutex.Unlock()
	s.returnOverdue()
}

func TestAWorkerAsksForAPrefetchUnlessItHasALimit(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	for i, expected := range []struct {
		options                         []WorkOption
		concurrency, inFlight, prefetch uint32
	}{
		{nil, 8, 8, 1000},
		{[]WorkOption{Concurrency(1)}, 1, 1, 1000},
		{[]WorkOption{Concurrency(4), MaxInFlight(9)}, 4, 9, 0},
	} {
		working := begin(t, client, succeed, expected.options...)
		until(t, "it subscribes", func() bool { return len(server.subscriptions()) > i })
		working.end(t)
		request := server.subscriptions()[i]
		is(t, "concurrency", request.GetConcurrency(), expected.concurrency)
		is(t, "max_in_flight", request.GetMaxInFlight(), expected.inFlight)
		is(t, "max_prefetch", request.GetMaxPrefetch(), expected.prefetch)
	}
}

func TestAWorkerReturnsWhatWaitsBehindALongJob(t *testing.T) {
	before := prefetchWait
	prefetchWait = time.Millisecond
	t.Cleanup(func() { prefetchWait = before })
	server, goOn := newServer(), make(chan struct{})
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error {
		<-goOn
		return nil
	}, Concurrency(1))
	server.deliver("long", "b", "c")
	server.hasOnly(t, "unstarted b", "unstarted c")
	server.deliver("d")
	server.has(t, "unstarted d")
	close(goOn)
	working.end(t)
	server.leftAfter(t, "ack long", "unstarted b", "unstarted c", "unstarted d")
}

func TestOnlyOverdueMessagesWithoutAFreeSlotAreReturnedInOneCall(t *testing.T) {
	server := newServer()
	var calls atomic.Int64
	server.onSettle = func(context.Context) error {
		calls.Add(1)
		return nil
	}
	subscription := prefetching(t, server.serve(t), 3)
	server.deliver("running", "a", "b", "c", "", "d")
	next(t, subscription)
	subscription.returnOverdue()
	is(t, "buffered before their time", subscription.waiting(), 5)
	subscription.age(t, 5)
	server.hasOnly(t, "unstarted c", "unstarted d")
	is(t, "calls", calls.Load(), 1)
	for _, kept := range []string{"a", "b", ""} {
		is(t, "kept", next(t, subscription).Receipt, kept)
	}
	is(t, "buffered", subscription.waiting(), 0)
}

func TestTheSuccessorOfASettledOrLostMessageIsKeptWhileItsHandlerRuns(t *testing.T) {
	server, confirm := newServer(), make(chan struct{})
	defer close(confirm)
	server.onSettle = func(context.Context) error {
		<-confirm
		return nil
	}
	subscription := prefetching(t, server.serve(t), 3)
	server.deliver("acked", "lost", "running", "a", "b", "c")
	next(t, subscription).AckLater(t.Context())
	next(t, subscription).markLost(errNotExtended)
	next(t, subscription)
	subscription.age(t, 3)
	is(t, "kept", subscription.waiting(), 2)
}

func TestAMessageThatOnlyAwaitsItsLeaseConfirmationIsKept(t *testing.T) {
	server, respond := newServer(), make(chan struct{})
	server.onExtend = func(context.Context) error {
		<-respond
		return nil
	}
	subscription := prefetching(t, server.serve(t), 1)
	server.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{{Receipt: "stale",
		LeaseExpiresAt: timestamppb.Now(), LeaseRemaining: durationpb.New(time.Hour),
		LeaseDuration: durationpb.New(time.Hour)}}}
	subscription.age(t, 1)
	close(respond)
	is(t, "the delivery", next(t, subscription).Receipt, "stale")
}

func TestAReturnedMessageIsNotExtendedEvenIfItsNackFails(t *testing.T) {
	server := newServer()
	server.onSettle = func(context.Context) error { return rejection(connect.CodeInternal, "INTERNAL") }
	subscription := prefetching(t, server.serve(t), 1)
	server.deliver("running", "returned")
	next(t, subscription)
	subscription.age(t, 1)
	same(t, "extended", subscription.leases.receipts(), []string{"running"})
}

func TestThePrefetchEnlargesTheBufferForLeasedMessagesOnly(t *testing.T) {
	server := newServer()
	subscription := prefetching(t, server.serve(t), 2)
	for i := range 2 + prefetchMax {
		server.deliver(strconv.Itoa(i))
	}
	until(t, "all are buffered", func() bool { return subscription.waiting() == 2+prefetchMax })
	for range 2 + prefetchMax {
		next(t, subscription)
	}
	server.flood(t, 0, 50)
	for sequence := range 50 {
		until(t, "it is full", func() bool { return subscription.waiting() >= min(3, 50-sequence) })
		if waiting := subscription.waiting(); waiting > 3 {
			t.Fatalf("%d wait", waiting)
		}
		next(t, subscription)
	}
}

func TestTheNextHandlerStartsBeforeAnAckIsConfirmedButWorkWaitsForIt(t *testing.T) {
	logs, server, confirm := logged(t), newServer(), make(chan struct{})
	server.rejectsAcks = bbqv1.ReceiptFailureReason_RECEIPT_FAILURE_REASON_SUPERSEDED
	server.onSettle = func(context.Context) error {
		<-confirm
		return nil
	}
	started := make(chan struct{}, 2)
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error {
		started <- struct{}{}
		return nil
	}, Concurrency(1), GraceTime(time.Hour))
	release := sync.OnceFunc(func() { close(confirm) })
	defer release()
	server.deliver("a", "b")
	soon(t, "both handlers", func() { _, _ = <-started, <-started })
	working.stop()
	until(t, "the last stream", func() bool { return len(server.subscriptions()) == 2 })
	same(t, "kept", slices.Sorted(slices.Values(server.subscriptions()[1].GetReceipts())), []string{"a", "b"})
	until(t, "it waits for the acks",
		func() bool { return strings.Contains(goroutines(), "awaitSettlements") })
	release()
	working.wait(t)
	server.leftAfter(t, "ack a", "ack b")
	if logs.lines("was not settled") == 0 {
		t.Fatal("the rejected ack was not logged")
	}
}
