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

var errSettled = errors.New("the delivery is already settled")

// Delivery is a message that is leased to this consumer until it is settled (acked or nacked) or the lease
// expires.
//
// [Client.Work] and [Client.Subscribe] extend the lease until the delivery is settled. A delivery from an
// [AtMostOnce] queue is already settled and has no receipt.
type Delivery struct {
	Message
	Queue string
	// Sequence is the message's sequence number in its queue.
	Sequence uint64
	// Attempt starts at 1. Deliveries that were returned unstarted do not count.
	Attempt uint32
	// LastAttempt is true if the queue's [MaxAttempts] allows no further attempt.
	LastAttempt bool
	// Receipt identifies this delivery, and lets any client settle it.
	Receipt string
	// PublishedAt and LeaseExpiresAt are by the server's clock. LeaseExpiresAt ignores later extensions.
	PublishedAt    time.Time
	LeaseExpiresAt time.Time

	client *Client
	leases *leases
	// subscription is nil for a delivery from Receive.
	subscription *Subscription
	// transactor is nil unless a worker runs several handlers concurrently.
	transactor *transactor
	batchUntil time.Time

	mutex   sync.Mutex
	settled *settleResult
	lost    bool
	// cancel cancels the handler's context; nil if no handler runs.
	cancel context.CancelCauseFunc
}

// settleResult is the outcome of settling a delivery. err is valid once done is closed.
type settleResult struct {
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
		PublishedAt:    fromTimestamp(wire.GetPublishedAt()),
		LeaseExpiresAt: fromTimestamp(wire.GetLeaseExpiresAt()),
		client:         c,
		leases:         leases,
	}
}

// Ack removes the message from the queue. It returns a *[ReceiptError] if the receipt is no longer valid.
//
// Only the first settlement of a delivery is sent; any later one returns its outcome. While the server is
// unreachable the ack is retried in the background, even after this call has timed out, until the client is
// closed.
func (d *Delivery) Ack(ctx context.Context) error { return d.settle(ctx, disposition{ack: true}) }

// AckLater is [Delivery.Ack] without waiting for the server. That lets a loop's acks be batched, which is
// many times faster.
//
// A failure is logged with [log/slog], and the message may be redelivered. It is also redelivered if the
// process exits before the ack is sent. Closing the subscription or the client waits up to a second for
// pending acks.
func (d *Delivery) AckLater(ctx context.Context) {
	if d.Receipt != "" {
		d.startSettlement(ctx, disposition{ack: true}, func(err error) { d.logUnsettled(ctx, err) })
	}
}

// Nack returns the message for another attempt after the queue's backoff, or after a [Delay]. See
// [Delivery.Ack] for errors and retries.
func (d *Delivery) Nack(ctx context.Context, options ...NackOption) error {
	return d.settle(ctx, nackDisposition(options))
}

// DeadLetter moves the message to the dead-letter queue with this reason. See [Delivery.Ack] for errors and
// retries.
func (d *Delivery) DeadLetter(ctx context.Context, reason string) error {
	return d.settle(ctx, disposition{deadLetter: true, reason: truncateReason(reason)})
}

// AckAndPublish atomically acks the message and publishes others to a queue of the same namespace. If it
// fails, the delivery can still be acked or nacked.
func (d *Delivery) AckAndPublish(ctx context.Context, queue string, messages ...Message) error {
	return d.transact(ctx, toQueue(queue, toProtos(messages)))
}

// AckAndPublishToTopic is [Delivery.AckAndPublish] for a topic.
func (d *Delivery) AckAndPublishToTopic(
	ctx context.Context, topic, routingKey string, messages ...Message,
) error {
	return d.transact(ctx, toTopic(topic, routingKey, messages))
}

// Extend makes the lease end this long from now: 1 s to 12 h, or 0 for the queue's lease duration.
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

// Settled reports whether this delivery has been settled, or a settlement is in flight.
func (d *Delivery) Settled() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.settled != nil
}

func (d *Delivery) settle(ctx context.Context, disposition disposition) error {
	if d.Receipt == "" {
		return nil
	}
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	settled := d.startSettlement(ctx, disposition, nil)
	select {
	case <-settled.done:
		return settled.err
	case <-ctx.Done():
		return toError(ctx, ctx.Err())
	}
}

// startSettlement queues a settlement unless there is one already, and returns the one that counts. onFailure
// may be nil, and is called only for a settlement that this call queued.
func (d *Delivery) startSettlement(
	ctx context.Context, disposition disposition, onFailure func(error),
) *settleResult {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.settled != nil {
		return d.settled
	}
	current := &settleResult{done: make(chan struct{})}
	d.settled = current
	resume := func() {}
	if d.subscription != nil && d.isAtRisk() {
		resume = d.subscription.pause()
	}
	_, span := startDeliverySpan(ctx, trace.SpanKindClient, "settle", disposition.name(), d)
	item := tracedSettlement{settlement{d.Receipt, disposition}, span.SpanContext()}
	d.client.settler(d.Queue).put(item, func(outcome outcome[struct{}]) {
		span.end(outcome.err)
		// The lease was extended until now, while the response was pending.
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

// isAtRisk reports whether this is a retry or the last attempt, so that crashes may be using up the message's
// attempts.
func (d *Delivery) isAtRisk() bool { return d.Attempt > 1 || d.LastAttempt }

func (d *Delivery) logUnsettled(ctx context.Context, err error) {
	log(ctx, slog.LevelWarn, "bbq: a message was not settled, and may be redelivered", d, err)
}

func (d *Delivery) transact(ctx context.Context, publish *bbqv1.PublishRequest) error {
	current := &settleResult{done: make(chan struct{})}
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
			d.markLost()
		}
	}
	current.err = err
	close(current.done)
	return err
}

// callTransact makes the Transact call, with one span for the publish and one for the ack.
func (d *Delivery) callTransact(ctx context.Context, request *bbqv1.TransactRequest) (err error) {
	publish := request.GetPublishes()[0]
	destination := cmp.Or(publish.GetQueue(), publish.GetTopic())
	callCtx, sending := startSend(ctx, destination, publish.GetMessages(), true)
	defer func() { sending.end(err) }()
	if len(request.GetAcks()) > 0 {
		_, acking := startDeliverySpan(ctx, trace.SpanKindClient, "settle", "ack", d)
		defer func() { acking.end(err) }()
	}
	if d.transactor != nil && time.Now().Before(d.batchUntil) && isBatchable(request) {
		return d.transactor.transact(callCtx, request)
	}
	_, err = d.client.Queues.Transact(callCtx, request)
	return err
}

// onLoss registers the function that cancels the handler when the lease is lost.
func (d *Delivery) onLoss(cancel context.CancelCauseFunc) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.cancel = cancel
	if d.lost {
		cancel(ErrLeaseLost)
	}
}

// markLost marks the lease as lost, unless a settlement is in flight, whose response then decides.
func (d *Delivery) markLost() {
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
