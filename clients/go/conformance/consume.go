package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
)

func publishConsume(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	publisher := w.client.Publisher(w.queue)
	var confirmations []*bbq.Confirmation
	for number := range w.messages {
		message := bbq.Message{Body: []byte(strconv.Itoa(number))}
		confirmations = append(confirmations, get(publisher.Publish(w.ctx, message)))
	}
	for number, confirmation := range confirmations {
		same("a sequence", get(confirmation.Wait(w.ctx)).Sequence, uint64(number+1))
	}
	must(publisher.Flush(w.ctx))

	var mutex sync.Mutex
	attempts := make([]int, w.messages)
	var wrong error
	stop := w.work(func(_ context.Context, delivery *bbq.Delivery) error {
		mutex.Lock()
		defer mutex.Unlock()
		number := number(delivery)
		attempts[number]++
		if int(delivery.Attempt) != attempts[number] {
			wrong = fmt.Errorf("%d came as attempt %d, not %d", number, delivery.Attempt, attempts[number])
		}
		// A handler's error nacks the message.
		if number%100 == 0 && delivery.Attempt == 1 {
			return errors.New("not yet")
		}
		return nil
	}, bbq.Concurrency(500), bbq.MaxInFlight(500))
	w.counts(0, 0)
	stop()
	must(wrong)
	for number, attempts := range attempts {
		expected := 1
		if number%100 == 0 {
			expected = 2
		}
		same(fmt.Sprintf("the attempts of %d", number), attempts, expected)
	}
	w.consumers(0)
}

func cancel(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	w.publishNumbers(10)
	ctx, cancel := context.WithCancel(w.ctx)
	first := w.client.Subscribe(ctx, w.queue, bbq.Concurrency(10), bbq.MaxInFlight(10), longLease)
	for _, delivery := range w.take(first, 10)[:3] {
		must(delivery.Ack(w.ctx))
	}
	cancel()

	other, second := w.secondClient()
	var again []*bbq.Delivery
	for sequence := uint64(4); sequence <= 10; sequence++ {
		delivery := w.next(second)
		same("what comes back", [2]uint64{delivery.Sequence, uint64(delivery.Attempt)},
			[2]uint64{sequence, 1})
		again = append(again, delivery)
	}
	for _, delivery := range again[:6] {
		must(delivery.Ack(w.ctx))
	}
	// Closing the client requeues the last message immediately. A busy machine may need another try.
	for end := time.Now().Add(bound); ; {
		since := time.Now()
		must(other.Close())
		third := w.subscribe(0)
		delivery := w.next(third)
		same("what comes back", [2]uint64{delivery.Sequence, uint64(delivery.Attempt)},
			[2]uint64{10, 1})
		if time.Since(since) < atOnce {
			must(delivery.Ack(w.ctx))
			break
		}
		same("whether it may still come at once", time.Now().Before(end), true)
		third.Close()
		other, second = w.secondClient()
		same("the attempt", w.next(second).Attempt, uint32(1))
	}
	w.counts(0, 0)
}

func (w *fixture) secondClient() (*bbq.Client, *bbq.Subscription) {
	other := get(w.profile.Connect(w.ctx))
	return other, other.Subscribe(w.ctx, w.queue, longLease)
}

// survives returns the scenario that restarts or kills the server while a subscription holds messages.
func survives(how string) func(*fixture) {
	return func(w *fixture) {
		must(w.client.EnsureQueue(w.ctx, w.queue))
		w.publishNumbers(20)
		subscription := w.subscribe(5)
		held := w.take(subscription, 5)
		seen := map[int]bool{}
		for _, delivery := range held[:2] {
			must(delivery.Ack(w.ctx))
			seen[number(delivery)] = true
		}
		ask(how, nil)
		ack := func(delivery *bbq.Delivery) {
			same(fmt.Sprintf("whether %s was acked before", delivery.Body), seen[number(delivery)], false)
			err := delivery.Ack(w.ctx)
			if failed, ok := errors.AsType[*bbq.ReceiptError](err); ok {
				// The restart ended its lease, so it is redelivered.
				same("the ack", failed.Reason, "SUPERSEDED")
				return
			}
			must(err)
			seen[number(delivery)] = true
		}
		for _, delivery := range held[2:] {
			ack(delivery)
		}
		for len(seen) < 20 {
			ack(w.next(subscription))
		}
		for {
			_, err := w.client.Publish(w.ctx, w.queue, bbq.Message{Body: []byte("after")})
			if bbq.CodeOf(err) != connect.CodeUnavailable {
				must(err)
				break
			}
			time.Sleep(100 * time.Millisecond)
		}
		delivery := w.next(subscription)
		same("the body", string(delivery.Body), "after")
		must(delivery.Ack(w.ctx))
		w.counts(0, 0)
	}
}

func idle(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	var subscriptions []*bbq.Subscription
	for range w.subscriptions {
		subscriptions = append(subscriptions, w.subscribe(1))
	}
	w.consumers(uint64(w.subscriptions))
	w.publishNumbers(w.subscriptions)
	seen := map[int]bool{}
	var deliveries []*bbq.Delivery
	for _, subscription := range subscriptions {
		delivery := w.next(subscription)
		seen[number(delivery)] = true
		deliveries = append(deliveries, delivery)
	}
	same("how many came", len(seen), w.subscriptions)
	errs := make(chan error)
	for _, delivery := range deliveries {
		go func() { errs <- delivery.Ack(w.ctx) }()
	}
	for range deliveries {
		must(<-errs)
	}
	w.counts(0, 0)
	for _, subscription := range subscriptions {
		subscription.Close()
	}
	w.consumers(0)
}
