package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func receive(w *fixture) *bbq.Delivery {
	received := get(w.client.Receive(w.ctx, w.queue, 1, 10*time.Second))
	same("how many came", len(received), 1)
	return received[0]
}

func leaseExpiry(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.LeaseDuration(time.Second)))
	w.publish("late")
	since := time.Now()
	first := receive(w)
	second := receive(w)
	same("what comes back", [2]uint64{second.Sequence, uint64(second.Attempt)}, [2]uint64{first.Sequence, 2})
	same("whether the lease lasted", time.Since(since) >= 900*time.Millisecond, true)
	old := []string{first.Receipt}
	same("the nack", why(w.client.Nack(w.ctx, w.queue, old)), "SUPERSEDED")
	same("the extension", why(w.client.Extend(w.ctx, w.queue, old, 0)), "SUPERSEDED")
	same("the ack", why(w.client.Ack(w.ctx, w.queue, old)), "SUPERSEDED")
	same("the second ack", why(w.client.Ack(w.ctx, w.queue, []string{second.Receipt})), "")

	w.publish("later")
	third := receive(w)
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.Paused(true)))
	w.counts(1, 0)
	late := []string{third.Receipt}
	same("the late extension", why(w.client.Extend(w.ctx, w.queue, late, time.Minute)), "")
	w.counts(0, 1)
	same("the late ack", why(w.client.Ack(w.ctx, w.queue, late)), "")
	w.counts(0, 0)
}

func leaseExtension(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.LeaseDuration(20*time.Second)))
	w.publish("slow")
	subscription := w.client.Subscribe(w.ctx, w.queue)
	delivery := w.next(subscription)
	ctx, cancel := context.WithTimeout(w.ctx, 35*time.Second)
	defer cancel()
	_, err := subscription.Next(ctx)
	same("whether nothing came again", errors.Is(err, context.DeadlineExceeded), true)
	w.counts(0, 1)
	must(delivery.Ack(w.ctx))
}

func staleReceipt(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	must(w.client.EnsureQueue(w.ctx, w.queue+"-2"))
	w.publishNumbers(2)
	ctx, cancel := context.WithCancel(w.ctx)
	defer cancel()
	subscription := w.client.Subscribe(ctx, w.queue, longLease)
	first, second := w.next(subscription), w.next(subscription)
	must(first.Ack(w.ctx))
	acked, old := []string{first.Receipt}, []string{second.Receipt}
	same("the second ack", why(w.client.Ack(w.ctx, w.queue, acked)), "")
	same("a nack of what is gone", why(w.client.Nack(w.ctx, w.queue, acked)), "GONE")
	same("an extension of what is gone", why(w.client.Extend(w.ctx, w.queue, acked, 0)), "GONE")
	same("an ack of nothing", why(w.client.Ack(w.ctx, w.queue, []string{"not-a-receipt"})), "INVALID")
	same("an ack elsewhere", why(w.client.Ack(w.ctx, w.queue+"-2", old)), "INVALID")

	cancel()
	current := w.next(w.subscribe(0))
	failed, ok := errors.AsType[*bbq.ReceiptError](second.Ack(w.ctx))
	same("whether the ack is refused", ok, true)
	same("the ack", *failed, bbq.ReceiptError{Receipt: second.Receipt, Reason: "SUPERSEDED"})
	_, err := w.client.Queues.Transact(w.ctx,
		&bbqv1.TransactRequest{Acks: []*bbqv1.AckRequest{{Queue: w.queue, Receipts: old}}})
	refused("transact", err, connect.CodeAborted, "STALE_RECEIPT")
	must(current.Ack(w.ctx))
}

func noRoom(w *fixture) {
	full := w.queue + "-full"
	must(w.client.EnsureQueue(w.ctx, w.queue))
	must(w.client.EnsureQueue(w.ctx, full, bbq.MaxMessages(1)))
	get(w.client.Publish(w.ctx, full, bbq.Message{Body: []byte("x")}))
	w.publishNumbers(1)
	delivery := w.next(w.subscribe(1))
	published := make(chan error, 1)
	go func() { published <- delivery.AckAndPublish(w.ctx, full, bbq.Message{Body: []byte("result")}) }()
	time.Sleep(time.Second)
	must(get(w.client.Receive(w.ctx, full, 1, bound))[0].Ack(w.ctx))
	must(<-published)
	results := get(w.client.Receive(w.ctx, full, 10, 0))
	same("how many are there", len(results), 1)
	same("what is there", string(results[0].Body), "result")
	w.counts(0, 0)
}

func handler(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	w.publishNumbers(1)
	times := make(chan time.Time, 10)
	stop := w.work(func(ctx context.Context, job *bbq.Delivery) error {
		times <- time.Now()
		if job.Attempt > 1 {
			return nil
		}
		return job.Nack(ctx, bbq.Delay(time.Second))
	})
	var came [2]time.Time
	for i := range came {
		select {
		case came[i] = <-times:
		case <-time.After(bound):
			panic(failure{fmt.Errorf("it was delivered %d times", i)})
		}
	}
	same("whether the delay lasted", came[1].Sub(came[0]) >= 900*time.Millisecond, true)
	w.counts(0, 0)
	stop()
	same("how often it came besides", len(times), 0)
}
