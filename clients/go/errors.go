package bbq

// The errors of the package, and the conversion of a failed call.
//
// Invariant: an answer is BBQ's only if it has an ErrorInfo of BBQ's domain. Anything else comes from a proxy
// or a library, and is a transport failure with an unknown outcome, except that a proxy's denial is final.

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connectproto"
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
	// ErrCancelled is the cause of a handler's context after [Client.CancelMessage].
	ErrCancelled = errors.New("the message was cancelled")
	// ErrMessageNotFound is wrapped by the error for an ID that no message of the queue has, or whose outcome is
	// older than the queue's [OutcomeRetention].
	ErrMessageNotFound = errors.New("no message has this ID")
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

// Error is the failure of a call. A lost connection, or an answer that is not from BBQ, such as the error page
// of a proxy, has the code Unavailable and no Reason. A proxy's denial has PermissionDenied and no Reason.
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
	// Counts is nil, except in the error with which a [Publisher] has stopped.
	Counts *PublishCounts

	// unprocessed means that the call certainly had no effect; stores, that the call publishes messages.
	unprocessed, stores bool
	kind                failureKind
	cause               error
}

// failureKind says whether a failure may pass.
type failureKind int

const (
	// A final failure would happen again.
	final failureKind = iota
	// transient is an error of BBQ with a RetryInfo.
	transient
	// serverDown is a transport failure such as a refused connection or a proxy's 502.
	serverDown
	// misconfigured is a transport failure that probably needs a person, such as a bad certificate or a 404.
	misconfigured
)

// errorDomain is that of BBQ's ErrorInfo.
const errorDomain = "bbq.v1"

var (
	errSubscriptionClosed = fmt.Errorf("the subscription is %w", ErrClosed)
	errLeft               = fmt.Errorf("%w (the subscription has ended)", ErrLeaseLost)
	errUnconfirmed        = transportFailure(serverDown,
		"the subscription ended before the server confirmed the settlement", nil)
)

// Error returns Message and, for a publish, whether anything was stored.
func (e *Error) Error() string {
	switch {
	case e.Counts != nil:
		return fmt.Sprintf("%s; the publisher has stopped: %v; resume after the stored messages, "+
			"unless several calls were in flight",
			e.Message, *e.Counts)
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

func (e *Error) isTransport() bool { return e.kind == serverDown || e.kind == misconfigured }

// isUnanswered reports whether the deadline has passed without an answer from BBQ.
func (e *Error) isUnanswered() bool { return e.Code == connect.CodeDeadlineExceeded && e.Reason == "" }

func (e *Error) clone() *Error {
	cloned := *e
	return &cloned
}

// after makes a timeout name the previous attempt's error, which may be nil. It leaves other errors as they are.
func (e *Error) after(previous *Error) *Error {
	switch {
	case e.Code != connect.CodeDeadlineExceeded || previous == nil:
	case previous.isUnanswered():
		// The previous timeout has named its cause, if it had one.
		e.Message = previous.Message
	default:
		e.Message += "; previous error: " + previous.Message
	}
	return e
}

// ofPublish makes the error say whether anything was stored.
func (e *Error) ofPublish() *Error {
	e.stores = true
	return e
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

func closedError(message string) *Error {
	return &Error{Code: connect.CodeCanceled, Message: message, unprocessed: true, cause: ErrClosed}
}

func transportFailure(kind failureKind, message string, cause error) *Error {
	return &Error{Code: connect.CodeUnavailable, Message: message, kind: kind, cause: cause}
}

func deadlineError() *Error {
	return &Error{Code: connect.CodeDeadlineExceeded, Message: "no response within the deadline",
		kind: serverDown, cause: context.DeadlineExceeded}
}

// contextError returns the error of a call whose context has ended.
func contextError(ctx context.Context) *Error {
	switch cause := context.Cause(ctx); {
	case ctx.Err() == context.DeadlineExceeded, cause == context.DeadlineExceeded:
		return deadlineError()
	case cause == ErrClosed:
		return &Error{Code: connect.CodeCanceled, Message: "the client was closed", cause: ErrClosed}
	default:
		return &Error{Code: connect.CodeCanceled, Message: "the call was cancelled", cause: context.Canceled}
	}
}

// explain replaces a timeout by a copy of the obstacle that caused it, such as NO_LEADER or a failure to
// connect. The obstacle may be nil. The result still says whether the call may have had an effect.
func explain(failure, obstacle *Error) *Error {
	if failure.Code != connect.CodeDeadlineExceeded || obstacle == nil {
		return failure
	}
	explained := obstacle.clone()
	explained.unprocessed = failure.unprocessed
	return explained
}

// explainRetries gives a timeout the error of the call's previous attempt, which may be nil. BBQ's refusal
// replaces the timeout. A proxy's answer or a lost connection is appended.
func explainRetries(failure, previous *Error) *Error {
	if previous != nil && previous.Reason != "" {
		return explain(failure, previous)
	}
	return failure.after(previous)
}

// unsentError returns the error of a call whose context ended before it was sent. See explain for obstacle.
func unsentError(ctx context.Context, obstacle *Error) *Error {
	failure := explain(contextError(ctx), obstacle)
	failure.unprocessed = true
	return failure
}

// refusalError returns the error of a message that an independent publish has refused.
func refusalError(refusal *bbqv1.PublishError) *Error {
	return &Error{Code: connect.Code(refusal.GetCode()), Message: refusal.GetMessage(),
		Reason: refusal.GetReason(), unprocessed: true, stores: true}
}

// proxyDenial returns the error for a call that a proxy's policy forbids.
func proxyDenial(from *url.URL, procedure, answer string) *Error {
	return &Error{Code: connect.CodePermissionDenied, Message: fmt.Sprintf(
		"a proxy at %s denied %s: %s; allow that method in the proxy's policy", from, procedure, answer)}
}

// notGRPC returns the error for a response such as a proxy's error page.
func notGRPC(from *url.URL, procedure string, response *http.Response) *Error {
	kind := misconfigured
	switch response.StatusCode {
	case http.StatusForbidden:
		return proxyDenial(from, procedure, "HTTP status 403")
	case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable,
		http.StatusGatewayTimeout:
		kind = serverDown
	}
	return transportFailure(kind, fmt.Sprintf("no answer from BBQ at %s: HTTP status %d, content type %q",
		from, response.StatusCode, response.Header.Get("Content-Type")), nil)
}

// callError converts an error of connect to a new *Error, which the caller may modify.
func callError(from *url.URL, err error) *Error {
	if own, ok := errors.AsType[*Error](err); ok {
		return own.clone()
	}
	if connect.CodeOf(err) == connect.CodeInternal && errors.Is(err, proto.Error) {
		// The request could not be encoded. connect uses InvalidArgument for an undecodable response.
		return &Error{Code: connect.CodeInvalidArgument, Message: err.Error(), unprocessed: true, cause: err}
	}
	failure := transportFailure(serverDown, fmt.Sprintf("no answer from BBQ at %s: %v", from, err), err)
	failure.unprocessed = errors.Is(err, errNotSent)
	return failure
}

// attemptError is callError for an attempt that may have got a status, from BBQ or from a proxy.
func attemptError(from *url.URL, procedure string, err error, trailer *connect.Header) *Error {
	// IsRemote cannot tell a status from a broken response: connect sets it on every error of a call.
	status, ok := errors.AsType[*connect.Error](err)
	if !ok || trailer.Get("Grpc-Status") != strconv.Itoa(int(status.Code())) {
		return callError(from, err)
	}
	if answer := serverError(status); answer != nil {
		return answer
	}
	failure := callError(from, err)
	switch status.Code() {
	case connect.CodeUnavailable, connect.CodeCanceled, connect.CodeInternal, connect.CodeDeadlineExceeded:
	case connect.CodePermissionDenied:
		return proxyDenial(from, procedure, status.Message())
	default:
		failure.kind = misconfigured
	}
	return failure
}

// serverError returns nil if the status is not from BBQ.
func serverError(status *connect.Error) *Error {
	e := &Error{Code: status.Code(), Message: strings.Join(strings.Fields(status.Message()), " "),
		cause: status}
	for _, detail := range status.Details() {
		// A detail that cannot be decoded is nil.
		value, _ := connectproto.UnmarshalErrorDetail(detail)
		switch value := value.(type) {
		case *errdetails.ErrorInfo:
			if value.GetDomain() == errorDomain {
				e.Reason = value.GetReason()
				e.unprocessed = value.GetMetadata()["applied"] == "no"
			}
		case *errdetails.RetryInfo:
			e.kind, e.RetryAfter = transient, value.GetRetryDelay().AsDuration()
		}
	}
	switch {
	case e.Reason == "":
		return nil
	case e.Reason == "STALE_RECEIPT":
		e.cause = ErrLeaseLost
	case e.Reason == "MESSAGE_NOT_FOUND":
		e.cause = ErrMessageNotFound
	case e.Code == connect.CodeDeadlineExceeded:
		// The server's timer may fire just before the caller's.
		e.cause = context.DeadlineExceeded
	}
	return e
}
