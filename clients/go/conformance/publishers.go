package main

// The scenarios in which a bulk publisher meets a failure, and must leave no gap in a FIFO queue.

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func text(body string) bbq.Message { return bbq.Message{Body: []byte(body)} }

// handOver publishes the messages and flushes. It returns how many it has handed over, and the first error.
func (w *fixture) handOver(publisher *bbq.Publisher, messages ...bbq.Message) (int, error) {
	for i, message := range messages {
		if _, err := publisher.Publish(w.ctx, message); err != nil {
			return i + 1, err
		}
	}
	return len(messages), publisher.Flush(w.ctx)
}

// countsOf returns the counts of a publisher's error, and checks its text.
func countsOf(err error) bbq.PublishCounts {
	own, ok := errors.AsType[*bbq.Error](err)
	if !ok || own.Counts == nil {
		must(fmt.Errorf("the error has no counts: %v", err))
	}
	if text := err.Error(); !strings.Contains(text, own.Counts.String()) || strings.Contains(text, "nothing was stored") {
		must(fmt.Errorf("the error's text is misleading: %s", text))
	}
	return *own.Counts
}

func (w *fixture) hasBodies(expected ...string) {
	var bodies []string
	for _, peeked := range get(w.client.Admin.PeekMessages(w.ctx, &bbqv1.PeekMessagesRequest{Queue: w.queue})).GetMessages() {
		bodies = append(bodies, string(peeked.GetMessage().GetBody()))
	}
	same("the queue", bodies, expected)
}

func publisherRefusal(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.FIFO))
	publisher := w.client.Publisher(w.queue)
	count, err := w.handOver(publisher,
		text("a"), text("b"), bbq.Message{Body: []byte("c"), Priority: 5}, text("d"), text("e"))
	refused("a priority", err, connect.CodeFailedPrecondition, "PRIORITY_NOT_SUPPORTED")
	same("the counts", countsOf(err), bbq.PublishCounts{Stored: 2, NotStored: count - 2})

	count, err = w.handOver(publisher, text("open"), text(strings.Repeat("x", 5_000_000)), text("withdraw"))
	same("the code", bbq.CodeOf(err), connect.CodeResourceExhausted)
	same("the counts", countsOf(err), bbq.PublishCounts{Stored: 1, NotStored: count - 1})

	get(w.handOver(publisher, text("last")))
	w.hasBodies("a", "b", "open", "last")
}

func publisherFull(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.FIFO, bbq.MaxMessages(50)))
	publisher := w.client.Publisher(w.queue)
	var unstored []bbq.Message
	for number := range w.messages {
		unstored = append(unstored, text(strconv.Itoa(number)))
	}
	resume := func() {
		stored, err := w.handOver(publisher, unstored...)
		if err != nil {
			refused("a full queue", err, connect.CodeResourceExhausted, "QUEUE_FULL")
			same("the unknown messages", countsOf(err).Unknown, 0)
			stored = countsOf(err).Stored
		}
		unstored = unstored[stored:]
	}
	resume()
	same("the messages stored at the first error", w.messages-len(unstored), 50)

	consumed := make(chan error, 1)
	go func() { consumed <- w.ackNumbers() }()
	for len(unstored) > 0 && len(consumed) == 0 {
		resume()
	}
	must(<-consumed)
	w.counts(0, 0)
}

// ackNumbers acks each message, and fails unless it gets every number once and in order.
func (w *fixture) ackNumbers() error {
	subscription := w.client.Subscribe(w.ctx, w.queue)
	defer subscription.Close()
	for number := range w.messages {
		delivery, err := subscription.Next(w.ctx)
		if err != nil {
			return err
		}
		if string(delivery.Body) != strconv.Itoa(number) {
			return fmt.Errorf("got %s, not %d", delivery.Body, number)
		}
		if err := delivery.Ack(w.ctx); err != nil {
			return err
		}
	}
	return nil
}

func publisherOutage(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.FIFO))
	publisher := w.client.Publisher(w.queue, bbq.CallTimeout(2*time.Second))
	get(w.handOver(publisher, text("0"), text("1")))
	ask("stop", nil)
	_, err := get(publisher.Publish(w.ctx, text("2"))).Wait(w.ctx)
	same("whether the confirmation has failed", err != nil, true)
	ask("start", nil)
	get(w.client.Publish(w.ctx, w.queue, text("separate")))

	_, err = publisher.Publish(w.ctx, text("3"))
	counts := countsOf(err)
	same("the counts", [2]int{counts.Stored, counts.NotStored + counts.Unknown}, [2]int{0, 2})
	get(w.handOver(publisher, text("2"), text("3")))
	w.hasBodies("0", "1", "separate", "2", "3")
}
