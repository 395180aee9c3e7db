package bbq

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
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
	// Message has no Delay, DeliverAt, TimeToLive or Replace. It keeps its ID, so publishing it to its own queue
	// is a duplicate until it is settled; [Delivery.AckAndPublish] does both at once.
	Message
	Queue string
	// Sequence is the message's sequence number in its queue.
	Sequence uint64
	// Attempt starts at 1. Snoozed deliveries, and those that were returned unstarted, do not count.
	Attempt uint32
	// LastAttempt is true if the queue's [MaxAttempts] or the kind's [Attempts] allows no further attempt. A circuit
	// breaker can repeat it.
	LastAttempt bool
	// Receipt identifies this delivery, and lets any client settle it.
	Receipt string
	// PublishedAt and LeaseExpiresAt are by the server's clock. LeaseExpiresAt ignores later extensions.
	PublishedAt    time.Time
	LeaseExpiresAt time.Time

	// publishedDelay and publishedDeliverAt are kept out of Message, so that republishing it adds no delay.
	publishedDelay     time.Duration
	publishedDeliverAt time.Time

	previousAttempt bbqv1.AttemptEnd
	// isQueuesLastAttempt is LastAttempt without the kind's limit.
	isQueuesLastAttempt bool

	client *Client
	// session is nil for a delivery from Receive. Its owner's lock guards hasCredit.
	session *session
	// hasCredit is set while the server counts a started message against the session's limit.
	hasCredit bool
	// needsAckFirst is set if the message must go through ackBeforeStart.
	needsAckFirst bool
	// takesStart is set if a worker calls start instead, which keeps the queue's order.
	takesStart bool
	// runner is nil unless the message belongs to a registered [Kind].
	runner atomic.Pointer[runner]
	// isPutBack is set if the router has snoozed the job without starting it. That is no attempt.
	isPutBack atomic.Bool
	// unhandledReason is set if the router has put the job back for another worker. The snooze carries this reason.
	unhandledReason atomic.Pointer[Reason]
	// overdue is set if the attempt has timed out while its handler runs on. The channel gets the handler's result.
	overdue atomic.Pointer[<-chan error]

	// mutex may be taken while the session's lock is held, but not the other way round.
	mutex   sync.Mutex
	settled *settlement
	// lost is why the lease was lost, or nil.
	lost error
	// cancel cancels the handler; nil outside a worker.
	cancel      context.CancelCauseFunc
	isCancelled bool
	// interrupt cancels the handler, but lets its result settle the message; nil outside a worker.
	interrupt         context.CancelCauseFunc
	isCancelRequested bool
	// result and progress are the latest, or nil.
	result, progress []byte
}

// settlement is an ack, a nack or a transaction of one delivery.
type settlement struct {
	receipt     string
	disposition disposition
	// value is the message's result for an ack, or nil.
	value []byte
	// span is the one that waits for the answer.
	span trace.SpanContext
	// heartbeat is the number of the heartbeat in flight that has it, or 0.
	heartbeat uint64
	// job and the fields below are unset if a session returns an unstarted message.
	job *Delivery
	// isAwaited is set if a caller waits for done.
	isAwaited bool
	// onOutcome is called before done is closed.
	onOutcome func(error)
	// err is valid once done is closed.
	done chan struct{}
	err  error
}

// isResult reports whether the settlement is the outcome of some work.
func (s *settlement) isResult() bool { return s.job != nil }

func (s *settlement) finish(err error) {
	s.onOutcome(err)
	s.err = err
	close(s.done)
}

func (c *Client) delivery(queue string, wire *bbqv1.Delivery, session *session) *Delivery {
	message := wire.GetMessage()
	return &Delivery{
		Message: Message{
			Body:            message.GetBody(),
			Attributes:      message.GetAttributes(),
			OrderingKey:     message.GetOrderingKey(),
			FairnessKey:     message.GetFairnessKey(),
			Priority:        message.GetPriority(),
			DeduplicationID: message.GetDeduplicationId(),
			ID:              message.GetId(),
			Kind:            message.GetKind(),
		},
		Queue:          queue,
		Sequence:       wire.GetSequence(),
		Attempt:        wire.GetAttempt(),
		LastAttempt:    wire.GetLastAttempt(),
		Receipt:        wire.GetReceipt(),
		PublishedAt:    fromTimestamp(wire.GetPublishedAt()),
		LeaseExpiresAt: fromTimestamp(wire.GetLeaseExpiresAt()),
		client:         c,
		session:        session,
		needsAckFirst:  wire.GetAckFirst(),
		takesStart:     wire.GetStartFirst(),

		publishedDelay:      message.GetDelay().AsDuration(),
		publishedDeliverAt:  fromTimestamp(message.GetDeliverAt()),
		previousAttempt:     wire.GetPreviousAttempt(),
		isQueuesLastAttempt: wire.GetLastAttempt(),
	}
}

func (d *Delivery) isLeased() bool { return d.Receipt != "" }

// Ack removes the message from the queue. It returns a *[ReceiptError] if the receipt is no longer valid.
//
// Only the first settlement of a delivery is sent; any later one returns its outcome. While the server is
// unreachable, a worker or subscription repeats the ack for as long as it lives, even after this call has timed
// out. A delivery from [Client.Receive] can be settled again if the call fails.
func (d *Delivery) Ack(ctx context.Context) error { return d.settle(ctx, disposition{ack: true}) }

// AckLater is [Delivery.Ack] without waiting for the server. That lets a subscription send many acks in one
// call, which is many times faster.
//
// A failure is logged with [log/slog], and the message may be redelivered. It is also redelivered if the
// process exits before the ack is sent. Closing the client waits up to 10 s for it.
func (d *Delivery) AckLater(ctx context.Context) { d.settleLater(ctx, disposition{ack: true}) }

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
	return d.settle(ctx, deadLetterDisposition(reason))
}

// AckAndPublish atomically acks the message and publishes others to a queue of the same namespace. If it
// fails, the delivery can still be acked or nacked.
func (d *Delivery) AckAndPublish(ctx context.Context, queue string, messages ...Message) error {
	_, err := d.AckAndPublishAll(ctx, queue, messages...)
	return err
}

// AckAndPublishAll is [Delivery.AckAndPublish] with a result for each message, which says whether it was a
// duplicate.
func (d *Delivery) AckAndPublishAll(ctx context.Context, queue string, messages ...Message) ([]Published, error) {
	protos, err := toProtos(messages...)
	if err != nil {
		return nil, err
	}
	response, err := d.transact(ctx, toQueue(queue, protos))
	return allPublished(response.GetResults()), err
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
// deliveries from [Client.Receive]. A subscription renews its leases by itself.
func (d *Delivery) Extend(ctx context.Context, lease time.Duration) error {
	if d.Receipt == "" {
		return nil
	}
	_, progress := d.reports()
	return d.sendExtension(ctx, &bbqv1.ExtendRequest{Queue: d.Queue,
		Receipts: []string{d.Receipt}, LeaseDuration: duration(lease), Progress: byReceipt(d.Receipt, progress)})
}

// start asks whether an ordered at-most-once message may start. If not, it gives the message back.
func (d *Delivery) start(ctx context.Context) bool {
	err := d.sendExtension(ctx, &bbqv1.ExtendRequest{Queue: d.Queue, Receipts: []string{d.Receipt}, Start: true})
	if err != nil {
		log(ctx, slog.LevelWarn, "bbq: an at-most-once message is skipped, because it could not start", d, err)
		d.settleLater(ctx, disposition{action: bbqv1.NackAction_NACK_ACTION_UNSTARTED})
	}
	return err == nil
}

func (d *Delivery) sendExtension(ctx context.Context, request *bbqv1.ExtendRequest) error {
	response, err := d.client.Queues.Extend(ctx, request)
	if len(response.GetCancelled()) > 0 {
		d.requestCancel()
	}
	if failed := response.GetFailures(); len(failed) > 0 {
		return receiptError(failed[0])
	}
	return err
}

// CancelRequested reports whether [Client.CancelMessage] was called for this message. An ack still makes it succeed,
// and any nack ends it as cancelled. A delivery from [Client.Receive] learns this from [Delivery.Extend].
func (d *Delivery) CancelRequested() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.isCancelRequested
}

// Settled reports whether this delivery has been settled, or a settlement is in flight.
func (d *Delivery) Settled() bool { return d.settlement() != nil }

func (d *Delivery) settlement() *settlement {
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

// claim makes a settlement the one that counts, and returns nil. If there is one already, it returns that.
func (d *Delivery) claim(own *settlement) *settlement {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.settled != nil {
		return d.settled
	}
	d.settled = own
	return nil
}

// unclaim lets the delivery be settled again after a call has failed.
func (d *Delivery) unclaim() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.settled = nil
	d.cancelIfDue()
}

func (d *Delivery) settle(ctx context.Context, disposition disposition) error {
	if !d.isLeased() {
		return nil
	}
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	settled, needsCall := d.startSettlement(ctx, disposition, nil)
	if needsCall {
		d.callSettlement(ctx, settled)
		return settled.err
	}
	select {
	case <-settled.done:
		return settled.err
	case <-ctx.Done():
		return contextError(ctx).after(d.obstacle())
	}
}

// obstacle returns why the delivery's session does not reach the server, or nil.
func (d *Delivery) obstacle() *Error {
	if d.session == nil {
		return nil
	}
	return d.session.obstacle.Load()
}

// settleLater settles in the background, and logs a failure.
func (d *Delivery) settleLater(ctx context.Context, disposition disposition) {
	if !d.isLeased() {
		return
	}
	settled, needsCall := d.startSettlement(ctx, disposition, func(err error) {
		// A session that ends logs all of its unconfirmed results in one line.
		if err != nil && err != errUnconfirmed {
			log(ctx, slog.LevelWarn, "bbq: a message was not settled, and may be redelivered", d, err)
		}
	})
	if needsCall {
		write := d.client.writes.begin()
		go func() {
			defer write.Done()
			d.callSettlement(context.WithoutCancel(ctx), settled)
		}()
	}
}

// ackBeforeStart acks an at-most-once message, and returns the delivery to process, or nil if the ack has
// failed. If ctx ends first, it returns an error and can be called again.
func (d *Delivery) ackBeforeStart(ctx context.Context) (*Delivery, error) {
	settled, needsCall := d.startSettlement(ctx, disposition{ack: true}, nil)
	if needsCall {
		// The session has left, which returns the message.
		settled.finish(errLeft)
		return nil, nil
	}
	select {
	case <-settled.done:
	case <-ctx.Done():
		return nil, contextError(ctx).after(d.obstacle())
	}
	if settled.err != nil {
		log(ctx, slog.LevelWarn, "bbq: an at-most-once message is skipped, because its ack failed", d, settled.err)
		return nil, nil
	}
	return &Delivery{Message: d.Message, Queue: d.Queue, Sequence: d.Sequence, Attempt: d.Attempt,
		PublishedAt: d.PublishedAt, client: d.client}, nil
}

// startSettlement returns the settlement that counts. A new one goes to the session if there still is one,
// and otherwise needs a call. onOutcome is called only for a new one, and is nil if the caller waits instead.
func (d *Delivery) startSettlement(
	ctx context.Context, disposition disposition, onOutcome func(error),
) (_ *settlement, needsCall bool) {
	own := &settlement{receipt: d.Receipt, disposition: disposition, job: d, done: make(chan struct{})}
	own.isAwaited = onOutcome == nil
	if disposition.ack {
		own.value, _ = d.reports()
	}
	if earlier := d.claim(own); earlier != nil {
		return earlier, false
	}
	_, span := d.client.telemetry.startDeliverySpan(ctx, trace.SpanKindClient, "settle", disposition.name(), d)
	own.span = span.SpanContext()
	own.onOutcome = func(err error) {
		span.end(err)
		if onOutcome != nil {
			onOutcome(err)
		}
	}
	return own, d.session == nil || !d.session.settle(d, own)
}

// callSettlement settles with a plain Ack or Nack.
func (d *Delivery) callSettlement(ctx context.Context, own *settlement) {
	if own.span.IsValid() {
		ctx = trace.ContextWithSpanContext(ctx, own.span)
	}
	results := byReceipt(d.Receipt, own.value)
	failed, err := d.client.settle(ctx, d.Queue, []string{d.Receipt}, own.disposition, results)
	if err != nil {
		d.unclaim()
	} else if len(failed) > 0 {
		err = failed[0]
	}
	own.finish(err)
}

func (d *Delivery) transact(
	ctx context.Context, publish *bbqv1.PublishRequest,
) (*bbqv1.PublishResponse, error) {
	own := &settlement{disposition: disposition{ack: true}, done: make(chan struct{})}
	if d.claim(own) != nil {
		return nil, errSettled
	}
	request := &bbqv1.TransactRequest{Publishes: []*bbqv1.PublishRequest{publish}}
	if d.isLeased() {
		result, _ := d.reports()
		request.Acks = []*bbqv1.AckRequest{
			{Queue: d.Queue, Receipts: []string{d.Receipt}, Results: byReceipt(d.Receipt, result)},
		}
	}
	response, err := d.callTransact(ctx, request)
	if errors.Is(err, ErrLeaseLost) {
		d.markLost(err)
	}
	if err != nil {
		d.unclaim()
	}
	if d.session != nil && d.isLeased() {
		d.session.endTransaction(d, err)
	}
	own.err = err
	close(own.done)
	return response, err
}

// callTransact makes the Transact call, with one span for the publish and one for the ack.
func (d *Delivery) callTransact(
	ctx context.Context, request *bbqv1.TransactRequest,
) (_ *bbqv1.PublishResponse, err error) {
	publish := request.GetPublishes()[0]
	destination := cmp.Or(publish.GetQueue(), publish.GetTopic())
	callCtx, sending := d.client.telemetry.startSend(ctx, destination, publish.GetMessages(), true)
	defer func() { sending.end(err) }()
	if len(request.GetAcks()) > 0 {
		_, acking := d.client.telemetry.startDeliverySpan(ctx, trace.SpanKindClient, "settle", "ack", d)
		defer func() { acking.end(err) }()
	}
	response, err := d.client.transact(callCtx, request)
	if len(response.GetPublishes()) == 0 {
		return nil, err
	}
	return response.GetPublishes()[0], err
}

// onStop registers the functions that cancel the handler when the lease is lost, and after a CancelMessage.
func (d *Delivery) onStop(cancel, interrupt context.CancelCauseFunc) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.cancel, d.interrupt = cancel, interrupt
	d.cancelIfDue()
}

func (d *Delivery) requestCancel() {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.isCancelRequested = true
	d.cancelIfDue()
}

func (d *Delivery) markLost(cause error) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	if d.lost == nil {
		d.lost = cause
		d.cancelIfDue()
	}
}

// cancelIfDue spares a handler that has settled its message, because the settlement itself ends the lease.
func (d *Delivery) cancelIfDue() {
	switch {
	case d.settled != nil || d.cancel == nil || d.isCancelled:
	case d.lost != nil:
		d.isCancelled = true
		d.cancel(d.lost)
	case d.isCancelRequested:
		d.interrupt(ErrCancelled)
	}
}

// waitForOverdueHandler waits for a handler that has outlasted its attempt. The handler counts as cancelled.
func (d *Delivery) waitForOverdueHandler() {
	result := d.overdue.Load()
	if result == nil {
		return
	}
	d.mutex.Lock()
	d.isCancelled = true
	d.mutex.Unlock()
	<-*result
}

// wasCancelled reports whether the handler was cancelled because the lease is lost, or is overdue.
func (d *Delivery) wasCancelled() bool {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.isCancelled
}
