package bbq

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go/http3"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

var (
	// ErrClosed is wrapped by the errors of a closed subscription, publisher or client.
	ErrClosed = errors.New("closed")
	// ErrLeaseLost means that this consumer no longer holds a message. It is wrapped by the cause of the
	// handler's context in that case, and by the error of a late settlement.
	ErrLeaseLost = errors.New("the lease is lost: another consumer may have the message")
)

// Permanent is a handler's error that no retry can fix. The message is dead-lettered immediately, with this
// string in the reason. It may be wrapped.
type Permanent string

// Error returns the reason.
func (p Permanent) Error() string { return string(p) }

// RetryAfter is a handler's error that retries the message after this delay (at most 30 days) instead of the
// queue's backoff. The attempt counts. It may be wrapped.
type RetryAfter time.Duration

// Error returns a text with the delay.
func (r RetryAfter) Error() string { return "retry after " + time.Duration(r).String() }

// Snooze is a handler's error for a message that has not failed but cannot be processed yet. It comes back
// after this delay (at most 30 days), and the attempt does not count. It may be wrapped, and is also a
// [NackOption].
type Snooze time.Duration

// Error returns a text with the delay.
func (s Snooze) Error() string { return "snooze for " + time.Duration(s).String() }

// Error is the failure of a call.
type Error struct {
	// Code is the gRPC status code, such as connect.CodeNotFound.
	Code connect.Code
	// Message is one human-readable line, with a remedy where there is one.
	Message string
	// Reason is the server's machine-readable reason, such as QUEUE_NOT_FOUND; empty for errors raised by the
	// client.
	Reason string
	// RetryAfter is the delay that the server requests before a retry, or 0.
	RetryAfter time.Duration

	// unprocessed means that the call certainly had no effect; stores, that the call publishes messages.
	unprocessed, stores bool
	// permanent means that a retry would fail in the same way, whatever the code.
	permanent bool
	// insight is set only for a failure to connect.
	insight insight
	cause   error
}

var (
	errSubscriptionClosed = fmt.Errorf("the subscription is %w", ErrClosed)
	errLeft               = fmt.Errorf("%w (the subscription has ended)", ErrLeaseLost)
	errPublisherClosed    = closedError("the publisher is closed")
	errClientClosed       = closedError("the client is closed")
	// errWithdrawn is the connection's refusal to send an attempt that was withdrawn.
	errWithdrawn = errors.New("the request was withdrawn")
)

func closedError(message string) *Error {
	return &Error{Code: connect.CodeCanceled, Message: message, unprocessed: true, permanent: true,
		cause: ErrClosed}
}

// Error returns Message and, for a publish, whether anything was stored.
func (e *Error) Error() string {
	switch {
	case !e.stores:
		return e.Message
	case e.unprocessed:
		return e.Message + "; nothing was stored"
	default:
		return e.Message + "; it is not known whether anything was stored"
	}
}

// Unwrap returns the cause, such as context.Canceled.
func (e *Error) Unwrap() error { return e.cause }

// Unprocessed reports whether the call certainly had no effect.
func (e *Error) Unprocessed() bool { return e.unprocessed }

// isTransient reports whether a retry may succeed.
func (e *Error) isTransient() bool {
	return !e.permanent &&
		(e.Code == connect.CodeUnavailable || (e.Code == connect.CodeResourceExhausted && e.RetryAfter > 0))
}

// after explains a timeout by the failure before it, which may be nil. A failure to connect says more than
// the timeout, and replaces it.
func (e *Error) after(before *Error) *Error {
	if e.Code != connect.CodeDeadlineExceeded || before == nil {
		return e
	}
	if e.unprocessed && before.insight > 0 {
		unreachable := *before
		unreachable.unprocessed = true
		return &unreachable
	}
	explained := *e
	explained.Message += "; the previous attempt failed: " + before.Message
	return &explained
}

// endsSubscription reports whether reopening a stream that failed with this error would fail again.
func (e *Error) endsSubscription() bool {
	return e.permanent ||
		(isRejection(e.Code) && e.Code != connect.CodeResourceExhausted && e.Code != connect.CodeAborted)
}

// ReceiptError means that the server rejected a receipt, so the message was not settled or its lease not
// extended. It wraps [ErrLeaseLost].
type ReceiptError struct {
	// Receipt is the rejected receipt.
	Receipt string
	// Reason is SUPERSEDED, EXPIRED, TIMED_OUT, DEAD_LETTERED, GONE or INVALID.
	Reason string
}

func receiptError(failure *bbqv1.ReceiptFailure) *ReceiptError {
	return &ReceiptError{failure.GetReceipt(),
		strings.TrimPrefix(failure.GetReason().String(), "RECEIPT_FAILURE_REASON_")}
}

// Error names the receipt and the reason.
func (e *ReceiptError) Error() string {
	return fmt.Sprintf("receipt %s changed nothing: %s", e.Receipt, e.Reason)
}

// Unwrap returns ErrLeaseLost.
func (e *ReceiptError) Unwrap() error { return ErrLeaseLost }

// CodeOf returns the code of an *[Error], or connect.CodeUnknown for any other error.
func CodeOf(err error) connect.Code {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Code
	}
	return connect.CodeUnknown
}

// isRejection reports whether the server uses this code only for calls that changed nothing.
func isRejection(code connect.Code) bool {
	switch code {
	case connect.CodeInvalidArgument, connect.CodeNotFound, connect.CodeAlreadyExists,
		connect.CodePermissionDenied, connect.CodeResourceExhausted, connect.CodeFailedPrecondition,
		connect.CodeAborted, connect.CodeOutOfRange, connect.CodeUnimplemented, connect.CodeUnauthenticated:
		return true
	default:
		return false
	}
}

// dialError is a failure to connect, so the request was not sent.
type dialError struct{ error }

func (e dialError) Unwrap() error { return e.error }

// toError converts any error to a new *Error, which the caller may modify.
func toError(ctx context.Context, err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		copied := *e
		return &copied
	}
	_, unsent := errors.AsType[dialError](err)
	if errors.Is(context.Cause(ctx), ErrClosed) {
		return &Error{Code: connect.CodeCanceled, Message: "the client was closed", unprocessed: unsent,
			permanent: true, cause: ErrClosed}
	}
	e := &Error{Code: connect.CodeOf(err), Message: err.Error(), cause: err}
	wire, ok := errors.AsType[*connect.Error](err)
	if ok {
		e.Message = strings.Join(strings.Fields(wire.Message()), " ")
		e.details(wire)
	}
	if ok && connect.IsWireError(err) {
		e.unprocessed = isRejection(e.Code) || e.Reason == "DRAINING" || e.Reason == "NO_LEADER"
		return e
	}
	reset, wasReset := errors.AsType[*http3.Error](err)
	// net/http has no error type for REFUSED_STREAM, nor for a stream that a GOAWAY excludes.
	refused := strings.Contains(err.Error(), "; REFUSED_STREAM;") ||
		strings.Contains(err.Error(), "graceful shutdown GOAWAY")
	e.unprocessed = unsent || refused || (wasReset && reset.ErrorCode == http3.ErrCodeRequestRejected)
	switch {
	case e.Code == connect.CodeInternal && errors.Is(err, proto.Error):
		// The request could not be encoded. connect uses InvalidArgument for an undecodable response.
		e.Code, e.unprocessed, e.permanent = connect.CodeInvalidArgument, true, true
	case e.Code == connect.CodeInvalidArgument && errors.Is(err, proto.Error):
		e.Code = connect.CodeInternal
	case errors.Is(ctx.Err(), context.Canceled) && !errors.Is(context.Cause(ctx), errBudgetSpent):
		e.Code, e.cause, e.Message = connect.CodeCanceled, context.Canceled, "the call was cancelled"
	case ctx.Err() != nil, e.Code == connect.CodeDeadlineExceeded && !unsent:
		e.Code, e.cause, e.Message = connect.CodeDeadlineExceeded, context.DeadlineExceeded,
			"no response within the deadline"
	case e.Code != connect.CodeResourceExhausted:
		// The server sent no status: the connection failed or broke, or the stream was reset.
		e.Code = connect.CodeUnavailable
	}
	return e
}

func (e *Error) details(wire *connect.Error) {
	for _, detail := range wire.Details() {
		value, err := detail.Value()
		if err != nil {
			continue
		}
		switch value := value.(type) {
		case *errdetails.ErrorInfo:
			e.Reason = value.GetReason()
			if e.Reason == "STALE_RECEIPT" {
				e.cause = ErrLeaseLost
			}
		case *errdetails.RetryInfo:
			e.RetryAfter = value.GetRetryDelay().AsDuration()
		}
	}
}
