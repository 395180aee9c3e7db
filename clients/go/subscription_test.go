package bbq

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestABrokenStreamKeepsTheApplicationsLeases(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	held := next(t, subscription)
	server.outgoing <- nil
	until(t, "it is open again", func() bool { return len(server.subscriptions()) == 2 })
	server.deliver("c")
	if delivery := next(t, subscription); delivery.Receipt != "c" {
		t.Fatalf("%s comes from a stream that has ended", delivery.Receipt)
	}
	first, second := server.subscriptions()[0], server.subscriptions()[1]
	if first.GetSession() == "" || first.GetSession() != second.GetSession() {
		t.Fatal("the new stream has a different session")
	}
	same(t, "kept", second.GetReceipts(), []string{"a"})
	if err := held.Ack(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestCloseReturnsOnlyBufferedMessages(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	held := next(t, subscription)
	subscription.Close()
	if _, err := subscription.Next(t.Context()); !errors.Is(err, ErrClosed) {
		t.Fatal(err)
	}
	// The final stream takes over the application's leases and receives nothing new.
	last := server.subscriptions()[1]
	same(t, "kept", last.GetReceipts(), []string{"a"})
	if !last.GetClosing() {
		t.Fatal("the final stream does not have Closing set")
	}
	select {
	case <-subscription.ended:
		t.Fatal("ended while the application has a message")
	default:
	}
	if err := held.Ack(t.Context()); err != nil {
		t.Fatal(err)
	}
	soon(t, "the end", func() { <-subscription.ended })
	server.hasOnly(t, "unstarted b", "ack a")
}

func TestLeavingTheLoopClosesTheSubscription(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	for delivery, err := range subscription.All() {
		if err != nil {
			t.Fatal(err)
		}
		if err := delivery.Ack(t.Context()); err != nil {
			t.Fatal(err)
		}
		break
	}
	soon(t, "the end", func() { <-subscription.ended })
	server.hasOnly(t, "ack a", "unstarted b")
}

func TestARejectionEndsASubscription(t *testing.T) {
	server := newServer()
	server.refusing = rejection(connect.CodeNotFound, "QUEUE_NOT_FOUND")
	_, err := server.serve(t).Subscribe(t.Context(), "q").Next(t.Context())
	if own, ok := errors.AsType[*Error](err); !ok || own.Reason != "QUEUE_NOT_FOUND" {
		t.Fatal(err)
	}
}

// At-most-once messages need no credit, so the client must stop reading when its buffer is full.
func TestAnUnreadBacklogStaysOnTheServer(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q", MaxInFlight(10))
	server.deliver("a", "", "", "", "", "", "", "", "", "", "")
	next(t, subscription)
	for range 100 {
		server.deliver("", "", "", "", "")
	}
	// It stops reading with 15 buffered, however many more have arrived.
	until(t, "it holds more than its bound", func() bool { return subscription.waiting() == 15 })
	until(t, "the server sent all", func() bool { return len(server.outgoing) == 0 })
	for range 510 {
		if waiting := subscription.waiting(); waiting > 15 {
			t.Fatalf("%d wait", waiting)
		}
		next(t, subscription)
	}
}

func TestReceiveSendsItsOptions(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	for _, options := range [][]ReceiveOption{nil, {LeaseDuration(time.Minute), ConsumerName("me")}} {
		if _, err := client.Receive(t.Context(), "q", 3, time.Second, options...); err != nil {
			t.Fatal(err)
		}
		lease, name := time.Duration(0), ""
		if options != nil {
			lease, name = time.Minute, "me"
		}
		if server.received.GetLeaseDuration().AsDuration() != lease ||
			server.received.GetConsumerName() != name {
			t.Fatal(server.received)
		}
	}
}

func TestCallsAfterCloseFail(t *testing.T) {
	server := newServer()
	client := server.serve(t)
	if _, err := client.Publish(t.Context(), "q", Message{}); err != nil {
		t.Fatal(err)
	}
	if err := client.Close(); err != nil {
		t.Fatal(err)
	}
	_, publishing := client.Publish(t.Context(), "q", Message{})
	_, acking := client.Ack(t.Context(), "q", []string{"a"})
	_, subscribing := client.Subscribe(t.Context(), "q").Next(t.Context())
	working := client.Work(t.Context(), "q", func(context.Context, *Delivery) error { return nil })
	for _, err := range []error{publishing, acking, subscribing, working} {
		if !errors.Is(err, ErrClosed) {
			t.Fatal(err)
		}
	}
	if CodeOf(publishing) != connect.CodeCanceled {
		t.Fatal(publishing)
	}
}

func TestCloseCancelsCallsInFlight(t *testing.T) {
	server := newServer()
	waiting := make(chan struct{})
	server.onPublish = func(ctx context.Context, _ []*bbqv1.Message) error {
		close(waiting)
		<-ctx.Done()
		return ctx.Err()
	}
	client := server.serve(t)
	failed := make(chan error)
	go func() {
		_, err := client.Publish(context.Background(), "q", Message{})
		failed <- err
	}()
	<-waiting
	soon(t, "the end", func() {
		_ = client.Close()
		if err := <-failed; !errors.Is(err, ErrClosed) || CodeOf(err) != connect.CodeCanceled {
			t.Error(err)
		}
	})
}

func TestClosingTheClientWaitsForSettlements(t *testing.T) {
	server := newServer()
	goOn := make(chan struct{})
	server.onSettle = func(context.Context) error {
		<-goOn
		return nil
	}
	client := server.serve(t)
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	delivery := next(t, subscription)
	acked := make(chan error, 1)
	go func() { acked <- delivery.Ack(t.Context()) }()
	until(t, "it is on its way", delivery.Settled)
	go func() {
		<-subscription.stopping
		close(goOn)
	}()
	if err := client.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-acked; err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(server.settlements(), []string{"ack a"}) {
		t.Fatal(server.settlements())
	}
}
