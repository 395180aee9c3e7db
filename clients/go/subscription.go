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

// A stream that lasted this long resets the reconnect backoff.
const stableAfter = 10 * time.Second

// inFlightDefault is the server's default for MaxInFlight.
const inFlightDefault = 100

// Subscription is a stream of deliveries. It lasts until it is closed, its context ends or a permanent error
// occurs.
//
// After a transient failure it opens a new stream, and keeps the leases of the messages that the application
// has taken. Messages that were only buffered return to the queue.
type Subscription struct {
	client  *Client
	request *bbqv1.SubscribeRequest
	leases  *leases
	// Cancelling ctx cancels the stream.
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup
	// readyMax is the number of buffered deliveries above which the stream is not read.
	readyMax int
	// wasOpen is set once the server has accepted a stream. Only the goroutine of streamLoop uses it.
	wasOpen bool

	mutex sync.Mutex
	ready []*Delivery
	// pauses is the number of in-flight settlements that block ready; see pause.
	pauses atomic.Int64
	// readable is signalled when a delivery may be available.
	readable chan struct{}
	// writable is signalled when ready may have space again.
	writable chan struct{}
	// stopping is closed by stop.
	stopping chan struct{}
	stopped  bool
	// emptied is closed when the server has requeued all deliveries that the application never took.
	emptied chan struct{}
	// ended is closed after err was set.
	ended chan struct{}
	err   error
}

// Subscribe opens a subscription. If ctx ends, the server immediately requeues its unsettled messages. If the
// server rejects the subscription, [Subscription.Next] returns that error.
func (c *Client) Subscribe(ctx context.Context, queue string, options ...SubscribeOption) *Subscription {
	opts := consumerOptions{concurrency: 1}
	for _, option := range options {
		option.apply(&opts)
	}
	return c.subscribe(ctx, queue, opts)
}

func (c *Client) subscribe(ctx context.Context, queue string, opts consumerOptions) *Subscription {
	ctx, cancel := context.WithCancel(ctx)
	subscription := &Subscription{
		client:   c,
		request:  opts.subscribe(queue),
		leases:   newLeases(c, queue, opts.lease),
		ctx:      ctx,
		cancel:   cancel,
		readyMax: inFlightDefault,
		readable: make(chan struct{}, 1),
		writable: make(chan struct{}, 1),
		stopping: make(chan struct{}),
		emptied:  make(chan struct{}),
		ended:    make(chan struct{}),
	}
	if opts.inFlight > 0 {
		subscription.readyMax = int(opts.inFlight)
	}
	c.subscriptions.Store(subscription, nil)
	subscription.tasks.Go(func() { subscription.leases.extendLoop(ctx) })
	// A client that is closed ends it too.
	stop := context.AfterFunc(c.ctx, cancel)
	subscription.tasks.Go(func() {
		defer stop()
		subscription.run()
	})
	return subscription
}

// Next waits for a delivery. After Close, or the end of the subscription's context, its error wraps
// [ErrClosed].
func (s *Subscription) Next(ctx context.Context) (*Delivery, error) {
	delivery, err := s.next(ctx)
	if err == nil {
		_, span := startDeliverySpan(ctx, trace.SpanKindClient, "receive", "receive", delivery)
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
		case <-s.readable:
		case <-s.stopping:
			return nil, errSubscriptionClosed
		case <-s.ended:
			return nil, s.err
		case <-ctx.Done():
			return nil, toError(ctx, ctx.Err())
		}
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

// Close stops receiving, returns the buffered messages to the queue, and waits up to a second for pending
// settlements. Messages that the application has taken stay leased until it settles them or closes the
// client.
func (s *Subscription) Close() {
	s.stop()
	waitAll(closeSettlements, s.emptied, s.client.settler(s.request.GetQueue()).flushed())
}

// stop stops receiving and nacks the buffered messages. Those of an [AtMostOnce] queue cannot be returned, so
// they stay available to Next.
func (s *Subscription) stop() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.stopped {
		return
	}
	s.stopped = true
	close(s.stopping)
	for _, receipt := range s.dropReady() {
		item := tracedSettlement{settlement: settlement{receipt, disposition{unstarted: true}}}
		s.client.settler(s.request.GetQueue()).put(item, func(outcome[struct{}]) {})
	}
	if !s.leases.wasUsed() {
		s.cancel()
	}
}

// end cancels the stream, which makes the server requeue the unsettled messages.
func (s *Subscription) end() {
	s.cancel()
	s.tasks.Wait()
}

// dropReady removes the buffered deliveries that have a lease, and returns their receipts.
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
			notify(s.readable)
		}
		if len(s.ready) <= s.readyMax {
			notify(s.writable)
		}
		if s.leases.isValid(delivery.Receipt) {
			return delivery
		}
	}
	return nil
}

// pause withholds deliveries until resume is called, once a settlement has completed. If the next message
// crashed the process first, the finished one would be charged another attempt.
func (s *Subscription) pause() (resume func()) {
	s.pauses.Add(1)
	return func() {
		s.pauses.Add(-1)
		notify(s.readable)
	}
}

// notify signals a channel of capacity one without blocking.
func notify(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

func (s *Subscription) run() {
	s.err = s.streamLoop()
	s.client.subscriptions.Delete(s)
	s.cancel()
	close(s.ended)
	s.leases.markLost(s.leases.receipts()...)
}

// streamLoop keeps a stream open until the subscription ends, and returns the reason.
//
// On a stop, it opens a final stream with Closing set, which takes over the application's leases before the
// previous stream is cancelled. The server then requeues the messages in transit without counting an attempt,
// and sends no more.
func (s *Subscription) streamLoop() error {
	var previous *activeStream
	defer func() { previous.end() }()
	var emptied sync.Once
	defer emptied.Do(func() { close(s.emptied) })
	pause, failures, warnedOfCertificate := newBackoff(), 0, false
	for {
		opened, stopped := time.Now(), s.isStopped()
		current, err := s.open(stopped)
		if err == nil {
			previous.end()
			previous = nil
			if stopped {
				emptied.Do(func() { close(s.emptied) })
			}
			err = s.await(current, stopped)
			if err == nil && !stopped {
				previous = current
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
		failure := toError(s.ctx, err)
		// An expired client certificate may be about to be replaced on disk, so keep retrying.
		awaitsRenewal := s.wasOpen && isClientCertificateError(failure.cause)
		if failure.endsSubscription() && !awaitsRenewal {
			return failure
		}
		if stopped && s.leases.isEmpty() {
			return errSubscriptionClosed
		}
		s.mutex.Lock()
		s.dropReady()
		s.mutex.Unlock()
		if time.Since(opened) >= stableAfter {
			pause, failures, warnedOfCertificate = newBackoff(), 0, false
		}
		if failures++; failures == 2 || (awaitsRenewal && !warnedOfCertificate) {
			warnedOfCertificate = awaitsRenewal
			slog.Warn("bbq: subscription interrupted, reconnecting",
				"queue", s.request.GetQueue(), "error", failure)
		}
		_ = sleep(s.ctx, pause.after(failure))
	}
}

// await returns the error that ended the stream, or nil when the subscription stops or, once stopped, has no
// lease left.
func (s *Subscription) await(current *activeStream, stopped bool) error {
	next := (<-chan struct{})(s.stopping)
	if stopped {
		next = s.leases.whenEmpty()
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

// activeStream is a Subscribe call that a goroutine is reading.
type activeStream struct {
	cancel context.CancelFunc
	// ended receives the error that ended the stream.
	ended chan error
}

func (r *activeStream) end() {
	if r != nil {
		r.cancel()
	}
}

// open opens a stream that takes over the leases of the previous ones.
func (s *Subscription) open(stopped bool) (*activeStream, error) {
	request := proto.CloneOf(s.request)
	request.Receipts = s.leases.receipts()
	request.Closing = stopped
	ctx, cancel := context.WithCancel(s.ctx)
	stream, err := s.client.Queues.Subscribe(ctx, request)
	if err != nil {
		cancel()
		return nil, err
	}
	// The server sends the headers once the stream has taken over the leases.
	if len(stream.ResponseHeader()) > 0 {
		s.wasOpen = true
	}
	opened := &activeStream{cancel: cancel, ended: make(chan error, 1)}
	s.tasks.Go(func() { opened.ended <- s.read(ctx, stream) })
	return opened, nil
}

// read buffers deliveries until the stream ends, and returns the reason.
func (s *Subscription) read(
	ctx context.Context, stream *connect.ServerStreamForClient[bbqv1.SubscribeResponse],
) error {
	defer func() { _ = stream.Close() }()
	for stream.Receive() {
		s.take(stream.Msg())
		for s.waiting() > s.readyMax && ctx.Err() == nil {
			select {
			case <-s.writable:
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
	s.leases.markLost(lostReceipts(response.GetLost())...)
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
		notify(s.readable)
	}
}

func (s *Subscription) waiting() int {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return len(s.ready)
}
