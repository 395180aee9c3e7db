package bbq

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// A stream that lasted so long was a success: the next one is opened without a long wait.
const steady = 10 * time.Second

// inFlightDefault is what the server takes for a MaxInFlight of 0.
const inFlightDefault = 100

// Subscription gives deliveries until it is closed, its context ends or an error ends it.
//
// It opens its stream again whenever that ends, and keeps the messages that the application has. What waits in it then goes back: a
// message of a broken stream is never handed out.
type Subscription struct {
	client  *Client
	request *bbqv1.SubscribeRequest
	leases  *leases
	// The end of ctx cancels the stream.
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup
	// readyMax is how many may wait before the stream is read no further.
	readyMax int
	// wasOpen says that the server has answered a stream. Only the goroutine of follow uses it.
	wasOpen bool

	mutex sync.Mutex
	ready []*Delivery
	// pauses is how many settlements hold back what is ready.
	pauses atomic.Int64
	// news has room for one: something came.
	news chan struct{}
	// room has room for one: something may have been taken.
	room chan struct{}
	// stopping is closed when nothing more is taken.
	stopping chan struct{}
	stopped  bool
	// emptied is closed when all that nobody began to work on has gone back.
	emptied chan struct{}
	// ended is closed after err was set.
	ended chan struct{}
	err   error
}

// Subscribe subscribes to a queue until the subscription is closed, or the context ends: then the server gives back at once what is
// not settled. If the server refuses the subscription, that is its first error.
func (c *Client) Subscribe(ctx context.Context, queue string, options ...SubscribeOption) *Subscription {
	terms := terms{concurrency: 1}
	for _, option := range options {
		option.change(&terms)
	}
	return c.subscribe(ctx, queue, terms)
}

func (c *Client) subscribe(ctx context.Context, queue string, terms terms) *Subscription {
	ctx, cancel := context.WithCancel(ctx)
	subscription := &Subscription{
		client:   c,
		request:  terms.subscribe(queue),
		leases:   newLeases(c, queue, terms.lease),
		ctx:      ctx,
		cancel:   cancel,
		readyMax: inFlightDefault,
		news:     make(chan struct{}, 1),
		room:     make(chan struct{}, 1),
		stopping: make(chan struct{}),
		emptied:  make(chan struct{}),
		ended:    make(chan struct{}),
	}
	if terms.inFlight > 0 {
		subscription.readyMax = int(terms.inFlight)
	}
	c.subscriptions.Store(subscription, nil)
	subscription.tasks.Go(func() { subscription.leases.keep(ctx) })
	// A client that is closed ends it too.
	stop := context.AfterFunc(c.ctx, cancel)
	subscription.tasks.Go(func() {
		defer stop()
		subscription.run()
	})
	return subscription
}

// Next waits for a delivery.
func (s *Subscription) Next(ctx context.Context) (*Delivery, error) {
	delivery, err := s.next(ctx)
	if err == nil {
		_, span := about(ctx, trace.SpanKindClient, "receive", "receive", delivery)
		span.end(nil)
	}
	return delivery, err
}

func (s *Subscription) next(ctx context.Context) (*Delivery, error) {
	for {
		if delivery := s.pop(); delivery != nil {
			return delivery, nil
		}
		select {
		case <-s.news:
		case <-s.stopping:
			return nil, errSubscriptionClosed
		case <-s.ended:
			return nil, s.err
		case <-ctx.Done():
			return nil, typed(ctx, ctx.Err())
		}
	}
}

// All ranges over deliveries until the subscription ends; an error that ends it comes as the last pair. Leaving the loop closes the
// subscription.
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

// Close hands out no more, and gives back at once what the application has not got yet. Messages that the application has stay leased
// until it settles them, or the client is closed. Close waits for settlements that are on their way, for a second at most.
func (s *Subscription) Close() {
	s.stop()
	within(closeSettlements, s.emptied, s.client.settler(s.request.GetQueue()).flushed())
}

// stop hands out no more, but what can't be given back: messages of an [AtMostOnce] queue.
func (s *Subscription) stop() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.stopped {
		return
	}
	s.stopped = true
	close(s.stopping)
	for _, receipt := range s.dropReady() {
		s.client.settler(s.request.GetQueue()).put(settling{settlement: settlement{receipt, verdict{unstarted: true}}}, func(outcome[struct{}]) {})
	}
	if !s.leases.wereAny() {
		s.cancel()
	}
}

// end cancels the stream: the server gives back what is not settled.
func (s *Subscription) end() {
	s.cancel()
	s.tasks.Wait()
}

// dropReady forgets what waits here and has a lease, and returns the receipts.
func (s *Subscription) dropReady() []string {
	var kept []*Delivery
	var dropped []string
	for _, delivery := range s.ready {
		if delivery.Receipt == "" {
			kept = append(kept, delivery)
		} else {
			s.leases.release(delivery.Receipt)
			dropped = append(dropped, delivery.Receipt)
		}
	}
	s.ready = kept
	return dropped
}

func (s *Subscription) pop() *Delivery {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for len(s.ready) > 0 && s.pauses.Load() == 0 {
		delivery := s.ready[0]
		s.ready = s.ready[1:]
		if len(s.ready) > 0 {
			ring(s.news)
		}
		if len(s.ready) <= s.readyMax {
			ring(s.room)
		}
		if s.leases.lasts(delivery.Receipt) {
			return delivery
		}
	}
	return nil
}

// pause hands out nothing until resume is called. If the next message crashed the process first, the attempt would count for a
// message that is done, again and again.
func (s *Subscription) pause() (resume func()) {
	s.pauses.Add(1)
	return func() {
		s.pauses.Add(-1)
		ring(s.news)
	}
}

// ring wakes one who waits, now or later.
func ring(bell chan struct{}) {
	select {
	case bell <- struct{}{}:
	default:
	}
}

func (s *Subscription) run() {
	s.err = s.follow()
	s.client.subscriptions.Delete(s)
	s.cancel()
	close(s.ended)
	s.leases.lose(s.leases.receipts()...)
}

// follow keeps a stream open until there is no use in it, and says why.
//
// When the subscription stops, a last stream takes over the messages that the application has, before the one before it ends. So the
// server gives back what was on its way without counting an attempt, and sends nothing more.
func (s *Subscription) follow() error {
	var before *reading
	defer func() { before.end() }()
	var emptied sync.Once
	defer emptied.Do(func() { close(s.emptied) })
	pause, failures, warnedOfCertificate := newBackoff(), 0, false
	for {
		opened, stopped := time.Now(), s.isStopped()
		current, err := s.open(stopped)
		if err == nil {
			before.end()
			before = nil
			if stopped {
				emptied.Do(func() { close(s.emptied) })
			}
			err = s.await(current, stopped)
			if err == nil && !stopped {
				before = current
				continue
			}
			current.end()
			if err == nil {
				return errSubscriptionClosed
			}
		}
		if s.ctx.Err() != nil || errors.Is(err, ErrClosed) {
			return errSubscriptionClosed
		}
		own := typed(s.ctx, err)
		// The certificate's file may be renewed late.
		awaitsRenewal := s.wasOpen && isClientCertificate(own.cause)
		if own.isRefused() && !awaitsRenewal {
			return own
		}
		if stopped && s.leases.isEmpty() {
			return errSubscriptionClosed
		}
		s.mutex.Lock()
		s.dropReady()
		s.mutex.Unlock()
		if time.Since(opened) >= steady {
			pause, failures, warnedOfCertificate = newBackoff(), 0, false
		}
		if failures++; failures == 2 || (awaitsRenewal && !warnedOfCertificate) {
			warnedOfCertificate = awaitsRenewal
			slog.Warn("bbq: a subscription is interrupted, and tried again", "queue", s.request.GetQueue(), "error", own)
		}
		_ = sleep(s.ctx, pause.after(own))
	}
}

// await returns why a stream is over, or nil if it is time for the next one.
func (s *Subscription) await(current *reading, stopped bool) error {
	next := (<-chan struct{})(s.stopping)
	if stopped {
		next = s.leases.over()
	}
	select {
	case err := <-current.ended:
		return err
	case <-next:
		return nil
	}
}

func (s *Subscription) isStopped() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.stopped
}

// reading is a stream that is being read.
type reading struct {
	cancel context.CancelFunc
	// ended gets why it is over.
	ended chan error
}

func (r *reading) end() {
	if r != nil {
		r.cancel()
	}
}

// open opens a stream that has the messages of those before it.
func (s *Subscription) open(stopped bool) (*reading, error) {
	request := proto.CloneOf(s.request)
	request.Receipts = s.leases.receipts()
	request.Closing = stopped
	ctx, cancel := context.WithCancel(s.ctx)
	stream, err := s.client.Queues.Subscribe(ctx, request)
	if err != nil {
		cancel()
		return nil, err
	}
	// The server answers when the stream has its messages.
	if len(stream.ResponseHeader()) > 0 {
		s.wasOpen = true
	}
	opened := &reading{cancel: cancel, ended: make(chan error, 1)}
	s.tasks.Go(func() { opened.ended <- s.read(ctx, stream) })
	return opened, nil
}

// read takes what comes until the stream ends, and says why it did.
func (s *Subscription) read(ctx context.Context, stream *connect.ServerStreamForClient[bbqv1.SubscribeResponse]) error {
	defer func() { _ = stream.Close() }()
	for stream.Receive() {
		s.take(stream.Msg())
		for s.waiting() > s.readyMax && ctx.Err() == nil {
			select {
			case <-s.room:
			case <-ctx.Done():
			}
		}
	}
	if err := stream.Err(); err != nil {
		return err
	}
	return &Error{Code: connect.CodeUnavailable, Message: "the server ended the subscription"}
}

func (s *Subscription) take(response *bbqv1.SubscribeResponse) {
	s.leases.lose(lostReceipts(response.GetLost())...)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, wire := range response.GetDeliveries() {
		delivery := s.client.delivery(s.request.GetQueue(), wire, s.leases)
		delivery.subscription = s
		if s.stopped && delivery.Receipt != "" {
			continue
		}
		s.leases.hold(delivery, wire.GetLeaseRemaining().AsDuration())
		s.ready = append(s.ready, delivery)
	}
	if len(s.ready) > 0 {
		ring(s.news)
	}
}

func (s *Subscription) waiting() int {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return len(s.ready)
}
