package bbq

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestABrokenStreamKeepsTakenAndBufferedMessages(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	held := next(t, subscription)
	server.outgoing <- nil
	until(t, "it is open again", func() bool { return len(server.subscriptions()) == 2 })
	same(t, "next", []string{next(t, subscription).Receipt}, []string{"b"})
	first, second := server.subscriptions()[0], server.subscriptions()[1]
	if first.GetSession() == "" || first.GetSession() != second.GetSession() {
		t.Fatal("the new stream has a different session")
	}
	same(t, "kept", slices.Sorted(slices.Values(second.GetReceipts())), []string{"a", "b"})
	if err := held.Ack(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestMain(m *testing.M) {
	// So that pending acks precede the end of a session on a slow machine too.
	closeSettlements, closeTimeout = 10*time.Second, 10*time.Second
	// So that a worker returns no messages just because the machine is slow.
	prefetchWait = time.Hour
	// So that publishes wait for the call that a test holds up.
	shareWait = time.Hour
	m.Run()
}

func TestEveryCleanStopSendsThePendingAcksAndThenLeavesTheSession(t *testing.T) {
	for how, stop := range map[string]func(*Client, *Subscription, context.CancelFunc){
		"Close":        func(_ *Client, s *Subscription, _ context.CancelFunc) { s.Close() },
		"the context":  func(_ *Client, _ *Subscription, cancel context.CancelFunc) { cancel() },
		"Client.Close": func(client *Client, _ *Subscription, _ context.CancelFunc) { _ = client.Close() },
		"the loop": func(_ *Client, s *Subscription, _ context.CancelFunc) {
			for range s.All() {
				break
			}
		},
	} {
		t.Run(how, func(t *testing.T) {
			server := newServer()
			client := server.serve(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			subscription := client.Subscribe(ctx, "q")
			server.onSettle = func(context.Context) error {
				<-subscription.stopping.Done()
				return nil
			}
			server.deliver("a", "b", "c", "d")
			next(t, subscription).AckLater(ctx)
			held := next(t, subscription)
			stop(client, subscription, cancel)
			server.leftAfter(t, "ack a")
			if _, err := subscription.Next(t.Context()); !errors.Is(err, ErrClosed) || !held.Lost() {
				t.Fatal(err, held.Lost())
			}
		})
	}
}

// slowToSettle returns a server that answers no ack or nack before goOn is closed, which is too late for
// Subscription.Close.
func slowToSettle(t *testing.T) (server *server, goOn chan struct{}) {
	before := closeSettlements
	closeSettlements = time.Millisecond
	t.Cleanup(func() { closeSettlements = before })
	server, goOn = newServer(), make(chan struct{})
	server.onSettle = func(ctx context.Context) error {
		select {
		case <-goOn:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return server, goOn
}

// keepsOnly waits for a closing stream with these receipts, and checks that the session was not left.
func (s *server) keepsOnly(t *testing.T, receipts ...string) {
	t.Helper()
	var hasLeft bool
	until(t, "the other messages are returned", func() bool {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		hasLeft = len(s.leaves) > 0
		return hasLeft || slices.ContainsFunc(s.subscribed, func(request *bbqv1.SubscribeRequest) bool {
			return request.GetClosing() && slices.Equal(request.GetReceipts(), receipts)
		})
	})
	is(t, "whether the session was left", hasLeft, false)
}

func TestAnAckThatOutlastsCloseKeepsItsLeaseAndOnlyThat(t *testing.T) {
	server, goOn := slowToSettle(t)
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("acked", "held", "buffered")
	next(t, subscription).AckLater(t.Context())
	next(t, subscription)
	soon(t, "Close", subscription.Close)
	server.keepsOnly(t, "acked")
	close(goOn)
	server.leftAfter(t, "ack acked")
}

func TestTheAckOfACancelledHandlerOutlastsItsWorker(t *testing.T) {
	server, goOn := slowToSettle(t)
	started := make(chan *Delivery, 2)
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		started <- job
		return job.Ack(ctx)
	}, GraceTime(0))
	server.deliver("a")
	until(t, "the ack is on its way", (<-started).Settled)
	working.end(t)
	server.keepsOnly(t, "a")
	close(goOn)
	server.leftAfter(t, "ack a")
}

func TestClosingTheClientEndsASessionThatStillWaitsForAnAck(t *testing.T) {
	waitForWrites(t, time.Millisecond)
	server, _ := slowToSettle(t)
	client := server.serve(t)
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	next(t, subscription).AckLater(t.Context())
	soon(t, "Close", subscription.Close)
	server.keepsOnly(t, "a")
	soon(t, "Client.Close", func() { _ = client.Close() })
	server.leftAfter(t)
}

func TestAPanicNacksTheTakenMessagesAndContinues(t *testing.T) {
	for how, consume := range map[string]func(*Client, *Subscription){
		"the loop": func(_ *Client, s *Subscription) {
			for range s.All() {
				panic("poison")
			}
		},
		"Close": func(_ *Client, s *Subscription) {
			defer s.Close()
			next(t, s)
			panic("poison")
		},
		"Client.Close": func(client *Client, s *Subscription) {
			defer client.Close()
			next(t, s)
			panic("poison")
		},
	} {
		t.Run(how, func(t *testing.T) {
			server := newServer()
			client := server.serve(t)
			server.deliver("a", "b")
			defer func() {
				if value := recover(); value != "poison" {
					t.Fatal(value)
				}
				server.leftAfter(t, `nack "panic: poison" a`)
			}()
			consume(client, client.Subscribe(t.Context(), "q"))
		})
	}
}

func TestASessionIsNotLeftIfTheServerIsKnownToBeUnreachable(t *testing.T) {
	var attempts, leaves atomic.Int64
	// A proxy that has lost the server.
	proxy := listening(t, http.HandlerFunc(func(response http.ResponseWriter, call *http.Request) {
		const frameHeader = 5
		request := new(bbqv1.SubscribeRequest)
		if body, _ := io.ReadAll(call.Body); len(body) > frameHeader {
			if _ = proto.Unmarshal(body[frameHeader:], request); request.GetClosing() {
				leaves.Add(1)
			}
			attempts.Add(1)
		}
		response.WriteHeader(http.StatusServiceUnavailable)
	}))
	subscription := connected(t, &Profile{URL: proxy}).Subscribe(t.Context(), "q")
	until(t, "it tries again", func() bool { return attempts.Load() > 1 })
	subscription.Close()
	if leaves.Load() > 0 {
		t.Fatal("it has called the server")
	}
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
		lease, name := time.Duration(0), defaultConsumerName()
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

func TestCloseEndsLongPollsAndWaitsForStartedWrites(t *testing.T) {
	waitForWrites(t, bound)
	ctx := t.Context()
	for name, write := range map[string]func(*Client) error{
		"publish": func(c *Client) error { _, err := c.Publish(ctx, "q", Message{}); return err },
		"ack":     func(c *Client) error { _, err := c.Ack(ctx, "q", []string{"a"}); return err },
		"nack":    func(c *Client) error { _, err := c.Nack(ctx, "q", []string{"a"}); return err },
		"transaction": func(c *Client) error {
			return (&Delivery{client: c, Receipt: "a"}).AckAndPublish(ctx, "q", Message{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			server, arrived, pollEnded := newServer(), make(chan struct{}, 2), make(chan struct{})
			server.onReceive = func(ctx context.Context) {
				arrived <- struct{}{}
				<-ctx.Done()
				close(pollEnded)
			}
			server.onSettle = func(ctx context.Context) error {
				arrived <- struct{}{}
				<-pollEnded
				return ctx.Err()
			}
			server.onPublish = func(ctx context.Context, _ []*bbqv1.Message) error {
				return server.onSettle(ctx)
			}
			client, polled, written := server.serve(t), make(chan error, 1), make(chan error, 1)
			go func() { _, err := client.Receive(ctx, "q", 1, time.Minute); polled <- err }()
			go func() { written <- write(client) }()
			soon(t, "both calls", func() { _, _ = <-arrived, <-arrived })
			soon(t, "the end", func() { _ = client.Close() })
			if poll, err := <-polled, <-written; !errors.Is(poll, ErrClosed) || err != nil {
				t.Fatal(poll, err)
			}
		})
	}
}

func TestCloseCancelsCallsThatOutlastItsTimeout(t *testing.T) {
	waitForWrites(t, 100*time.Millisecond)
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
	waitForWrites(t, bound)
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
		<-subscription.stopping.Done()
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
