package bbq

// A session's heartbeats, which settle its messages, renew their leases and say how much more it can take.
//
// Invariants:
//   - One regular heartbeat is in flight, and none before the first response of the first stream. Extra
//     heartbeats beside it carry only settlements and the status.
//   - A settlement is in one heartbeat at a time. It stays pending until a heartbeat with it is answered, or
//     the session has left.
//   - A receipt whose settlement is pending is not renewed, so a failure is about one or the other.

import (
	"context"
	"runtime"
	"slices"
	"time"

	"go.opentelemetry.io/otel/trace"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// These keep a heartbeat below 1 MiB, which is nginx's default limit.
const (
	settlementsMax = 5_000
	nackGroupsMax  = 250
	// A heartbeat takes no further result, or progress, once it has this many bytes of them.
	heartbeatResultBytes   = 128 << 10
	heartbeatProgressBytes = 64 << 10
)

const (
	// extraInterval is the least time from any heartbeat to an extra one.
	extraInterval = 2 * time.Millisecond
	// extraPendingMax limits extra heartbeats. A consumer with more pending settlements is busy, and saves CPU
	// time with full heartbeats.
	extraPendingMax = 32
)

// ackDelay is how long an ack waits for others, while the server allows that and settlements are this frequent.
const ackDelay = 10 * time.Millisecond

// progressDelay is how long a progress waits for later ones.
const progressDelay = 100 * time.Millisecond

// heartbeat is a request, and what is needed to apply its answer.
type heartbeat struct {
	request     *bbqv1.HeartbeatRequest
	sentAt      time.Time
	settlements []*settlement
	// stream is the one that was open when the request was made, or nil.
	stream *sessionStream
}

func (s *session) requestHeartbeat() {
	s.isHeartbeatDue = true
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendSettlements has the unsent settlements sent as soon as possible.
func (s *session) sendSettlements() {
	s.requestHeartbeat()
	s.scheduleExtra()
}

// holdAcks sends the unsent acks after ackDelay, unless another heartbeat takes them along.
func (s *session) holdAcks() {
	if s.ackTimer != nil {
		return
	}
	s.ackTimer = time.AfterFunc(ackDelay, func() {
		s.owner.Lock()
		defer s.owner.Unlock()
		if s.ackTimer != nil {
			s.sendSettlements()
		}
	})
}

func (s *session) requestRenewal() {
	s.isRenewalDue = true
	s.requestHeartbeat()
}

// reportFreedSlot is called when a handler has returned. The server sends nothing for a slot that it believes
// to be busy.
func (s *session) reportFreedSlot() {
	if s.reportedBusySlots > 0 {
		s.reportBusySlots()
	}
}

// reportBusySlots sends a heartbeat if the owner's busy slots have changed since the last one.
func (s *session) reportBusySlots() {
	if s.owner.busySlots() != s.reportedBusySlots {
		s.requestHeartbeat()
	}
}

// reportProgress sends a message's latest progress with the next heartbeat. It takes the lock.
func (s *session) reportProgress(job *Delivery) {
	s.owner.Lock()
	defer s.owner.Unlock()
	s.progressed[job] = struct{}{}
	if s.isProgressScheduled {
		return
	}
	s.isProgressScheduled = true
	time.AfterFunc(progressDelay, func() {
		s.owner.Lock()
		defer s.owner.Unlock()
		s.isProgressScheduled = false
		if len(s.progressed) > 0 {
			s.requestHeartbeat()
		}
	})
}

// takeProgress removes the unsent progress that fits into one heartbeat. That of a settled message is dropped.
func (s *session) takeProgress() map[string][]byte {
	if len(s.progressed) == 0 {
		return nil
	}
	taken, size := map[string][]byte{}, 0
	for job := range s.progressed {
		if size >= heartbeatProgressBytes {
			break
		}
		delete(s.progressed, job)
		if s.started[job.Receipt] != nil {
			_, progress := job.reports()
			taken[job.Receipt] = progress
			size += len(job.Receipt) + len(progress)
		}
	}
	return taken
}

func (s *session) status(state bbqv1.WorkerState) *bbqv1.WorkerStatus {
	s.reportedBusySlots = s.owner.busySlots()
	return &bbqv1.WorkerStatus{State: state, BusySlots: s.reportedBusySlots}
}

// runHeartbeats sends each heartbeat that is due, until the session has left. It takes the lock.
func (s *session) runHeartbeats() {
	defer close(s.heartbeatsEnded)
	renewal := time.NewTimer(forever)
	defer renewal.Stop()
	var retries backoff
	isRepeat := false
	for s.ctx.Err() == nil {
		select {
		case <-s.wake:
		case <-renewal.C:
			s.owner.Lock()
			s.requestRenewal()
			s.owner.Unlock()
		case <-s.ctx.Done():
			return
		}
		// This lets the handlers that are about to end share the heartbeat.
		runtime.Gosched()
		s.owner.Lock()
		beat := s.nextRegularHeartbeat()
		s.allowsExtras = beat != nil && !isRepeat
		s.owner.Unlock()
		if beat == nil {
			continue
		}
		isLast := beat.request.GetStatus().GetState() == leaving
		response, failure := s.send(beat)
		s.owner.Lock()
		s.allowsExtras = false
		s.owner.Unlock()
		if s.ctx.Err() != nil && failure != nil {
			return
		}
		credentials := s.client.connection.credentials
		if failure == nil || (failure.kind == final && !credentials.awaitsRenewal(failure)) {
			s.conclude(beat, response, failure)
			if isLast {
				return
			}
			if response.GetRenewAfter() != nil {
				renewal.Reset(time.Until(beat.sentAt.Add(response.GetRenewAfter().AsDuration())))
			}
			retries, isRepeat = backoff{}, false
			continue
		}
		isRepeat = true
		holdsNothing := s.prepareRepeat(beat, failure)
		pause := retries.next(failure, beat.sentAt)
		if isLast && holdsNothing && pause > 0 {
			// Such a session need not wait for a server that is down.
			return
		}
		s.client.connection.pause(s.ctx, pause)
	}
}

// wantsExtra reports whether settlements should go beside the regular heartbeat, instead of missing the
// server's next fsync. A consumer with waiting messages is not held up by that.
func (s *session) wantsExtra() bool {
	isUseful := s.isHeartbeatDue && len(s.waiting) == 0
	return isUseful && s.allowsExtras && len(s.pending) <= extraPendingMax && s.state != leaving
}

func (s *session) scheduleExtra() {
	if s.extraTimer == nil && s.wantsExtra() {
		s.extraTimer = time.AfterFunc(time.Until(s.lastSentAt.Add(extraInterval)), s.sendExtra)
	}
}

// sendExtra makes one attempt. If it fails, the regular heartbeats take over its settlements. It takes the
// lock.
func (s *session) sendExtra() {
	s.owner.Lock()
	s.extraTimer = nil
	if !s.wantsExtra() {
		s.owner.Unlock()
		return
	}
	beat := s.nextHeartbeat()
	s.extrasEnded.Add(1)
	s.owner.Unlock()
	defer s.extrasEnded.Done()

	if response, failure := s.send(beat); failure == nil {
		s.conclude(beat, response, nil)
	} else {
		s.prepareRepeat(beat, failure)
	}
}

// nextRegularHeartbeat returns nil if none is due.
func (s *session) nextRegularHeartbeat() *heartbeat {
	if !s.hasOpened || !s.isHeartbeatDue {
		return nil
	}
	renews := s.isRenewalDue && s.state != leaving
	s.isRenewalDue = false
	progress := s.takeProgress()
	beat := s.nextHeartbeat()
	beat.request.Progress = progress
	if renews {
		beat.request.Renewal = s.renewal()
	}
	return beat
}

// nextHeartbeat returns a heartbeat with the status and the oldest unsent settlements. It requests another if
// more is left to say.
func (s *session) nextHeartbeat() *heartbeat {
	s.heartbeatNumber++
	request := &bbqv1.HeartbeatRequest{Queue: s.queue, Session: s.options.sessionID, Number: s.heartbeatNumber}
	beat := &heartbeat{request: request, sentAt: time.Now(), settlements: addSettlements(request, s.pending)}
	state := s.state
	if state == leaving && len(beat.settlements) < len(s.pending) {
		// Leaving would requeue the messages whose settlements are not in this heartbeat.
		state = draining
	}
	request.Status = s.status(state)
	if s.stream != nil && !s.stream.openedAt.IsZero() {
		beat.stream = s.stream
		request.LastResponse = s.stream.lastResponse
	}
	s.lastSentAt = beat.sentAt
	if s.extraTimer != nil && s.extraTimer.Stop() {
		s.extraTimer = nil
	}
	if s.ackTimer != nil {
		s.ackTimer.Stop()
		s.ackTimer = nil
	}
	s.isHeartbeatDue = false
	hasUnsent := slices.ContainsFunc(s.pending, func(one *settlement) bool { return one.heartbeat == 0 })
	if hasUnsent || state != s.state || s.isRenewalDue || len(s.progressed) > 0 {
		s.requestHeartbeat()
	}
	return beat
}

// addSettlements adds the oldest unsent settlements that fit to a request, and returns them. Equal nacks form
// a group.
func addSettlements(request *bbqv1.HeartbeatRequest, pending []*settlement) []*settlement {
	groups := map[disposition]*bbqv1.NackRequest{}
	added, resultBytes := make([]*settlement, 0, min(len(pending), settlementsMax)), 0
	for _, one := range pending {
		if len(added) >= settlementsMax || len(groups) >= nackGroupsMax || resultBytes >= heartbeatResultBytes {
			break
		}
		if one.heartbeat != 0 {
			continue
		}
		one.heartbeat = request.GetNumber()
		added = append(added, one)
		if one.value != nil {
			if request.Results == nil {
				request.Results = map[string][]byte{}
			}
			request.Results[one.receipt] = one.value
			resultBytes += len(one.receipt) + len(one.value)
		}
		if one.disposition.ack {
			request.Acks = append(request.Acks, one.receipt)
			continue
		}
		group := groups[one.disposition]
		if group == nil {
			group = one.disposition.nackRequest()
			groups[one.disposition] = group
			request.Nacks = append(request.Nacks, group)
		}
		group.Receipts = append(group.Receipts, one.receipt)
	}
	return added
}

func (s *session) renewal() *bbqv1.Renewal {
	renewal := &bbqv1.Renewal{LeaseDuration: duration(s.options.lease)}
	for receipt := range s.started {
		renewal.Receipts = append(renewal.Receipts, receipt)
	}
	for _, job := range s.waiting {
		renewal.Receipts = append(renewal.Receipts, job.Receipt)
	}
	return renewal
}

// send makes one attempt, in the trace of the first settlement. The caller does not hold the lock.
func (s *session) send(beat *heartbeat) (*bbqv1.HeartbeatResponse, *Error) {
	ctx, cancel := context.WithTimeout(s.ctx, answerTimeout)
	defer cancel()
	if len(beat.settlements) > 0 {
		ctx = trace.ContextWithSpanContext(ctx, beat.settlements[0].span)
	}
	response, err := s.client.sessions.Heartbeat(ctx, beat.request)
	if err != nil {
		failure := callError(s.client.connection.configured[0], err)
		s.obstacle.Store(failure)
		return nil, failure
	}
	s.obstacle.Store(nil)
	return response, nil
}

// prepareRepeat makes the content of a failed heartbeat due again. It takes the lock.
func (s *session) prepareRepeat(beat *heartbeat, failure *Error) (holdsNothing bool) {
	s.owner.Lock()
	defer s.owner.Unlock()
	if failure.isUnanswered() && beat.stream != nil {
		// The stream is on the channel that has just been abandoned.
		beat.stream.cancel(nil)
	}
	s.allowsExtras = false
	for _, one := range beat.settlements {
		one.heartbeat = 0
	}
	s.isRenewalDue = s.isRenewalDue || beat.request.GetRenewal() != nil
	for receipt := range beat.request.GetProgress() {
		if job := s.started[receipt]; job != nil {
			s.progressed[job] = struct{}{}
		}
	}
	s.requestHeartbeat()
	return len(s.started) == 0 && len(s.pending) == 0
}

// conclude applies a heartbeat's response, or its final failure. It takes the lock.
func (s *session) conclude(beat *heartbeat, response *bbqv1.HeartbeatResponse, failure *Error) {
	rejected := map[string]*ReceiptError{}
	for _, one := range response.GetFailures() {
		rejected[one.GetReceipt()] = receiptError(one)
	}
	// This logs and ends spans, so it runs without the lock.
	for _, one := range beat.settlements {
		switch rejection := rejected[one.receipt]; {
		case !one.isResult():
		case failure != nil:
			one.finish(failure)
		case rejection != nil:
			one.finish(rejection)
		default:
			one.finish(nil)
		}
		delete(rejected, one.receipt)
	}

	s.owner.Lock()
	defer s.owner.Unlock()
	defer s.owner.changed()
	for _, one := range beat.settlements {
		if one.isResult() {
			one.job.hasCredit = false
		}
	}
	number := beat.request.GetNumber()
	s.pending = slices.DeleteFunc(s.pending, func(one *settlement) bool { return one.heartbeat == number })
	if failure != nil {
		s.fail(failure)
		return
	}
	for _, rejection := range rejected {
		s.lose(rejection)
	}
	s.requestCancels(response.GetCancelled())
	// If another renewal has become due meanwhile, a lease may have expired since this one.
	if beat.request.GetRenewal() != nil && !s.isRenewalDue {
		s.validUntil = beat.sentAt.Add(response.GetLeaseDuration().AsDuration())
	}
}
