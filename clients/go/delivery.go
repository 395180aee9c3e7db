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
	// Attempt starts at 1. Snoozed deliveries, and those that were returned unstarted, do not count.
	Attempt uint32
	// LastAttempt is true if the queue's [MaxAttempts] allows no further attempt.
	LastAttempt bool
	// Receipt identifies this delivery, and lets any client settle it.
	Receipt string
	// PublishedAt and LeaseExpiresAt are by the server's clock. LeaseExpiresAt ignores later extensions.
	PublishedAt    time.Time
	LeaseExpiresAt time.Time

	client *Client
	// leases is nil for a delivery from Receive.
	leases *leases
	// transactor is nil unless a worker runs several handlers concurrently.
	transactor *transactor
	batchUntil time.Time
	// bufferedAt is when a subscription received the delivery.
	bufferedAt time.Time

	mutex   sync.Mutex
	settled *settleResult
	// lost is why the lease was lost, or nil.
	lost error
	// cancel cancels the handler; nil outside a worker.
	cancel func(cause error)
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
			FairnessKey:     message.GetFairnessKey(),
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
// process exits before the ack is sent. A pending ack outlives its subscription, and closing the client
// waits up to 10 s for it.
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

// Snooze returns the message for another delivery after this delay, without counting the attempt. See
// [Delivery.Ack] for errors and retries.
func (d *Delivery) Snooze(ctx context.Context, delay time.Duration) error {
	return d.Nack(ctx, Snooze(delay))
}

// DeadLetter moves the message to the dead-letter queue with this reason. See [Delivery.Ack] for errors and
// retries.
func (d *Delivery) DeadLetter(ctx context.Context, reason string) error {
	return d.settle(ctx, disposition{deadLetter: true, reason: truncateReason(reason)})
}

// AckAndPublish atomically acks the message and publishes others to a queue of the same namespace. If it
// fails, the delivery can still be acked or nacked.
func (d *Delivery) AckAndPublish(ctx context.Context, queue string, messages ...Message) error {
	protos, err := toProtos(messages...)
	if err == nil {
		_, err = d.transact(ctx, toQueue(queue, protos))
	}
	return err
}

// AckAndPublishToTopic is [Delivery.AckAndPublish] for a topic. It returns for each message the queues that
// received it.
func (d *Delivery) AckAndPublishToTopic(
	ctx context.Context, topic, routingKey string, messages ...Message,
) ([][]Routed, error) {
	protos, err := toProtos(messages...)
	if err != nil {
		return nil, err
	}
	response, err := d.transact(ctx, toTopic(topic, routingKey, protos))
	return toRouted(response.GetResults()), err
}

// Extend makes the lease end this long from now: 1 s to 12 h, or 0 for the queue's lease duration. It is for
// deliveries from [Client.Receive]; a subscription's next extension overrides it.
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
func (d *Delivery) Settled() bool { return d.settlement() != nil }

func (d *Delivery) settlement() *settleResult {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.settled
}

// Lost reports whether the lease has ended before the message was settled, so that another consumer may have
// it. It is always false for a delivery from [Client.Receive].
func (d *Delivery) Lost() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.lost != nil && d.settled == nil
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

// startSettlement queues a settlement unless there is one already, and returns the one that counts. onOutcome
// may be nil. It is called once: with the outcome if this call queued the settlement, and else with nil.
func (d *Delivery) startSettlement(
	ctx context.Context, disposition disposition, onOutcome func(error),
) *settleResult {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.settled != nil {
		if onOutcome != nil {
			onOutcome(nil)
		}
		return d.settled
	}
	current := &settleResult{done: make(chan struct{})}
	d.settled = current
	_, span := startDeliverySpan(ctx, trace.SpanKindClient, "settle", disposition.name(), d)
	item := tracedSettlement{settlement{d.Receipt, disposition}, span.SpanContext()}
	d.client.settler(d.Queue).put(item, func(outcome outcome[struct{}]) {
		span.end(outcome.err)
		// The lease was extended until now, while the response was pending.
		d.leases.release(d.Receipt)
		if onOutcome != nil {
			onOutcome(outcome.err)
		}
		current.err = outcome.err
		close(current.done)
	})
	return current
}

func (d *Delivery) logUnsettled(ctx context.Context, err error) {
	if err != nil {
		log(ctx, slog.LevelWarn, "bbq: a message was not settled, and may be redelivered", d, err)
	}
}

func (d *Delivery) transact(
	ctx context.Context, publish *bbqv1.PublishRequest,
) (*bbqv1.PublishResponse, error) {
	current := &settleResult{done: make(chan struct{})}
	d.mutex.Lock()
	if d.settled != nil {
		d.mutex.Unlock()
		return nil, errSettled
	}
	d.settled = current
	d.mutex.Unlock()
	request := &bbqv1.TransactRequest{Publishes: []*bbqv1.PublishRequest{publish}, TransactionId: randomID()}
	if d.Receipt != "" {
		request.Acks = []*bbqv1.AckRequest{{Queue: d.Queue, Receipts: []string{d.Receipt}}}
	}
	response, err := d.callTransact(ctx, request)
	if errors.Is(err, ErrLeaseLost) {
		d.markLost(err)
	}
	if err == nil || errors.Is(err, ErrLeaseLost) {
		d.leases.release(d.Receipt)
	}
	if err != nil {
		d.mutex.Lock()
		d.settled = nil
		d.cancelIfLost()
		d.mutex.Unlock()
	}
	current.err = err
	close(current.done)
	return response, err
}

// callTransact makes the Transact call, with one span for the publish and one for the ack.
func (d *Delivery) callTransact(
	ctx context.Context, request *bbqv1.TransactRequest,
) (_ *bbqv1.PublishResponse, err error) {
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
	response, err := d.client.Queues.Transact(callCtx, request)
	return publishAt(response, 0), err
}

// onLoss registers the function that cancels the handler when the lease is lost.
func (d *Delivery) onLoss(cancel func(cause error)) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.cancel = cancel
	d.cancelIfLost()
}

// markLost marks the lease as lost, and reports whether a handler or a settlement is using the delivery.
func (d *Delivery) markLost(cause error) (isInUse bool) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.lost == nil {
		d.lost = cause
		d.cancelIfLost()
	}
	return d.cancel != nil || d.settled != nil
}

// cancelIfLost spares a handler that has settled its message, because the settlement itself ends the lease.
func (d *Delivery) cancelIfLost() {
	if d.lost != nil && d.settled == nil && d.cancel != nil {
		d.cancel(d.lost)
	}
}
