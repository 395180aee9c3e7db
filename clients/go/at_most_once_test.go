package bbq

// At-most-once messages have no receipt, so those that the server has sent exist only in the client.

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func (s *Subscription) waiting() int {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return len(s.ready)
}

// flood sends at-most-once messages with the sequences from to to-1, and waits until the server has written
// them to a stream.
func (s *server) flood(t *testing.T, from, to uint64) {
	t.Helper()
	for sequence := from; sequence < to; sequence++ {
		s.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{{Sequence: sequence}}}
	}
	// The server takes this heartbeat only after it has written the last message.
	s.outgoing <- &bbqv1.SubscribeResponse{}
	until(t, "the server sent all", func() bool { return len(s.outgoing) == 0 })
}

func TestAtMostOnceMessagesOutliveTheirLinkAndStayInOrder(t *testing.T) {
	for how, replace := range map[string]func(*connection, *link){
		"abandoned":  func(c *connection, old *link) { c.retire(old); old.abandon() },
		"superseded": func(c *connection, old *link) { c.supersede(old, old.route) },
	} {
		t.Run(how, func(t *testing.T) {
			server := newServer()
			client := server.overHTTP3First(t, "http3")
			subscription := client.Subscribe(t.Context(), "q", MaxInFlight(2))
			server.flood(t, 0, 50)
			old := client.link(t)
			until(t, "messages are read", func() bool { return subscription.waiting() > 2 })
			// The response to a later call arrives behind the messages.
			must(client.Publish(t.Context(), "q", Message{}))
			replace(client.connection, old)
			until(t, "it resumes", func() bool { return len(server.subscriptions()) > 1 })
			server.flood(t, 50, 60)
			for sequence := range uint64(60) {
				if delivery := next(t, subscription); delivery.Sequence != sequence {
					t.Fatalf("%d, not %d", delivery.Sequence, sequence)
				}
			}
		})
	}
}

func TestASilentLinkIsReadBeforeItEnds(t *testing.T) {
	var isBlocked atomic.Bool
	server := newServer()
	server.acceptsUDP = func(int, net.Addr) bool { return !isBlocked.Load() }
	client := server.overHTTP3First(t, "http3")
	logs := logged(t)
	subscription, link := client.Subscribe(t.Context(), "q", MaxInFlight(2)), client.link(t)
	server.flood(t, 0, 50)
	must(client.Publish(t.Context(), "q", Message{}))
	isBlocked.Store(true)
	until(t, "all are read", func() bool { return subscription.waiting() == 50 })
	isBlocked.Store(false)
	link.close()
	until(t, "it warns", func() bool { return logs.lines("in transit") > 0 })
}

func TestAStoppingWorkerHandlesTheRestOfItsStream(t *testing.T) {
	server, goOn := newServer(), make(chan struct{})
	var handled atomic.Int64
	working := begin(t, server.serve(t), func(context.Context, *Delivery) error {
		handled.Add(1)
		<-goOn
		return nil
	}, Concurrency(1))
	server.flood(t, 0, 50)
	until(t, "a handler runs", func() bool { return handled.Load() == 1 })
	working.stop()
	server.leftAfter(t)
	close(goOn)
	if working.wait(t); handled.Load() != 50 {
		t.Fatalf("%d were handled", handled.Load())
	}
}

func TestAWorkerLogsWhatIsLeftAfterItsGraceTime(t *testing.T) {
	server, logs, began := newServer(), logged(t), make(chan struct{}, 3)
	working := begin(t, server.serve(t), func(ctx context.Context, _ *Delivery) error {
		began <- struct{}{}
		<-ctx.Done()
		return nil
	}, Concurrency(1), GraceTime(1))
	server.deliver("", "", "")
	<-began
	if working.end(t); logs.lines("queue=q count=2") != 1 {
		t.Fatal("the count was not logged")
	}
}

func TestClosingASubscriptionLogsWhatItDiscards(t *testing.T) {
	server, logs := newServer(), logged(t)
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("", "", "")
	next(t, subscription)
	if subscription.Close(); logs.lines("queue=q count=2") != 1 {
		t.Fatal("the count was not logged")
	}
}
