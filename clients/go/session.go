package bbq

// A consumer's session on one queue: the Subscribe stream that brings messages, and the messages that the
// consumer holds. heartbeat.go settles and renews them. docs/reference/protocol.md specifies both.
//
// Invariants:
//   - A message starts only while the last renewal is known to be in effect.
//   - Only the server ends a lease. Nothing is cancelled because the server is out of reach.

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// answerTimeout is how long the server may take to answer a heartbeat, or to begin a stream.
	answerTimeout = 10 * time.Second
	// A stream that has lasted stableStream resets the backoff.
	stableStream = time.Second
	// An outage is logged once it has lasted outageWarning.
	outageWarning = 3 * time.Second
	// leaveTimeout is how long a leaving session tries to reach the server.
	leaveTimeout = 2 * time.Second

	working  = bbqv1.WorkerState_WORKER_STATE_WORKING
	draining = bbqv1.WorkerState_WORKER_STATE_DRAINING
	leaving  = bbqv1.WorkerState_WORKER_STATE_LEAVING
)

// errStreamUnanswered is the cause with which a session cancels a stream that has no first response.
var errStreamUnanswered = errors.New("the stream got no response")

// owner is the worker's queue or subscription that takes a session's messages. Its lock guards the session,
// and is held when its other methods are called.
type owner interface {
	sync.Locker
	// changed is called whenever a message may have become startable, or the session may have drained.
	changed()
	// busySlots counts this queue's running handlers that hold no lease.
	busySlots() uint32
	// fail reports the error that has ended the stream or the heartbeats for good. The owner then stops.
	fail(err error)
}

// sessionStream is one Subscribe call.
type sessionStream struct {
	cancel context.CancelCauseFunc
	// openedAt is when the first response arrived, or zero.
	openedAt     time.Time
	lastResponse uint64
}

// session's methods need the owner's lock, unless they say that they take it.
type session struct {
	client  *Client
	queue   string
	options consumerOptions
	owner   owner
	// ctx ends when the session has left.
	ctx    context.Context
	cancel context.CancelFunc
	// wake tells the heartbeat loop that a heartbeat is due.
	wake chan struct{}
	// These are closed when the two loops have returned.
	streamsEnded, heartbeatsEnded chan struct{}
	// obstacle is why the latest stream or heartbeat failed, or nil after an answer. It needs no lock.
	obstacle atomic.Pointer[Error]

	state bbqv1.WorkerState
	// stream is nil between two streams.
	stream    *sessionStream
	hasOpened bool

	// waiting has the messages that have not started, oldest first.
	waiting []*Delivery
	// started has the messages that have started and have no ack or nack, by receipt.
	started map[string]*Delivery
	// pending has the settlements that the server has not answered, oldest first.
	pending []*settlement
	// progressed has the messages whose latest progress is not sent.
	progressed          map[*Delivery]struct{}
	isProgressScheduled bool

	// validUntil is how long the leases of the waiting messages certainly last.
	validUntil                   time.Time
	heartbeatNumber              uint64
	isHeartbeatDue, isRenewalDue bool
	reportedBusySlots            uint32

	// acksMayWait is the flag of the latest deliveries. ackTimer is nil unless an ack is waiting for others.
	acksMayWait   bool
	ackTimer      *time.Timer
	lastSettledAt time.Time

	lastSentAt time.Time
	// allowsExtras is set while a regular heartbeat is on its first attempt, until an extra one fails.
	allowsExtras bool
	// extraTimer is nil unless an extra heartbeat is scheduled.
	extraTimer  *time.Timer
	extrasEnded sync.WaitGroup
}

// newSession opens the stream in the background. The caller holds the owner's lock, and must call leave.
func newSession(client *Client, queue string, options consumerOptions, owner owner) *session {
	s := &session{client: client, queue: queue, options: options, owner: owner,
		wake: make(chan struct{}, 1), streamsEnded: make(chan struct{}), heartbeatsEnded: make(chan struct{}),
		state: working, started: map[string]*Delivery{}, progressed: map[*Delivery]struct{}{}}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	go s.runStreams()
	go s.runHeartbeats()
	return s
}

// canStart reports whether a message is waiting and may start now.
func (s *session) canStart() bool {
	return len(s.waiting) > 0 && time.Now().Before(s.validUntil)
}

// take starts the oldest waiting message, and requires canStart. The owner must settle or release it.
func (s *session) take() *Delivery {
	job := s.waiting[0]
	s.waiting[0] = nil
	s.waiting = s.waiting[1:]
	job.hasCredit = true
	s.started[job.Receipt] = job
	return job
}

// release forgets a started message. Its lease is left to expire.
func (s *session) release(job *Delivery) {
	job.hasCredit = false
	delete(s.started, job.Receipt)
}

// settle queues a settlement for the next heartbeat. It reports false if it is too late for that. It takes
// the lock.
func (s *session) settle(job *Delivery, result *settlement) bool {
	s.owner.Lock()
	defer s.owner.Unlock()
	if s.state == leaving {
		return false
	}
	delete(s.started, job.Receipt)
	s.pending = append(s.pending, result)
	now := time.Now()
	isFrequent := now.Sub(s.lastSettledAt) < ackDelay
	s.lastSettledAt = now
	if result.disposition.ack && !result.isAwaited && isFrequent && s.acksMayWait && s.state == working {
		s.holdAcks()
	} else {
		s.sendSettlements()
	}
	return true
}

// endTransaction records the outcome of a transaction that acks a started message. It takes the lock.
func (s *session) endTransaction(job *Delivery, err error) {
	s.owner.Lock()
	defer s.owner.Unlock()
	if err == nil || errors.Is(err, ErrLeaseLost) {
		s.release(job)
	}
	s.owner.changed()
}

// drain stops new deliveries, and returns the waiting messages. The started ones keep their leases.
func (s *session) drain() {
	s.state = draining
	s.returnWaiting()
	s.requestHeartbeat()
}

// isDrained reports whether leaving now would lose no result.
func (s *session) isDrained() bool {
	if slices.ContainsFunc(s.pending, (*settlement).isResult) {
		return false
	}
	for _, job := range s.started {
		// A transaction is acking it.
		if job.Settled() {
			return false
		}
	}
	return true
}

// leave ends a draining session. The server requeues its unsettled messages without counting an attempt. It
// takes the lock.
func (s *session) leave() {
	s.owner.Lock()
	s.state = leaving
	for _, job := range s.started {
		job.markLost(errLeft)
	}
	if s.stream != nil && s.stream.openedAt.IsZero() {
		// It could arrive after the last heartbeat, and begin the session again.
		s.stream.cancel(nil)
	}
	hasOpened := s.hasOpened
	s.requestHeartbeat()
	s.owner.Unlock()
	if hasOpened {
		waitAll(leaveTimeout, s.heartbeatsEnded)
	}
	// Only now, because to the server a cancelled stream looks like a crash.
	s.cancel()
	<-s.heartbeatsEnded
	s.extrasEnded.Wait()
	<-s.streamsEnded

	s.owner.Lock()
	results := slices.DeleteFunc(s.pending, func(one *settlement) bool { return !one.isResult() })
	s.pending, s.waiting = nil, nil
	s.owner.Unlock()
	for _, result := range results {
		result.finish(errUnconfirmed)
	}
	if len(results) > 0 {
		s.client.telemetry.logger().Warn(
			"bbq: results were not confirmed before the stop, so their messages may run again",
			"queue", s.queue, "count", len(results))
	}
}

// runStreams opens the stream again and again, until the session leaves or the error is final. It takes the
// lock.
func (s *session) runStreams() {
	defer close(s.streamsEnded)
	var retries backoff
	logger := s.client.telemetry.logger
	outageSince, hasWarned := time.Now(), false
	onOpen := func() {
		s.obstacle.Store(nil)
		if hasWarned {
			// A warning, so that every log that shows the outage also shows its end.
			logger().Warn("bbq: subscription restored", "queue", s.queue)
			outageSince, hasWarned = time.Now(), false
		}
	}
	for {
		started := time.Now()
		s.owner.Lock()
		if s.state == leaving {
			s.owner.Unlock()
			return
		}
		ctx, cancel := context.WithCancelCause(s.ctx)
		stream := &sessionStream{cancel: cancel}
		request := s.subscribeRequest()
		s.stream = stream
		s.owner.Unlock()

		failure := s.read(ctx, stream, request, onOpen)
		cancel(nil)
		s.obstacle.Store(failure)
		awaitsRenewal := s.client.connection.credentials.awaitsRenewal(failure)

		s.owner.Lock()
		s.stream = nil
		// The next stream does not list them, so the server requeues them.
		s.waiting = nil
		isFinal := !awaitsRenewal && (failure.kind == final || (failure.kind == misconfigured && !s.hasOpened))
		if isFinal {
			s.fail(failure)
		}
		isOver := isFinal || s.state == leaving
		s.owner.changed()
		s.owner.Unlock()
		if isOver {
			return
		}

		if !stream.openedAt.IsZero() && time.Since(stream.openedAt) >= stableStream {
			retries, outageSince = backoff{}, time.Now()
		}
		if !hasWarned && !awaitsRenewal && time.Since(outageSince) >= outageWarning {
			hasWarned = true
			logger().Warn("bbq: subscription interrupted, reconnecting", "queue", s.queue, "error", failure)
		}
		s.client.connection.pause(s.ctx, retries.next(failure, started))
	}
}

func (s *session) subscribeRequest() *bbqv1.SubscribeRequest {
	var receipts []string
	for receipt := range s.started {
		receipts = append(receipts, receipt)
	}
	for _, one := range s.pending {
		receipts = append(receipts, one.receipt)
	}
	return &bbqv1.SubscribeRequest{
		Queue:            s.queue,
		Session:          s.options.sessionID,
		Status:           s.status(s.state),
		Receipts:         receipts[:min(len(receipts), receiptsMax)],
		Concurrency:      s.options.concurrency,
		MaxInFlight:      s.options.inFlight,
		MaxPrefetch:      s.options.prefetch,
		MaxInFlightBytes: s.options.inFlightBytes,
		LeaseDuration:    duration(s.options.lease),
		ConsumerName:     s.options.consumerName(),
	}
}

// read reads one stream to its end, and returns why it ended. It calls onOpen at the first response. It takes
// the lock.
func (s *session) read(
	ctx context.Context, stream *sessionStream, request *bbqv1.SubscribeRequest, onOpen func(),
) *Error {
	timeout := time.AfterFunc(answerTimeout, func() { stream.cancel(errStreamUnanswered) })
	defer timeout.Stop()
	responses, err := s.client.sessions.Subscribe(ctx, request)
	if err == nil {
		for isFirst := true; ; isFirst = false {
			var response *bbqv1.SubscribeResponse
			if response, err = responses.Receive(); err != nil {
				break
			}
			if isFirst {
				timeout.Stop()
				onOpen()
			}
			s.owner.Lock()
			s.receive(stream, response)
			s.owner.Unlock()
		}
		_ = responses.Close()
	}
	switch {
	case ctx.Err() != nil:
		return transportFailure(serverDown, "no answer within "+answerTimeout.String(), err)
	case err == io.EOF:
		return transportFailure(serverDown, "the server ended the subscription", nil)
	default:
		return callError(s.client.connection.configured[0], err)
	}
}

func (s *session) receive(stream *sessionStream, response *bbqv1.SubscribeResponse) {
	if stream.openedAt.IsZero() {
		stream.openedAt = time.Now()
		s.hasOpened = true
		s.requestRenewal()
	}
	stream.lastResponse = max(stream.lastResponse, response.GetNumber())
	if len(response.GetDeliveries()) > 0 {
		s.acksMayWait = response.GetAcksMayWait()
		if s.ackTimer != nil && !s.acksMayWait {
			s.sendSettlements()
		}
	}
	for _, wire := range response.GetDeliveries() {
		s.waiting = append(s.waiting, s.client.delivery(s.queue, wire, s))
	}
	for _, failure := range response.GetLost() {
		if failure.GetReason() == bbqv1.ReceiptFailureReason_RECEIPT_FAILURE_REASON_EXPIRED {
			// A renewal restores the lease, unless another consumer has got the message.
			s.validUntil = time.Time{}
			s.requestRenewal()
		} else {
			s.lose(receiptError(failure))
		}
	}
	s.requestCancels(response.GetCancelled())
	if response.GetRecall() || s.state != working {
		s.returnWaiting()
	}
	s.owner.changed()
}

// lose gives up a message whose lease the server has ended.
func (s *session) lose(failure *ReceiptError) {
	if job := s.started[failure.Receipt]; job != nil {
		s.release(job)
		job.markLost(failure)
		return
	}
	if s.removeWaiting(failure.Receipt) && (failure.Reason == "EXPIRED" || failure.Reason == "TIMED_OUT") {
		// This refunds the attempt, unless another consumer has the message by now.
		s.returnUnstarted(failure.Receipt)
	}
}

// requestCancels tells the handlers of started messages, and returns waiting ones.
func (s *session) requestCancels(receipts []string) {
	for _, receipt := range receipts {
		if job := s.started[receipt]; job != nil {
			job.requestCancel()
		} else if s.removeWaiting(receipt) {
			s.returnUnstarted(receipt)
		}
	}
}

// removeWaiting reports whether the message was waiting.
func (s *session) removeWaiting(receipt string) bool {
	i := slices.IndexFunc(s.waiting, func(job *Delivery) bool { return job.Receipt == receipt })
	if i >= 0 {
		s.waiting = slices.Delete(s.waiting, i, i+1)
	}
	return i >= 0
}

func (s *session) returnWaiting() {
	for _, job := range s.waiting {
		s.returnUnstarted(job.Receipt)
	}
	s.waiting = nil
}

func (s *session) returnUnstarted(receipt string) {
	// Leaving has the same effect.
	if s.state != leaving {
		unstarted := disposition{action: bbqv1.NackAction_NACK_ACTION_UNSTARTED}
		s.pending = append(s.pending, &settlement{receipt: receipt, disposition: unstarted})
		s.requestHeartbeat()
	}
}

// fail does not turn a stop that has been requested into a failure.
func (s *session) fail(failure *Error) {
	if s.state == working {
		s.owner.fail(failure)
	}
}
