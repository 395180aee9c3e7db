package bbq

// A session's deliveries, for an application that takes and settles them itself.
//
// Invariant: only closing gives up the leases, never a lost connection.

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"time"

	"go.opentelemetry.io/otel/trace"
)

// subscriptionDrain is how long a closing subscription waits for its pending settlements.
const subscriptionDrain = 2 * time.Second

// Subscription is a stream of deliveries. It lasts until it is closed, its context ends or a permanent error
// occurs. Its leases belong to a session, so after a transient failure it opens a new stream and keeps them.
type Subscription struct {
	consumer subscriber
	session  *session
	// closed ends with the application's context, or when the subscription or its client is closed.
	closed     context.Context
	markClosed context.CancelFunc
	// ended is closed when the session has left.
	ended chan struct{}
}

// subscriber is the owner of a subscription's session.
type subscriber struct {
	monitor
	// failure is the error that ended the subscription, or nil.
	failure error
	// acking has the at-most-once messages whose ack was pending when the context of Next ended.
	acking []*Delivery
}

func (s *subscriber) changed()          { s.broadcast() }
func (s *subscriber) busySlots() uint32 { return 0 }
func (s *subscriber) fail(err error) {
	if s.failure == nil {
		s.failure = err
	}
}

// Subscribe opens a subscription. The end of ctx closes it; until then or Close, it keeps its client alive. If
// the server rejects the subscription, [Subscription.Next] returns that error.
func (c *Client) Subscribe(ctx context.Context, queue string, options ...SubscribeOption) *Subscription {
	opts := consumerOptions{concurrency: 1, sessionID: randomID()}
	for _, option := range options {
		option.apply(&opts)
	}
	opts.inFlight = cmp.Or(opts.inFlight, inFlightDefault)
	s := &Subscription{ended: make(chan struct{})}
	s.closed, s.markClosed = context.WithCancel(ctx)
	s.consumer.Lock()
	defer s.consumer.Unlock()
	s.session = newSession(c, queue, opts, &s.consumer)
	c.subscriptions.Store(s, nil)
	go s.run()
	return s
}

// run ends the session once the subscription is closed or has failed.
func (s *Subscription) run() {
	client, consumer := s.session.client, &s.consumer
	defer close(s.ended)
	defer client.subscriptions.Delete(s)
	consumer.Lock()
	consumer.wait(s.closed, func() bool { return consumer.failure != nil })
	s.markClosed()
	s.session.drain()
	consumer.changed()
	timeout := subscriptionDrain
	if client.closing.Err() != nil {
		timeout = closeTimeout
	}
	consumer.waitFor(timeout, s.session.isDrained)
	for _, job := range consumer.acking {
		job.logger().Warn("bbq: an at-most-once message was acked for a call of Next that ended first, and is lost",
			job.logAttrs()...)
	}
	consumer.Unlock()
	s.session.leave()
}

// Next waits for a delivery. After Close, or the end of the subscription's context, its error wraps
// [ErrClosed]. A message of an [AtMostOnce] queue is acked first, which takes a round trip.
func (s *Subscription) Next(ctx context.Context) (*Delivery, error) {
	delivery, err := s.next(ctx)
	if err == nil {
		_, span := delivery.client.telemetry.startDeliverySpan(ctx, trace.SpanKindClient, "receive", "receive", delivery)
		span.end(nil)
	}
	return delivery, err
}

func (s *Subscription) next(ctx context.Context) (*Delivery, error) {
	for {
		delivery, err := s.take(ctx)
		if err != nil || !delivery.needsAckFirst {
			return delivery, err
		}
		acked, err := delivery.ackBeforeStart(ctx)
		if err != nil {
			s.consumer.Lock()
			s.consumer.acking = append(s.consumer.acking, delivery)
			s.consumer.changed()
			s.consumer.Unlock()
		}
		if acked != nil || err != nil {
			return acked, err
		}
	}
}

func (s *Subscription) take(ctx context.Context) (*Delivery, error) {
	consumer := &s.consumer
	consumer.Lock()
	defer consumer.Unlock()
	isReady := func() bool {
		return s.closed.Err() != nil || len(consumer.acking) > 0 || s.session.canStart()
	}
	switch {
	case !consumer.wait(ctx, isReady):
		return nil, contextError(ctx).after(s.session.obstacle.Load())
	case s.closed.Err() != nil && consumer.failure != nil:
		return nil, consumer.failure
	case s.closed.Err() != nil:
		return nil, errSubscriptionClosed
	case len(consumer.acking) > 0:
		delivery := consumer.acking[0]
		consumer.acking = consumer.acking[1:]
		return delivery, nil
	default:
		return s.session.take(), nil
	}
}

// All iterates over deliveries until the subscription ends. If an error ends it, the last pair has that
// error. Leaving the loop closes the subscription.
func (s *Subscription) All() iter.Seq2[*Delivery, error] {
	return func(yield func(*Delivery, error) bool) {
		defer s.Close()
		for {
			delivery, err := s.Next(context.Background())
			if errors.Is(err, ErrClosed) || !yield(delivery, err) || err != nil {
				return
			}
		}
	}
}

// Close sends the pending acks and nacks, and then returns all unsettled messages to the queue without
// counting their attempt. It waits up to 2 s for each of the two steps, and logs how many results the server
// has not confirmed by then.
//
// If a panic runs it, as in `defer subscription.Close()`, it first nacks the unsettled messages that the
// application has taken, so that a poison message uses up its attempts. The panic then continues.
func (s *Subscription) Close() {
	if value := recover(); value != nil {
		defer panic(value)
		s.nackTaken(newPanicError(value))
	}
	s.markClosed()
	<-s.ended
}

func (s *Subscription) nackTaken(panicked *PanicError) {
	failed := disposition{reason: newReport(panicked).reason()}
	s.consumer.Lock()
	taken := slices.Collect(maps.Values(s.session.started))
	s.consumer.Unlock()
	for _, delivery := range taken {
		delivery.settleLater(context.Background(), failed)
	}
}
