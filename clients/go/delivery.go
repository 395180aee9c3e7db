package bbq

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

var errSettled = errors.New("the delivery is settled already")

// Delivery is a message, leased to this consumer until it is settled or the lease ends.
//
// [Client.Work] and [Client.Subscribe] extend the lease until the delivery is settled. A delivery of an [AtMostOnce] queue has no
// receipt: it is settled already.
type Delivery struct {
	Message
	Queue string
	// Sequence is the message's number in its queue.
	Sequence uint64
	// Attempt is 1 for the first one. A delivery that no consumer began to work on doesn't count.
	Attempt uint32
	// LastAttempt says that the queue allows no further one.
	LastAttempt    bool
	Receipt        string
	PublishedAt    time.Time
	LeaseExpiresAt time.Time

	client *Client
	leases *leases
	// subscription is nil after Receive.
	subscription *Subscription
	// transactor is nil unless a worker has several handlers.
	transactor *transactor
	quickUntil time.Time

	mutex   sync.Mutex
	settled *settled
	lost    bool
	// cancel ends the handler; nil if there is none.
	cancel context.CancelCauseFunc
}

// settled is the settlement of a delivery: its error is there when done is closed.
type settled struct {
	done chan struct{}
	err  error
}

func (c *Client) delivery(queue string, wire *bbqv1.Delivery, leases *leases) *Delivery {
	message := wire.GetMessage()
	return &Delivery{
		Message: Message{
			Body:            message.GetBody(),
			Attributes:      message.GetAttributes(),
			OrderingKey:     message.GetOrderingKey(),
			Priority:        message.GetPriority(),
			DeduplicationID: message.GetDeduplicationId(),
		},
		Queue:          queue,
		Sequence:       wire.GetSequence(),
		Attempt:        wire.GetAttempt(),
		LastAttempt:    wire.GetLastAttempt(),
		Receipt:        wire.GetReceipt(),
		PublishedAt:    moment(wire.GetPublishedAt()),
		LeaseExpiresAt: moment(wire.GetLeaseExpiresAt()),
		client:         c,
		leases:         leases,
	}
}

// Ack settles the message for good. The error is a *[ReceiptError] if the lease was lost and somebody else has the message.
//
// The first settlement of a delivery counts: any further one has its outcome. If the server can't be reached it is repeated until the
// client is closed, also after this call has returned.
func (d *Delivery) Ack(ctx context.Context) error { return d.settle(ctx, verdict{ack: true}) }

// AckLater is [Delivery.Ack] without waiting for the server. The acks of a loop then share calls, which is many times faster.
//
// A failure is logged with [log/slog], and the message may come again. It also comes again if the process ends before the ack has left.
// Closing the subscription or the client waits for such acks, for a second at most.
func (d *Delivery) AckLater(ctx context.Context) {
	if d.Receipt != "" {
		d.settlement(ctx, verdict{ack: true}, func(err error) { d.logUnsettled(ctx, err) })
	}
}

// Nack gives the message back for another attempt after the queue's backoff, or after a [Delay]. See [Delivery.Ack].
func (d *Delivery) Nack(ctx context.Context, options ...NackOption) error {
	return d.settle(ctx, nacked(options))
}

// DeadLetter gives the message up now; the reason is kept with the dead letter. See [Delivery.Ack].
func (d *Delivery) DeadLetter(ctx context.Context, reason string) error {
	return d.settle(ctx, verdict{deadLetter: true, reason: cut(reason)})
}

// AckAndPublish acks the message and publishes others to a queue of the same namespace, both or neither. If it fails, the delivery may
// still be settled in any way.
func (d *Delivery) AckAndPublish(ctx context.Context, queue string, messages ...Message) error {
	return d.transact(ctx, toQueue(queue, wires(messages)))
}

// AckAndPublishToTopic is [Delivery.AckAndPublish] for a topic.
func (d *Delivery) AckAndPublishToTopic(ctx context.Context, topic, routingKey string, messages ...Message) error {
	return d.transact(ctx, toTopic(topic, routingKey, messages))
}

// Extend moves the end of the lease to so long from now.
func (d *Delivery) Extend(ctx context.Context, lease time.Duration) error {
	if d.Receipt == "" {
		return nil
	}
	failed, err := d.client.Extend(ctx, d.Queue, []string{d.Receipt}, lease)
	if err == nil && len(failed) > 0 {
		return failed[0]
	}
	return err
}

// Settled says whether the message was settled here, or is being settled.
func (d *Delivery) Settled() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.settled != nil
}

func (d *Delivery) settle(ctx context.Context, verdict verdict) error {
	if d.Receipt == "" {
		return nil
	}
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	settled := d.settlement(ctx, verdict, nil)
	select {
	case <-settled.done:
		return settled.err
	case <-ctx.Done():
		return typed(ctx, ctx.Err())
	}
}

// settlement is the first one, or this one if it is the first. onFailure, which may be nil, hears only of this one.
func (d *Delivery) settlement(ctx context.Context, verdict verdict, onFailure func(error)) *settled {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.settled != nil {
		return d.settled
	}
	current := &settled{done: make(chan struct{})}
	d.settled = current
	resume := func() {}
	if d.subscription != nil && d.isAtRisk() {
		resume = d.subscription.pause()
	}
	_, span := about(ctx, trace.SpanKindClient, "settle", verdict.name(), d)
	d.client.settler(d.Queue).put(settling{settlement{d.Receipt, verdict}, span.SpanContext()}, func(outcome outcome[struct{}]) {
		span.end(outcome.err)
		// The lease is kept until the settlement is answered.
		d.leases.release(d.Receipt)
		if outcome.err != nil && onFailure != nil {
			onFailure(outcome.err)
		}
		resume()
		current.err = outcome.err
		close(current.done)
	})
	return current
}

// isAtRisk says whether crashes may be using up the message's attempts.
func (d *Delivery) isAtRisk() bool { return d.Attempt > 1 || d.LastAttempt }

func (d *Delivery) logUnsettled(ctx context.Context, err error) {
	log(ctx, slog.LevelWarn, "bbq: a message was not settled, and may come again", d, err)
}

func (d *Delivery) transact(ctx context.Context, publish *bbqv1.PublishRequest) error {
	current := &settled{done: make(chan struct{})}
	d.mutex.Lock()
	if d.settled != nil {
		d.mutex.Unlock()
		return errSettled
	}
	d.settled = current
	d.mutex.Unlock()
	request := &bbqv1.TransactRequest{Publishes: []*bbqv1.PublishRequest{publish}, TransactionId: randomID()}
	if d.Receipt != "" {
		request.Acks = []*bbqv1.AckRequest{{Queue: d.Queue, Receipts: []string{d.Receipt}}}
	}
	err := d.callTransact(ctx, request)
	if err == nil {
		d.leases.release(d.Receipt)
	} else {
		d.mutex.Lock()
		d.settled = nil
		d.mutex.Unlock()
		if errors.Is(err, ErrLeaseLost) {
			d.leases.release(d.Receipt)
			d.lose()
		}
	}
	current.err = err
	close(current.done)
	return err
}

// callTransact makes the call. It settles and publishes, and has a span for each.
func (d *Delivery) callTransact(ctx context.Context, request *bbqv1.TransactRequest) (err error) {
	publish := request.GetPublishes()[0]
	calling, sending := send(ctx, cmp.Or(publish.GetQueue(), publish.GetTopic()), publish.GetMessages(), true)
	defer func() { sending.end(err) }()
	if len(request.GetAcks()) > 0 {
		_, acking := about(ctx, trace.SpanKindClient, "settle", "ack", d)
		defer func() { acking.end(err) }()
	}
	if d.transactor != nil && time.Now().Before(d.quickUntil) && isShareable(request) {
		return d.transactor.transact(calling, request)
	}
	_, err = d.client.Queues.Transact(calling, request)
	return err
}

// onLoss has the handler cancelled when the lease is lost.
func (d *Delivery) onLoss(cancel context.CancelCauseFunc) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.cancel = cancel
	if d.lost {
		cancel(ErrLeaseLost)
	}
}

// lose says that the lease is lost. While the message is being settled, the answer to that says what became of it.
func (d *Delivery) lose() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.settled != nil {
		return
	}
	d.lost = true
	if d.cancel != nil {
		d.cancel(ErrLeaseLost)
	}
}

func (d *Delivery) isLost() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.lost
}
