package bbq

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func publishing(t *testing.T, ctx context.Context, client *Client, queue string, message Message) func() error {
	return background(t, func() error { return errorOf(client.Publish(ctx, queue, message)) })
}

// batches returns the bodies of each Publish call.
func (p *proxy) batches() (batches []string) {
	for _, c := range p.seen("Publish") {
		var bodies []byte
		for _, message := range decode(c, new(bbqv1.PublishRequest)).GetMessages() {
			bodies = append(bodies, message.GetBody()...)
		}
		batches = append(batches, string(bodies))
	}
	return batches
}

// waits waits until this many messages of Client.Publish are in no call.
func waits(t *testing.T, client *Client, queue string, count int) {
	t.Helper()
	until(t, "the messages wait", func() bool {
		client.batchers.mutex.Lock()
		defer client.batchers.mutex.Unlock()
		return len(client.batchers.byTarget[target{name: queue}].waiting) == count
	})
}

func TestAPublishOnASlowLinkTakesOneRoundTrip(t *testing.T) {
	proxy, client := proxied(t)
	queue, release := newQueue(t, client), proxy.hold("Publish")
	var results []func() error
	for i := range 10 {
		results = append(results, publishing(t, t.Context(), client, queue, Message{}))
		// It is sent although no earlier call has been answered.
		proxy.sees(t, i+1, "Publish")
	}
	release()
	for _, wait := range results {
		check(wait())
	}
	counts(t, client, queue, 10, 0)
}

func TestAKeyWaitsForItsEarlierCallAndThenSharesOne(t *testing.T) {
	proxy, client := proxied(t)
	queue, release := newQueue(t, client, ByKey), proxy.hold("Publish")
	ctx, cancel := context.WithCancel(t.Context())
	publish := func(ctx context.Context, body, key string) func() error {
		return publishing(t, ctx, client, queue, Message{Body: []byte(body), OrderingKey: key})
	}
	a := publish(t.Context(), "a", "k")
	proxy.sees(t, 1, "Publish")
	b := publish(t.Context(), "b", "k")
	waits(t, client, queue, 1)
	cancelled := publish(ctx, "x", "k")
	waits(t, client, queue, 2)
	c := publish(t.Context(), "c", "k")
	waits(t, client, queue, 3)
	other := publish(t.Context(), "o", "other")
	proxy.sees(t, 2, "Publish")
	cancel()
	says(t, cancelled(), "cancelled; nothing was stored")
	release()
	check(errors.Join(a(), b(), c(), other()))
	same(t, "the calls", proxy.batches(), []string{"a", "o", "bc"})
}

func TestACallerThatGivesUpDoesNotFailTheOthersOfItsCall(t *testing.T) {
	proxy, client := proxied(t)
	queue, releaseFirst := newQueue(t, client, ByKey), proxy.hold("Publish")
	message := Message{OrderingKey: "k"}
	first := publishing(t, t.Context(), client, queue, message)
	proxy.sees(t, 1, "Publish")
	ctx, cancel := context.WithCancel(t.Context())
	leaves := publishing(t, ctx, client, queue, message)
	stays := publishing(t, t.Context(), client, queue, message)
	waits(t, client, queue, 2)
	releaseSecond := proxy.hold("Publish")
	releaseFirst()
	proxy.sees(t, 2, "Publish")
	cancel()
	says(t, leaves(), "it is not known")
	releaseSecond()
	check(errors.Join(first(), stays()))
}

// expiring is a context whose deadline passes when it is cancelled.
type expiring struct{ context.Context }

func (e expiring) Err() error {
	if e.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// Value hides the inner context, whose error a derived one would otherwise inherit.
func (expiring) Value(any) any { return nil }

func TestAPublishThatTimesOutAfterARefusalReportsTheRefusal(t *testing.T) {
	proxy, client := proxied(t)
	queue, releaseFirst := newQueue(t, client, ByKey), proxy.hold("Publish")
	publish := func() (timeOut func() error) {
		ctx, expire := context.WithCancel(t.Context())
		wait := publishing(t, expiring{ctx}, client, queue, Message{OrderingKey: "k"})
		return func() error {
			expire()
			return wait()
		}
	}
	publish()
	proxy.sees(t, 1, "Publish")
	sharing, last := publish(), publish()
	waits(t, client, queue, 2)
	proxy.on("Publish", func(c call) {
		proxy.hold("Publish")
		refuse(connect.CodeUnavailable, "NO_LEADER")(c)
	})
	releaseFirst()
	proxy.sees(t, 3, "Publish")
	waiting := publish()
	waits(t, client, queue, 1)
	says(t, waiting(), "NO_LEADER; nothing was stored")
	says(t, sharing(), "NO_LEADER; it is not known")
	says(t, last(), "NO_LEADER; it is not known")
}

func TestAPublishThatFoundNoConnectionStoredNothing(t *testing.T) {
	_, client := proxied(t)
	client.connection.nodes = must((&Profile{URL: nowhere}).addresses())
	client.connection.abandon(client.connection.current)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	says(t, errorOf(client.Publish(ctx, "q", Message{})), "cannot reach", "; nothing was stored")
}

// sendTogether makes a publisher send one message, and then the others in as few calls as it can.
func sendTogether(t *testing.T, proxy *proxy, publisher *Publisher, messages ...Message) []*Confirmation {
	release := proxy.hold("Publish")
	defer release()
	var confirmations []*Confirmation
	for _, message := range messages {
		confirmations = append(confirmations, must(publisher.Publish(t.Context(), message)))
	}
	return confirmations
}

// refusedMessage is refused by a queue without deduplication.
var refusedMessage = Message{Body: []byte("x"), DeduplicationID: "x"}

func reasonOf(err error) string {
	failure, _ := errors.AsType[*Error](err)
	return fmt.Sprint(failure.Code, " ", failure.Reason, " ", failure.Unprocessed())
}

func TestAPublisherStopsAtARefusalUntilItHasReturnedTheError(t *testing.T) {
	logs := logged(t)
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	publisher := client.Publisher(queue, MaxCallMessages(3))
	sent := sendTogether(t, proxy, publisher, text("a"), text("b"), refusedMessage, text("c"), text("d"))
	is(t, "the refusal", reasonOf(errorOf(sent[2].Wait(t.Context()))),
		"failed_precondition DEDUPLICATION_DISABLED true")
	for _, later := range sent[3:] {
		is(t, "a later message", reasonOf(errorOf(later.Wait(t.Context()))),
			"failed_precondition EARLIER_MESSAGE_REFUSED true")
	}
	err := errorOf(publisher.Publish(t.Context(), text("e")))
	is(t, "the error", reasonOf(err), "failed_precondition DEDUPLICATION_DISABLED false")
	says(t, err, "; the publisher has stopped: 2 stored, 4 not stored, 0 unknown; resume after the stored messages, unless several calls were in flight")
	is(t, "the next flush", publisher.Flush(t.Context()), nil)
	same(t, "the calls", proxy.batches(), []string{"a", "bxc"})
	counts(t, client, queue, 2, 0)
	is(t, "log lines", logs.lines("a publisher has stopped"), 1)

	must(publisher.Publish(t.Context(), refusedMessage))
	err = client.Close()
	is(t, "the error of Close", reasonOf(err), "failed_precondition DEDUPLICATION_DISABLED true")
	says(t, err, "0 stored, 1 not stored, 0 unknown")
}

func TestAnInvalidMessageStopsAPublisherWithTheCountsSinceTheLastFlush(t *testing.T) {
	_, client := proxied(t)
	queue := newQueue(t, client)
	publisher := client.Publisher(queue)
	must(publisher.Publish(t.Context(), text("flushed")))
	is(t, "the first flush", publisher.Flush(t.Context()), nil)
	must(publisher.Publish(t.Context(), text("a")))
	err := errorOf(publisher.Publish(t.Context(), Message{Kind: "\xff"}))
	says(t, err, "1 stored, 1 not stored, 0 unknown")
	is(t, "the next flush", publisher.Flush(t.Context()), nil)
	counts(t, client, queue, 2, 0)
}

func TestAPublisherCountsAnUnansweredCallAsUnknown(t *testing.T) {
	logged(t)
	proxy, client := proxied(t)
	publisher := client.Publisher("missing")
	proxy.once("Publish", answer(http.StatusBadGateway))
	must(publisher.Publish(t.Context(), Message{}))
	err := publisher.Close(t.Context())
	says(t, err, "0 stored, 0 not stored, 1 unknown")
	is(t, "the note about one call", strings.Contains(err.Error(), "not known"), false)
}

func TestAPublisherDoesNotMakeSeparatePublishesStopAtARefusal(t *testing.T) {
	proxy, client := proxied(t)
	must(client.Publish(t.Context(), newQueue(t, client), Message{}))
	is(t, "stop_at_refusal", decode(proxy.seen("Publish")[0], new(bbqv1.PublishRequest)).GetStopAtRefusal(), false)
}

func TestAPublisherKeepsItsOrderAndItsLimits(t *testing.T) {
	proxy, client := proxied(t)
	publisher := client.Publisher(newQueue(t, client), MaxCallMessages(2), MaxCallBytes(30))
	large := "a body that is larger than one call"
	sent := sendTogether(t, proxy, publisher,
		text("a"), text("b"), text("c"), text("d"), text(large), text("e"))
	check(client.Close())
	for i, confirmation := range sent {
		is(t, "the sequence", must(confirmation.Wait(t.Context())).Sequence, uint64(i+1))
	}
	same(t, "the calls", proxy.batches(), []string{"a", "bc", "d", large, "e"})
	is(t, "closed", errors.Is(errorOf(publisher.Publish(t.Context(), Message{})), ErrClosed), true)
}

func TestAPublisherBlocksAtItsWindowAndCopiesItsMessages(t *testing.T) {
	proxy, client := proxied(t)
	publisher, release := client.Publisher(newQueue(t, client), MaxUnconfirmed(2)), proxy.hold("Publish")
	body := []byte("a")
	for _, letter := range []byte("bc") {
		must(publisher.Publish(t.Context(), Message{Body: body}))
		body[0] = letter
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	for _, err := range []error{errorOf(publisher.Publish(ctx, Message{})), publisher.Flush(ctx)} {
		is(t, "the code", CodeOf(err), connect.CodeDeadlineExceeded)
		says(t, err, "still sends the messages that it has accepted")
	}
	release()
	check(publisher.Close(t.Context()))
	same(t, "the calls", proxy.batches(), []string{"a", "b"})
}

func TestAnUnreferencedPublisherIsReleased(t *testing.T) {
	client := direct(t)
	client.Publisher("q")
	until(t, "it is forgotten", func() bool {
		runtime.GC()
		for range client.publishers.Range {
			return false
		}
		return true
	})
}

func TestAMessageThatCannotBeEncodedFailsBeforeItJoinsACall(t *testing.T) {
	_, err := direct(t).Publisher("q").Publish(t.Context(), Message{Attributes: map[string]string{"a": "\xff"}})
	is(t, "the code", CodeOf(err), connect.CodeInvalidArgument)
}

func TestMessagesBeyondTheCopiesOfOneCallGoIntoAnother(t *testing.T) {
	proxy, client := proxied(t)
	check(client.CreateTopic(t.Context(), "wide"))
	for range 21 {
		check(client.CreateBinding(t.Context(), "wide", Binding{Queue: newQueue(t, client), Pattern: "#"}))
	}
	b := &batcher{client: client, target: target{name: "wide", isTopic: true}, limits: defaultBatchLimits,
		mutex: &client.batchers.mutex}
	results := make(chan error, 1000)
	b.mutex.Lock()
	for range cap(results) {
		b.waiting = append(b.waiting, &entry{message: new(bbqv1.Message),
			finish: func(_ *bbqv1.PublishResult, err error) { results <- err }})
	}
	b.flush()
	b.mutex.Unlock()
	for range cap(results) {
		check(receive(t, results))
	}
	is(t, "calls", len(proxy.seen("Publish")), 2)
}

func TestAStuckNamespaceDoesNotHoldBackAnother(t *testing.T) {
	proxy, client := proxied(t)
	check(client.EnsureQueue(t.Context(), "well/q"))
	proxy.on("Publish", func(c call) {
		if c.request.Header.Get(namespaceHeader) == "well" {
			c.forward()
		} else {
			c.writer.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	publishing(t, t.Context(), client, "lost/q", Message{})
	proxy.sees(t, 2, "Publish")
	used := client.connection.current
	fill(t, client, "well/q", "a", "b")
	is(t, "the channel", client.connection.current, used)
	number := client.producers.begin("well", time.Now())
	is(t, "the start of the window", number.firstUnconfirmed, 3)
}

func TestAProducerIsReplacedWhenItsWindowIsFullOrItWasIdle(t *testing.T) {
	producers, now := &newClient().producers, time.Now()
	stuck := producers.begin("", now)
	for i := 2; i <= unconfirmedMax; i++ {
		number := producers.begin("", now)
		is(t, strconv.Itoa(i), number, requestNumber{stuck.producer, uint64(i), 1})
		producers.end(number)
	}
	is(t, "the sequence after a full window", producers.begin("", now).sequence, 1)
	producers.begin("other", now.Add(producerIdleMax+time.Second))
	is(t, "producers", len(producers.byNamespace), 1)
}
