package bbq

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestTheFirstSettlementOfADeliveryCounts(t *testing.T) {
	client := direct(t)
	ctx, queue := t.Context(), newQueue(t, client)
	fill(t, client, queue, "received", "subscribed")
	received := must(client.Receive(ctx, queue, 1, 0))[0]
	for _, job := range []*Delivery{received, next(t, client.Subscribe(ctx, queue))} {
		check(job.Ack(ctx))
		check(job.Nack(ctx, Delay(0)))
		is(t, "a transaction", job.AckAndPublish(ctx, queue, Message{}), errSettled)
	}
	counts(t, client, queue, 0, 0)
}

func TestAFailedCallLeavesADeliveryUnsettled(t *testing.T) {
	client := direct(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	job := must(client.Receive(t.Context(), queue, 1, 0))[0]
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	says(t, job.Ack(cancelled), "cancelled")
	says(t, job.AckAndPublish(t.Context(), "missing", Message{}), "missing")
	job.AckLater(t.Context())
	check(client.Close())
	counts(t, direct(t), queue, 0, 0)
}

func TestNoDelayOrReasonMakesAHeartbeatFail(t *testing.T) {
	client := direct(t)
	queue := newQueue(t, client)
	subscription := client.Subscribe(t.Context(), queue)
	for _, options := range [][]NackOption{
		{Delay(forever)}, {Snooze(forever), Reason("\xff")}, {Reason(strings.Repeat("ä", 2000)), Delay(-1)},
	} {
		fill(t, client, queue, "a")
		check(next(t, subscription).Nack(t.Context(), options...))
	}
}

func TestAnAckOutlivesItsCallerAndSharesAHeartbeat(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a", "b", "c")
	subscription := client.Subscribe(t.Context(), queue)
	a, b, c := next(t, subscription), next(t, subscription), next(t, subscription)
	proxy.on("Heartbeat", answer(http.StatusBadGateway))
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	is(t, "timed out", errors.Is(a.Ack(ctx), context.DeadlineExceeded), true)
	b.AckLater(ctx)
	c.AckLater(ctx)
	proxy.sees(t, len(proxy.seen("Heartbeat"))+2, "Heartbeat")
	proxy.on("Heartbeat", nil)
	check(c.Ack(t.Context()))
	heartbeats := proxy.seen("Heartbeat")
	is(t, "acks", len(decode(heartbeats[len(heartbeats)-1], new(bbqv1.HeartbeatRequest)).GetAcks()), 3)
	counts(t, client, queue, 0, 0)
}

func TestAnAckDoesNotWaitForTheHeartbeatInFlight(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a", "b", "c")
	subscription := client.Subscribe(t.Context(), queue)
	a, b, c := next(t, subscription), next(t, subscription), next(t, subscription)
	before, release := len(proxy.seen("Heartbeat")), proxy.hold("Heartbeat")
	a.AckLater(t.Context())
	proxy.sees(t, before+1, "Heartbeat")
	proxy.on("Heartbeat", nil)
	check(b.Ack(t.Context()))
	// The next regular heartbeat repeats an extra one that has failed.
	proxy.once("Heartbeat", answer(http.StatusBadGateway))
	c.AckLater(t.Context())
	proxy.sees(t, before+3, "Heartbeat")
	release()
	check(c.Ack(t.Context()))
	for i, job := range []*Delivery{a, b, c, c} {
		request := decode(proxy.seen("Heartbeat")[before+i], new(bbqv1.HeartbeatRequest))
		is(t, "acks", strings.Join(request.GetAcks(), " "), job.Receipt)
	}
	counts(t, client, queue, 0, 0)
}

func TestAHeartbeatTakesOnlyTheSettlementsThatFit(t *testing.T) {
	var acks, nacks []*settlement
	for i := range settlementsMax + 1 {
		acks = append(acks, &settlement{disposition: disposition{ack: true}})
		nacks = append(nacks, &settlement{disposition: disposition{delayed: true, delay: time.Duration(i)}})
	}
	is(t, "acks", len(addSettlements(new(bbqv1.HeartbeatRequest), acks)), settlementsMax)
	is(t, "nacks", len(addSettlements(new(bbqv1.HeartbeatRequest), nacks)), nackGroupsMax)
}

func TestASubscriptionReopensAfterItsSessionWasTaken(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	proxy.once("Subscribe", refuse(connect.CodeAborted, "SESSION_TAKEN"))
	next(t, client.Subscribe(t.Context(), queue))
}

func TestNoMessageStartsBeforeARenewalIsAnswered(t *testing.T) {
	proxy, client := proxied(t)
	queue, release := newQueue(t, client), proxy.hold("Heartbeat")
	fill(t, client, queue, "a")
	subscription := client.Subscribe(t.Context(), queue)
	until(t, "it has arrived", func() bool {
		subscription.consumer.Lock()
		defer subscription.consumer.Unlock()
		return len(subscription.session.waiting) == 1
	})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	says(t, errorOf(subscription.Next(ctx)), "cancelled")
	release()
	next(t, subscription)
}

func TestEveryCleanStopSendsThePendingAcksAndCostsNoAttempt(t *testing.T) {
	for _, way := range []string{"Close", "context", "client"} {
		client, other := direct(t), direct(t)
		queue := newQueue(t, client)
		fill(t, client, queue, "acked", "taken", "waiting")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		subscription := client.Subscribe(ctx, queue)
		acked, taken := next(t, subscription), next(t, subscription)
		acked.AckLater(ctx)
		map[string]func(){
			"Close": subscription.Close, "context": cancel, "client": func() { check(client.Close()) },
		}[way]()
		receive(t, subscription.ended)
		is(t, "closed", errors.Is(errorOf(subscription.Next(t.Context())), ErrClosed), true)
		is(t, "lost", taken.Lost(), true)
		counts(t, other, queue, 2, 0)
		for _, job := range must(other.Receive(t.Context(), queue, 2, 0)) {
			is(t, way, job.Attempt, 1)
		}
	}
}

func TestClosingWithoutAServerReportsTheLostResults(t *testing.T) {
	logs := logged(t)
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	subscription := client.Subscribe(t.Context(), queue)
	job := next(t, subscription)
	proxy.hold("Heartbeat")
	job.AckLater(t.Context())
	subscription.Close()
	says(t, job.Ack(t.Context()), "before the server confirmed")
	is(t, "warnings", logs.lines("may run again"), 1)
}

func TestClosingLosesNoAtMostOnceMessageThatWasNotTaken(t *testing.T) {
	client := direct(t)
	queue := newQueue(t, client, AtMostOnce)
	must(client.PublishAll(t.Context(), queue, make([]Message, 3)...))
	subscription := client.Subscribe(t.Context(), queue)
	is(t, "the receipt", next(t, subscription).Receipt, "")
	subscription.Close()
	counts(t, client, queue, 2, 0)
}

func TestAPanicNacksTheTakenMessagesAndContinues(t *testing.T) {
	client := direct(t)
	queue := newQueue(t, client, MaxAttempts(1))
	fill(t, client, queue, "poison", "innocent")
	func() {
		defer func() { is(t, "the panic", recover(), "poison") }()
		for job := range client.Subscribe(t.Context(), queue).All() {
			panic(string(job.Body))
		}
	}()
	counts(t, client, queue, 1, 0)
	dead := must(client.Receive(t.Context(), queue+".dead", 1, bound))[0]
	is(t, "the dead letter", string(dead.Body), "poison")
}
