package bbq

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// inFlightDefault is the server's default for MaxInFlight.
	inFlightDefault = 100
	// reconnectWindow is how long the server waits for a session after it has seen its connection close.
	reconnectWindow = 3 * time.Second
	// urgentBackoffMax bounds the delay between attempts to resubscribe while leases are at stake.
	urgentBackoffMax = 400 * time.Millisecond
)

var errStreamEnded = &Error{Code: connect.CodeUnavailable, Message: "the server ended the subscription"}

// Subscription is a stream of deliveries. It lasts until it is closed, its context ends or a permanent error
// occurs. Its leases belong to a session, so after a transient failure it opens a new stream and keeps them.
type Subscription struct {
	client  *Client
	request *bbqv1.SubscribeRequest
	leases  *leases
	// closed ends with the application's context or on Close. From then on, nothing is passed on.
	closed     context.Context
	markClosed context.CancelFunc
	// Cancelling ctx makes the subscription leave its session.
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup
	// readyMax is the number of buffered deliveries above which the stream is not read. The prefetch comes on
	// top, but only for leased ones.
	readyMax int
	// waitMax is the prefetchWait of this subscription.
	waitMax time.Duration
	// unreachable is set while the latest attempt to open a stream has failed.
	unreachable atomic.Bool
	// failure is the permanent error that ended the subscription, if any.
	failure atomic.Pointer[Error]
	// stopping ends with ctx or on drain. From then on, no leased message is accepted or passed on.
	stopping context.Context
	// drain returns the buffered messages to the queue, but keeps the leases of the taken ones.
	drain context.CancelFunc
	// ended is closed when the session is over and all goroutines have ended.
	ended chan struct{}
	// detached is closed when Close should return although the session still waits for settlements.
	detached chan struct{}
	// abandoned ends when the client closes, and with it that wait.
	abandoned     context.Context
	markAbandoned context.CancelFunc
	// hasLeased and hasAtMostOnce are set once such a message has arrived.
	hasLeased, hasAtMostOnce atomic.Bool
	// streamsRead is closed when all streams so far have been read to their end. Only open replaces it.
	streamsRead chan struct{}

	mutex sync.Mutex
	ready []*Delivery
	// readyAtMostOnce counts the deliveries in ready that have no lease.
	readyAtMostOnce int
	// overdue is the timer of returnOverdue, or nil.
	overdue *time.Timer
	// generation counts the streams. Only the latest one may add leases.
	generation int
	// confirmed is the latest generation known to have taken over the session, which ends the earlier ones.
	confirmed int
	// readable is signalled when a delivery may be available, and writable when ready may have space again.
	readable, writable chan struct{}
}

// Subscribe opens a subscription. The end of ctx closes it. If the server rejects the subscription,
// [Subscription.Next] returns that error.
func (c *Client) Subscribe(ctx context.Context, queue string, options ...SubscribeOption) *Subscription {
	opts := consumerOptions{concurrency: 1}
	for _, option := range options {
		option.apply(&opts)
	}
	return c.subscribe(ctx, queue, opts)
}

func (c *Client) subscribe(ctx context.Context, queue string, opts consumerOptions) *Subscription {
	s := &Subscription{
		client:   c,
		request:  opts.subscribe(queue),
		readyMax: inFlightDefault,
		waitMax:  prefetchWait,
		readable: make(chan struct{}, 1),
		writable: make(chan struct{}, 1),
		ended:    make(chan struct{}),
		detached: make(chan struct{}),
	}
	s.leases = newLeases(c, queue, s.readable)
	if opts.inFlight > 0 {
		s.readyMax = int(opts.inFlight)
	}
	s.streamsRead = make(chan struct{})
	close(s.streamsRead)
	s.closed, s.markClosed = context.WithCancel(ctx)
	s.ctx, s.cancel = context.WithCancel(s.closed)
	s.stopping, s.drain = context.WithCancel(s.ctx)
	s.abandoned, s.markAbandoned = context.WithCancel(context.Background())
	c.subscriptions.Store(s, nil)
	go s.run()
	return s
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
	for stop, isOver := s.stopping.Done(), false; ; {
		if delivery := s.pop(); delivery != nil {
			return delivery, nil
		}
		if isOver {
			if failure := s.failure.Load(); failure != nil {
				return nil, failure
			}
			return nil, errSubscriptionClosed
		}
		select {
		case <-s.readable:
		case <-stop:
			// After a drain, at-most-once messages may arrive until the session is over.
			isOver = stop == s.ended || s.hasLeased.Load() || s.closed.Err() != nil || s.failure.Load() != nil
			stop = s.ended
		case <-ctx.Done():
			return nil, toError(ctx, ctx.Err())
		}
	}
}

// pop returns the next buffered delivery that may be started, or nil. Those of an [AtMostOnce] queue cannot
// be returned to it, so they stay available after a drain or a failure.
func (s *Subscription) pop() *Delivery {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for len(s.ready) > 0 && s.closed.Err() == nil {
		delivery := s.ready[0]
		taken, stale := delivery.Receipt == "", false
		if !taken && s.stopping.Err() == nil {
			if taken, stale = s.leases.take(delivery.Receipt); stale {
				return nil
			}
		}
		if s.ready = s.ready[1:]; delivery.Receipt == "" {
			s.readyAtMostOnce--
		}
		if len(s.ready) > 0 {
			notify(s.readable)
		}
		if !s.isFull() {
			notify(s.writable)
		}
		if taken {
			return delivery
		}
	}
	return nil
}

// isFull reports whether the stream should pause. The caller holds the mutex.
func (s *Subscription) isFull() bool {
	return s.readyAtMostOnce > s.readyMax || len(s.ready) > s.readyMax+int(s.request.GetMaxPrefetch())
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
// counting their attempt. It waits up to 2 s for each of the two steps. An ack or nack that is still pending
// then keeps its lease, and is retried until the client is closed. Messages of an [AtMostOnce] queue that
// have arrived but were not taken are discarded, and their count is logged.
//
// If a panic runs it, as in `defer subscription.Close()`, it first nacks the unsettled messages that the
// application has taken, so that a poison message uses up its attempts. The panic then continues.
func (s *Subscription) Close() {
	if value := recover(); value != nil {
		defer panic(value)
		s.nackTaken(newPanicError(value))
	}
	s.markClosed()
	select {
	case <-s.ended:
	case <-s.detached:
	}
	s.discard()
}

// abandon is Close for a client that is closing: the session ends even if settlements are still pending.
func (s *Subscription) abandon() {
	s.markAbandoned()
	s.Close()
	<-s.ended
}

// discard empties the buffer, and warns of the messages that the queue no longer has.
func (s *Subscription) discard() {
	s.mutex.Lock()
	discarded := slices.DeleteFunc(s.ready, func(delivery *Delivery) bool { return delivery.Receipt != "" })
	s.ready, s.readyAtMostOnce = nil, 0
	s.mutex.Unlock()
	if len(discarded) > 0 {
		slog.Warn("bbq: at-most-once messages were received but not handled before the stop, and are lost",
			"queue", s.request.GetQueue(), "count", len(discarded))
	}
}

func (s *Subscription) nackTaken(panicked *PanicError) {
	failed := disposition{reason: newReport(panicked).reason()}
	for _, delivery := range s.leases.releaseBuffered() {
		delivery.startSettlement(s.ctx, failed, nil)
	}
}

// notify signals a channel of capacity one without blocking.
func notify(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

// run is the life of the session. The last stream stays open until the session is left, because the server
// takes a session that just disappears for a crash.
func (s *Subscription) run() {
	calls, cancelCalls := context.WithCancel(context.WithoutCancel(s.ctx))
	loopEnded := make(chan struct{})
	s.tasks.Go(func() { s.leases.run(calls) })
	s.tasks.Go(func() {
		defer close(loopEnded)
		s.failure.Store(s.streamLoop(calls, s.ctx))
		s.cancel()
	})
	<-s.ctx.Done()
	waitAll(closeSettlements, s.client.settler(s.request.GetQueue()).flushed())
	lastLoopEnded := s.awaitSettlements(calls, loopEnded)
	if !s.unreachable.Load() {
		timeout := time.AfterFunc(closeTimeout, cancelCalls)
		// A stream that is still being opened could overtake the last one, and get new messages.
		<-lastLoopEnded
		if s.leave(calls) && !s.hasLeased.Load() {
			// Read the earlier streams to their end. A stopping worker has its grace period for that.
			if s.hasAtMostOnce.Load() && s.closed.Err() == nil && timeout.Stop() {
				defer context.AfterFunc(s.closed, func() { timeout.Reset(closeTimeout) })()
			}
			<-s.streamsRead
		}
		timeout.Stop()
	}
	cancelCalls()
	s.tasks.Wait()
	if s.closed.Err() != nil {
		s.discard()
	}
	s.client.subscriptions.Delete(s)
	close(s.ended)
}

// awaitSettlements gives up all leases but those with a pending settlement, and keeps a stream open for these
// until each has an outcome. If the session ended first, their finished jobs would be redelivered. It returns
// a channel that is closed when no streamLoop runs any more.
func (s *Subscription) awaitSettlements(calls context.Context, loopEnded <-chan struct{}) <-chan struct{} {
	var pending []*settleResult
	for _, delivery := range s.takenAtStop() {
		delivery.markLost(errLeft)
		if settlement := delivery.settlement(); settlement != nil {
			pending = append(pending, settlement)
		} else {
			s.leases.release(delivery.Receipt)
		}
	}
	if len(pending) == 0 || s.abandoned.Err() != nil {
		return loopEnded
	}
	time.AfterFunc(closeSettlements, func() { close(s.detached) })
	waiting, stopWaiting := context.WithCancel(calls)
	defer stopWaiting()
	lastLoopEnded := make(chan struct{})
	s.tasks.Go(func() {
		defer close(lastLoopEnded)
		<-loopEnded
		// The settlements report their own failures.
		_ = s.streamLoop(calls, waiting)
	})
	for _, settlement := range pending {
		select {
		case <-settlement.done:
		case <-s.abandoned.Done():
		}
	}
	return lastLoopEnded
}

// takenAtStop gives up the buffered messages and returns the others. The lock waits for a concurrent pop or
// buffer that has not seen the stop.
func (s *Subscription) takenAtStop() []*Delivery {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.leases.releaseBuffered()
}

// leave ends the session, and reports whether it did. It tries twice, because the first call may only find
// that the connection is lost.
func (s *Subscription) leave(ctx context.Context) bool {
	request := proto.CloneOf(s.request)
	request.Closing = true
	for range 2 {
		generation := s.nextGeneration()
		if errors.Is(<-s.open(ctx, request, generation).ended, errStreamEnded) {
			s.confirm(generation)
			return true
		}
	}
	return false
}

// streamLoop keeps a stream open until wanted ends or the stopping subscription needs none, or returns a
// permanent error. On a drain it opens a stream with Closing set, which keeps the listed leases and gets no
// new messages.
func (s *Subscription) streamLoop(ctx, wanted context.Context) *Error {
	pause, brokeAt, hasWarned, awaitsRenewal := newBackoff(), time.Time{}, false, false
	for wanted.Err() == nil {
		request, stop := proto.CloneOf(s.request), s.stopping.Done()
		if s.stopping.Err() != nil {
			s.takenAtStop()
			request.Closing, stop = true, wanted.Done()
		}
		generation, sent := s.nextGeneration(), time.Now()
		request.Receipts = s.leases.receipts()
		if request.GetClosing() && len(request.GetReceipts()) == 0 {
			return nil
		}
		stream := s.open(ctx, request, generation)
		s.unreachable.Store(!stream.isOpen)
		// Over HTTP/3, another rejection of the credentials would look open at first.
		if stream.isOpen && !awaitsRenewal {
			s.leases.resumed(request.GetReceipts(), sent)
		}
		err := stream.wait(stop)
		if err == nil {
			continue
		}
		failure := toError(ctx, err)
		if wanted.Err() != nil || errors.Is(failure, ErrClosed) {
			return nil
		}
		awaitsRenewal = s.client.connection.credentials.awaitsRenewal(failure)
		switch {
		case awaitsRenewal:
		case failure.endsSubscription():
			return failure
		case stream.isOpen:
			pause, brokeAt, hasWarned = newBackoff(), time.Now(), false
		case !hasWarned:
			hasWarned = true
			slog.Warn("bbq: subscription interrupted, reconnecting",
				"queue", s.request.GetQueue(), "error", failure)
		}
		// After an outage, the server sees the old connection close only when the network is back. So the
		// window may open at any time while there are leases.
		if time.Since(brokeAt) < reconnectWindow || len(request.GetReceipts()) > 0 {
			pause.bound = min(pause.bound, urgentBackoffMax)
		}
		waitAll(pause.after(failure), stop)
	}
	return nil
}

// nextGeneration makes the earlier streams drop their leased deliveries. The next stream does not list those,
// so the server requeues them in order and without counting an attempt.
func (s *Subscription) nextGeneration() int {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.generation++
	return s.generation
}

// confirm records that the server has ended the streams before this generation.
func (s *Subscription) confirm(generation int) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if generation > s.confirmed {
		s.confirmed = generation
		notify(s.writable)
	}
}

// subscribeCall is one stream of a subscription.
type subscribeCall struct {
	attempt    *attempt
	generation int
	// earlierRead is closed when the earlier streams have been read to their end.
	earlierRead <-chan struct{}
	// isOpen is set if the server has accepted the stream.
	isOpen bool
	// ended receives the error that ends it.
	ended chan error
}

// wait returns the error that ends the stream, or nil if it should be replaced while it is still open.
func (c subscribeCall) wait(stop <-chan struct{}) error {
	var superseded <-chan struct{}
	if c.isOpen {
		superseded = c.attempt.link.Load().superseded
	}
	var poll <-chan time.Time
	for messages := uint64(0); ; {
		select {
		case err := <-c.ended:
			return err
		case <-stop:
			return nil
		case <-superseded:
			superseded, messages = nil, c.attempt.messages.Load()
		case <-poll:
		}
		// Moving in the middle of a large delivery would transfer it twice.
		if !c.attempt.isReceiving.Load() || c.attempt.messages.Load() > messages {
			return nil
		}
		poll = time.After(watchInterval)
	}
}

// open starts a stream, and waits for the server to accept or reject it.
func (s *Subscription) open(
	ctx context.Context, request *bbqv1.SubscribeRequest, generation int,
) subscribeCall {
	ctx, attempt := withAttempt(ctx)
	call := subscribeCall{attempt: attempt, generation: generation, earlierRead: s.streamsRead,
		ended: make(chan error, 1)}
	stream, err := s.client.Queues.Subscribe(ctx, request)
	if err != nil {
		call.ended <- err
		return call
	}
	// The server sends the headers once the stream has taken over the leases. A refusal is a trailers-only
	// response, whose status is among the headers.
	header := stream.ResponseHeader()
	if call.isOpen = len(header) > 0 && header.Get("Grpc-Status") == ""; !call.isOpen {
		call.ended <- s.read(ctx, stream, call)
		return call
	}
	credentials := s.client.connection.credentials
	credentials.openStreams.Add(1)
	read := make(chan struct{})
	s.streamsRead = read
	s.tasks.Go(func() {
		defer close(read)
		err := s.read(ctx, stream, call)
		if CodeOf(err) != connect.CodeUnauthenticated {
			credentials.observe(nil)
		}
		credentials.openStreams.Add(-1)
		call.ended <- err
		<-call.earlierRead
	})
	return call
}

// read buffers deliveries until the stream ends, and returns the reason.
func (s *Subscription) read(
	ctx context.Context, stream *connect.ServerStreamForClient[bbqv1.SubscribeResponse], call subscribeCall,
) error {
	defer func() { _ = stream.Close() }()
	for stream.Receive() {
		s.confirm(call.generation)
		if s.hasAtMostOnce.Load() {
			// The messages of earlier streams are not sent again, and come first.
			<-call.earlierRead
		}
		if s.buffer(stream.Msg(), call.generation); s.hasAtMostOnce.Load() {
			call.attempt.link.Load().backlog.Store(backlogSamples)
		}
		s.awaitSpace(ctx, call)
	}
	err := stream.Err()
	if err == nil {
		return errStreamEnded
	}
	if failure := toError(ctx, err); call.isOpen && failure.Reason == "" && s.hasAtMostOnce.Load() {
		slog.Warn("bbq: a stream broke, so any at-most-once messages that were in transit are lost",
			"queue", s.request.GetQueue(), "error", failure)
	}
	return err
}

// awaitSpace pauses a stream while the buffer is full. The rest of a replaced stream, or of one on a failing
// link, is read at once: flow control bounds it, and it would be lost with the link.
func (s *Subscription) awaitSpace(ctx context.Context, call subscribeCall) {
	link := call.attempt.link.Load()
	mustWait := func() bool {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		return s.isFull() && call.generation >= s.confirmed && !link.isFailing()
	}
	if !mustWait() {
		return
	}
	link.paused.Add(1)
	defer link.paused.Add(-1)
	defer link.backlog.Store(backlogSamples)
	for ctx.Err() == nil && mustWait() {
		select {
		case <-s.writable:
		case <-time.After(watchInterval):
		case <-ctx.Done():
		}
	}
}

func (s *Subscription) buffer(response *bbqv1.SubscribeResponse, generation int) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	now := time.Now()
	for _, wire := range response.GetDeliveries() {
		delivery := s.client.delivery(s.request.GetQueue(), wire, s.leases)
		if delivery.Receipt == "" {
			s.hasAtMostOnce.Store(true)
			s.readyAtMostOnce++
		} else {
			s.hasLeased.Store(true)
			if s.stopping.Err() != nil || generation != s.generation {
				continue
			}
			delivery.bufferedAt = now
			s.leases.hold(delivery, wire)
			s.watchBuffer(s.waitMax)
		}
		s.ready = append(s.ready, delivery)
	}
	for _, failure := range response.GetLost() {
		s.leases.lose(receiptError(failure))
	}
	if s.isFull() {
		s.ready = slices.DeleteFunc(s.ready, (*Delivery).Lost)
	}
	notify(s.readable)
}
