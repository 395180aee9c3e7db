package bbq

// Asking about a message by its ID: its status, waiting for its outcome, and cancelling it.
//
// Invariant: an outage ends a wait only after a call that does not wait has failed too. A long poll that is
// repeated starts its wait again, so it can miss its deadline although the server is back.

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// pollWait is the wait of one long poll. Many proxies end a call that is silent for 60 s.
	pollWait = 30 * time.Second
	// outcomePageSize is the server's largest page of ListOutcomes.
	outcomePageSize = 1000
)

// JobState is where a message with an ID is in its life cycle.
type JobState bbqv1.JobState

// StateSucceeded and all states after it are final.
const (
	// StateScheduled is waiting for a delay or a snooze to end.
	StateScheduled = JobState(bbqv1.JobState_JOB_STATE_SCHEDULED)
	// StateReady is waiting for a consumer, or for an earlier message with the same ID or ordering key.
	StateReady = JobState(bbqv1.JobState_JOB_STATE_READY)
	// StateRunning is leased to a consumer.
	StateRunning = JobState(bbqv1.JobState_JOB_STATE_RUNNING)
	// StateRetrying is waiting for the next attempt after a failed one.
	StateRetrying = JobState(bbqv1.JobState_JOB_STATE_RETRYING)
	// StateSucceeded is acked. In an [AtMostOnce] queue, that happens before the message is processed.
	StateSucceeded = JobState(bbqv1.JobState_JOB_STATE_SUCCEEDED)
	// StateDead is dead-lettered. A redrive makes the message ready again.
	StateDead = JobState(bbqv1.JobState_JOB_STATE_DEAD)
	// StateCancelled is removed by [Client.CancelMessage].
	StateCancelled = JobState(bbqv1.JobState_JOB_STATE_CANCELLED)
	// StateExpired is past its time to live.
	StateExpired = JobState(bbqv1.JobState_JOB_STATE_EXPIRED)
	// StateDropped is removed for a [MessageStatus.DropReason].
	StateDropped = JobState(bbqv1.JobState_JOB_STATE_DROPPED)
	// StateReplaced has given way to a newer message with its ID.
	StateReplaced = JobState(bbqv1.JobState_JOB_STATE_REPLACED)
)

// String returns the state in lower case, such as "running".
func (s JobState) String() string {
	return strings.ToLower(strings.TrimPrefix(bbqv1.JobState(s).String(), "JOB_STATE_"))
}

// DropReason is why a message is in [StateDropped].
type DropReason bbqv1.DropReason

// The reasons for which a message is dropped.
const (
	// DropReasonPurged means that its queue was purged.
	DropReasonPurged = DropReason(bbqv1.DropReason_DROP_REASON_PURGED)
	// DropReasonDeleted means that it was deleted from its queue.
	DropReasonDeleted = DropReason(bbqv1.DropReason_DROP_REASON_DELETED)
	// DropReasonMoved means that a redrive moved it to another queue.
	DropReasonMoved = DropReason(bbqv1.DropReason_DROP_REASON_MOVED)
	// DropReasonOverflow means that its queue was full, and dropped it for a newer message.
	DropReasonOverflow = DropReason(bbqv1.DropReason_DROP_REASON_OVERFLOW)
)

// String returns the reason in lower case, such as "purged".
func (r DropReason) String() string {
	return strings.ToLower(strings.TrimPrefix(bbqv1.DropReason(r).String(), "DROP_REASON_"))
}

// MessageStatus is the state of a message with an ID or, once it has finished, its outcome. Its times are by
// the server's clock, and zero if they do not apply.
type MessageStatus struct {
	ID    string
	Kind  string
	State JobState
	// Sequence is the message's sequence number in its queue. A redrive or a replacement changes it.
	Sequence    uint64
	PublishedAt time.Time
	// ReadyAt is when a scheduled or retrying message becomes ready.
	ReadyAt time.Time
	// StartedAt is when the running attempt began, or the one that ended the message.
	StartedAt  time.Time
	FinishedAt time.Time
	// Attempts includes a running one.
	Attempts uint32
	// LastError is why the latest failed attempt failed, why the message is dead, or why the message waits for
	// another worker.
	LastError string
	// EarlierErrors has the errors before LastError, oldest first: the first error and the latest three. It is empty
	// once the message has finished, unless the message is a dead letter.
	EarlierErrors []EarlierError
	// Pause is nil unless a pause of the message's kind or fairness key keeps the message from being delivered.
	Pause *Pause
	// Progress is the running attempt's latest. A restart or a change of leader clears it.
	Progress []byte
	// Result is that of a message that has succeeded; see [Delivery.SetResult].
	Result []byte
	// ResultDropped is true if a result was not kept: it exceeded 16 KiB, or the server had no room.
	ResultDropped bool
	// CancelRequested is true if the message is running, and its worker has been asked to stop.
	CancelRequested bool
	// DropReason is zero unless the state is [StateDropped].
	DropReason DropReason
}

// EarlierError is a failed attempt before a message's last failure. Of equal errors in a row, only the first is kept.
type EarlierError struct {
	// Error is the first line of the error, cut to 200 bytes.
	Error    string
	FailedAt time.Time
}

// Pause is an operator's pause of one kind or one fairness key.
type Pause struct {
	// Kind or FairnessKey says what is paused. The other field is empty.
	Kind, FairnessKey string
	PausedAt          time.Time
	// PausedUntil is zero if the pause lasts until a resume.
	PausedUntil time.Time
}

// Finished reports whether the state is final. Only a redrive, or a new message with the ID, changes it then.
func (s MessageStatus) Finished() bool { return s.State >= StateSucceeded }

func toStatus(wire *bbqv1.MessageStatus) MessageStatus {
	status := MessageStatus{
		ID:              wire.GetId(),
		Kind:            wire.GetKind(),
		State:           JobState(wire.GetState()),
		Sequence:        wire.GetSequence(),
		PublishedAt:     fromTimestamp(wire.GetPublishedAt()),
		ReadyAt:         fromTimestamp(wire.GetReadyAt()),
		StartedAt:       fromTimestamp(wire.GetStartedAt()),
		FinishedAt:      fromTimestamp(wire.GetFinishedAt()),
		Attempts:        wire.GetAttempts(),
		LastError:       wire.GetLastError(),
		Progress:        wire.GetProgress(),
		Result:          wire.GetResult(),
		ResultDropped:   wire.GetResultDropped(),
		CancelRequested: wire.GetCancelRequested(),
		DropReason:      DropReason(wire.GetDropReason()),
	}
	for _, earlier := range wire.GetEarlierErrors() {
		status.EarlierErrors = append(status.EarlierErrors,
			EarlierError{Error: earlier.GetError(), FailedAt: fromTimestamp(earlier.GetFailedAt())})
	}
	if pause := wire.GetPause(); pause != nil {
		status.Pause = &Pause{Kind: pause.GetKind(), FairnessKey: pause.GetFairnessKey(),
			PausedAt: fromTimestamp(pause.GetPausedAt()), PausedUntil: fromTimestamp(pause.GetPausedUntil())}
	}
	return status
}

// GetMessage returns the status of the newest message with this ID. If there is none, its error wraps
// [ErrMessageNotFound]. The token name that published the message needs the permission publish, and any other
// needs read.
func (c *Client) GetMessage(ctx context.Context, queue, id string) (MessageStatus, error) {
	response, err := c.Queues.GetMessage(ctx, &bbqv1.GetMessageRequest{Queue: queue, Id: id})
	return toStatus(response.GetStatus()), err
}

// MessageDetails is the answer to [Client.InspectMessage].
type MessageDetails struct {
	Status MessageStatus
	// Message is nil unless the message still exists: in its queue, or as a dead letter.
	Message *Message
	// DeadLetterQueue holds its dead letter. It is empty if there is none, or the caller may not see it.
	DeadLetterQueue string
	// DeadLetterSequence is the dead letter's sequence number in DeadLetterQueue, or 0 if that is empty.
	DeadLetterSequence uint64
}

// InspectMessage is like [Client.GetMessage], but also returns the message itself while it exists.
func (c *Client) InspectMessage(ctx context.Context, queue, id string) (MessageDetails, error) {
	response, err := c.Queues.GetMessage(ctx, &bbqv1.GetMessageRequest{Queue: queue, Id: id, IncludeMessage: true})
	details := MessageDetails{
		Status:             toStatus(response.GetStatus()),
		DeadLetterQueue:    response.GetDeadLetterQueue(),
		DeadLetterSequence: response.GetDeadLetterSequence(),
	}
	if wire := response.GetMessage(); wire != nil {
		message := fromWire(wire)
		details.Message = &message
	}
	return details, err
}

// WaitForMessage waits until the message has finished, and returns its final status, whether or not it has
// succeeded.
//
// Only ctx limits the wait, not [Deadline]. When its deadline passes, the error wraps
// [context.DeadlineExceeded], and the message is not cancelled. Other errors are those of [Client.GetMessage].
//
// With a handler's context, a wait for an unfinished message of the handler's own queue fails with
// FailedPrecondition, which wraps [Permanent]. Such handlers could take all slots, and wait for ever.
func (c *Client) WaitForMessage(ctx context.Context, queue, id string) (MessageStatus, error) {
	request := &bbqv1.GetMessageRequest{Queue: queue, Id: id, Wait: duration(pollWait)}
	for {
		response, err := c.pollUnlessOwnQueue(ctx, request)
		if status := toStatus(response.GetStatus()); err != nil || status.Finished() {
			return status, err
		}
		c.connection.pause(ctx, response.GetRetryAfter().AsDuration())
	}
}

// WatchMessage iterates over the message's status now and after each change, up to the final one. Of changes
// in quick succession, it may yield only the last. If it fails like [Client.WaitForMessage], the last pair has
// that error.
func (c *Client) WatchMessage(ctx context.Context, queue, id string) iter.Seq2[MessageStatus, error] {
	return func(yield func(MessageStatus, error) bool) {
		request := &bbqv1.GetMessageRequest{Queue: queue, Id: id}
		for {
			response, err := c.pollUnlessOwnQueue(ctx, request)
			if err != nil {
				yield(MessageStatus{}, err)
				return
			}
			status, version := toStatus(response.GetStatus()), response.GetStatus().GetVersion()
			if version != request.GetVersion() && (!yield(status, nil) || status.Finished()) {
				return
			}
			request = &bbqv1.GetMessageRequest{Queue: queue, Id: id, Wait: duration(pollWait), Version: version}
			c.connection.pause(ctx, response.GetRetryAfter().AsDuration())
		}
	}
}

// caller is the job whose handler has made a context. lifetime ends when the job has ended.
type caller struct {
	job      *Delivery
	lifetime context.Context
}

type callerKey struct{}

// pollUnlessOwnQueue is poll, but fails instead of making a job wait for its own queue.
func (c *Client) pollUnlessOwnQueue(
	ctx context.Context, request *bbqv1.GetMessageRequest,
) (*bbqv1.GetMessageResponse, error) {
	queue, id := request.GetQueue(), request.GetId()
	own, isJob := ctx.Value(callerKey{}).(caller)
	isOwnQueue := isJob && own.lifetime.Err() == nil && own.job.Queue == queue && c.hasSameURL(own.job.client)
	if !isOwnQueue || request.GetWait() == nil {
		return c.poll(ctx, request)
	}
	response, err := c.poll(ctx, &bbqv1.GetMessageRequest{Queue: queue, Id: id})
	if err != nil || toStatus(response.GetStatus()).Finished() {
		return response, err
	}
	return nil, &Error{Code: connect.CodeFailedPrecondition, cause: Permanent("a retry would wait again"),
		Message: fmt.Sprintf("a job of %s cannot wait for job %q of the same queue, because waiting jobs could take "+
			"all its slots; put that job into another queue, or snooze until it has finished", queue, id)}
}

// hasSameURL is false for the client of a job in a test without a server.
func (c *Client) hasSameURL(other *Client) bool {
	return other != nil && other.connection != nil &&
		fmt.Sprint(other.connection.configured) == fmt.Sprint(c.connection.configured)
}

// poll makes one GetMessage call. It has a deadline of its own, so that a silent server is noticed although
// that of ctx is far away.
func (c *Client) poll(ctx context.Context, request *bbqv1.GetMessageRequest) (*bbqv1.GetMessageResponse, error) {
	callCtx, cancel := context.WithTimeout(ctx, request.GetWait().AsDuration()+Deadline)
	defer cancel()
	response, err := c.Queues.GetMessage(callCtx, request)
	failure, hasFailed := errors.AsType[*Error](err)
	if !hasFailed || (failure.kind == final && failure.Code != connect.CodeDeadlineExceeded) {
		return response, err
	}
	// A call gives up shortly before its deadline, with the error of its last attempt.
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) <= attemptMin+failure.RetryAfter {
		<-ctx.Done()
	}
	switch {
	case ctx.Err() != nil:
		return nil, contextError(ctx).after(failure)
	case request.GetWait() != nil:
		return c.poll(ctx, &bbqv1.GetMessageRequest{Queue: request.GetQueue(), Id: request.GetId()})
	default:
		return nil, err
	}
}

// CancelResult is what [Client.CancelMessage] has done.
type CancelResult bbqv1.CancelResult

const (
	// Cancelled means that the message will not be delivered.
	Cancelled = CancelResult(bbqv1.CancelResult_CANCEL_RESULT_CANCELLED)
	// CancelRequested means that the message is running, and its worker is asked to stop. It may still succeed,
	// but is not retried.
	CancelRequested = CancelResult(bbqv1.CancelResult_CANCEL_RESULT_REQUESTED)
	// CancelTooLate means that the message had already finished in another way.
	CancelTooLate = CancelResult(bbqv1.CancelResult_CANCEL_RESULT_TOO_LATE)
)

// String returns "cancelled", "requested" or "too_late".
func (r CancelResult) String() string {
	return strings.ToLower(strings.TrimPrefix(bbqv1.CancelResult(r).String(), "CANCEL_RESULT_"))
}

// Cancellation is the answer to [Client.CancelMessage].
type Cancellation struct {
	Result CancelResult
	// Status is that after the call.
	Status MessageStatus
}

// CancelMessage removes a waiting message, or asks the worker of a running one to stop. Its errors are those
// of [Client.GetMessage], but a token name that did not publish the message needs the permission manage.
func (c *Client) CancelMessage(ctx context.Context, queue, id string) (Cancellation, error) {
	response, err := c.Queues.CancelMessage(ctx, &bbqv1.CancelMessageRequest{Queue: queue, Id: id})
	return Cancellation{CancelResult(response.GetResult()), toStatus(response.GetStatus())}, err
}

// ListOutcomes returns up to limit outcomes of the queue's messages with an ID, newest first, without their
// results.
func (c *Client) ListOutcomes(ctx context.Context, queue string, limit int) ([]MessageStatus, error) {
	var outcomes []MessageStatus
	for token := ""; len(outcomes) < limit; {
		page, err := c.Admin.ListOutcomes(ctx, &bbqv1.ListOutcomesRequest{Queue: queue, PageToken: token,
			PageSize: uint32(min(limit-len(outcomes), outcomePageSize))})
		if err != nil {
			return nil, err
		}
		for _, wire := range page.GetOutcomes() {
			outcomes = append(outcomes, toStatus(wire))
		}
		if token = page.GetNextPageToken(); token == "" {
			break
		}
	}
	return outcomes, nil
}
