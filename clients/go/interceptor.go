package bbq

// The interceptor gives every call of the generated clients a channel, headers, a deadline, retries and typed errors.
// docs/reference/protocol.md specifies the retries.
//
// Invariant: a call that may have had an effect is repeated only if it is idempotent.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel/propagation"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Deadline is the timeout of a call whose context has no deadline, retries included.
const Deadline = 30 * time.Second

const (
	forever = time.Duration(math.MaxInt64)
	// The server deduplicates a producer's requests for 10 minutes. This leaves a margin for transit.
	producerWindow = 9 * time.Minute
	// With less time left than this, a deadline counts as passed.
	attemptMin = 20 * time.Millisecond
	// The upper bound of the jitter between attempts doubles from backoffMin to backoffMax.
	backoffMin = 100 * time.Millisecond
	backoffMax = time.Second
	// attemptHeader lets the server refuse an attempt that arrives after a later one.
	attemptHeader = "Bbq-Attempt"
)

// withDeadline applies limit unless ctx already has a deadline.
func withDeadline(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, limit)
}

// interceptor is the connect.Interceptor and the connect.HTTPClient of the generated clients. It acquires a
// channel for each attempt, and passes it to Do in the context.
type interceptor struct {
	connection *connection
	telemetry  *telemetry
	// writes counts the calls that Close waits for.
	writes *tasks
	// polls ends when Close cancels the long polls.
	polls context.Context
	// hasAnswered is set once BBQ has answered a call.
	hasAnswered atomic.Bool
}

// route is the channel of an attempt, or why it has none.
type route struct {
	channel *channel
	failure *Error
}

type routeKey struct{}

// obstacleKey is the key of an *atomic.Pointer[Error] that is told each failure after which a call is repeated.
type obstacleKey struct{}

// Do sends a request on its attempt's channel.
func (i *interceptor) Do(request *http.Request) (*http.Response, error) {
	route, _ := request.Context().Value(routeKey{}).(route)
	if route.channel == nil {
		return nil, route.failure
	}
	to := route.channel.to
	request.URL.Scheme, request.URL.Host, request.Host = to.Scheme, to.Host, ""
	response, err := route.channel.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK ||
		!strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc") {
		_ = response.Body.Close()
		return nil, notGRPC(to, response)
	}
	i.connection.discover(response.Header)
	return response, nil
}

// waitUntilConnected retries until the context's deadline or for 30 s, because the server may be starting.
func (i *interceptor) waitUntilConnected(ctx context.Context) error {
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	var retries backoff
	for hasWarned := false; ; hasWarned = true {
		started := time.Now()
		channel, failure := i.connection.acquire(ctx)
		if failure == nil {
			i.connection.release(channel)
			if hasWarned {
				// A warning, so that every log that shows the outage also shows its end.
				i.telemetry.logger().Warn("bbq: connected")
			}
			return nil
		}
		if ctx.Err() != nil || !i.mayPass(failure) {
			return failure
		}
		if !hasWarned {
			i.telemetry.logger().Warn("bbq: cannot connect yet, retrying", "error", failure)
		}
		i.connection.pause(ctx, retries.next(failure, started))
	}
}

// longPoll is a request of Receive or GetMessage.
type longPoll interface{ GetWait() *durationpb.Duration }

func (i *interceptor) WrapUnary(next connect.UnaryFunc) connect.UnaryFunc {
	return func(ctx context.Context, request connect.AnyRequest) (connect.AnyResponse, error) {
		limit := Deadline
		switch message := request.Any().(type) {
		case longPoll:
			limit += max(message.GetWait().AsDuration(), 0)
			var cancel context.CancelCauseFunc
			ctx, cancel = context.WithCancelCause(ctx)
			defer cancel(nil)
			defer context.AfterFunc(i.polls, func() { cancel(ErrClosed) })()
		case *bbqv1.PublishRequest, *bbqv1.AckRequest, *bbqv1.NackRequest, *bbqv1.TransactRequest:
			defer i.writes.begin().Done()
		}
		ctx, cancel := withDeadline(ctx, limit)
		defer cancel()
		response, failure := i.retry(ctx, request, next)
		if failure == nil {
			return response, nil
		}
		switch request.Any().(type) {
		case *bbqv1.PublishRequest, *bbqv1.TransactRequest:
			failure.stores = true
		}
		return nil, failure
	}
}

// retry repeats a call until it succeeds, must not be repeated, or has no time left for another attempt.
func (i *interceptor) retry(
	ctx context.Context, request connect.AnyRequest, next connect.UnaryFunc,
) (connect.AnyResponse, *Error) {
	deadline, _ := ctx.Deadline()
	var retries backoff
	// uncertainSince is the start of the first attempt that may have had an effect.
	var uncertainSince time.Time
	// obstacle is the error of the latest attempt that did not time out.
	var obstacle *Error
	id := attemptID(request)
	for number := 1; ; number++ {
		if id != "" {
			request.Header().Set(attemptHeader, fmt.Sprintf("%s.%d", id, number))
		}
		started := time.Now()
		response, _, failure := i.attempt(ctx, request, next)
		if failure == nil {
			return response, nil
		}
		if failure.Code == connect.CodeNotFound && !uncertainSince.IsZero() {
			if deleted := deleteResponse(request); deleted != nil {
				return deleted, nil
			}
		}
		if !failure.unprocessed && uncertainSince.IsZero() {
			uncertainSince = started
		}
		left := time.Until(deadline) - attemptMin
		if !uncertainSince.IsZero() {
			left = min(left, repeatWindow(request)-time.Since(uncertainSince))
		}
		hasExpired := failure.isUnanswered() && ctx.Err() != nil
		if hasExpired || left <= failure.RetryAfter || !i.mayPass(failure) {
			failure.unprocessed = uncertainSince.IsZero()
			return nil, explainRetries(failure, obstacle)
		}
		if !failure.isUnanswered() {
			obstacle = failure
			if shared, ok := ctx.Value(obstacleKey{}).(*atomic.Pointer[Error]); ok {
				shared.Store(obstacle)
			}
		}
		// The pause is shortened near the deadline, so that there is time for another attempt.
		i.connection.pause(ctx, min(retries.next(failure, started), (left+failure.RetryAfter)/2))
	}
}

// mayPass reports whether a failure is worth waiting out. A certificate that has never worked is not.
func (i *interceptor) mayPass(failure *Error) bool {
	if i.connection.credentials.awaitsRenewal(failure) {
		return true
	}
	isRefusedHandshake := failure.kind == misconfigured && failure.unprocessed
	return failure.kind != final && (i.hasAnswered.Load() || !isRefusedHandshake)
}

// attempt sends a request once. The channel is nil if it found none.
func (i *interceptor) attempt(
	ctx context.Context, request connect.AnyRequest, next connect.UnaryFunc,
) (connect.AnyResponse, *channel, *Error) {
	channel, failure := i.connection.acquire(ctx)
	if failure != nil {
		return nil, nil, failure
	}
	defer i.connection.release(channel)
	i.authorize(request.Header())
	setNamespace(request.Header(), request.Any())
	i.telemetry.propagator().Inject(ctx, propagation.HeaderCarrier(request.Header()))
	response, err := next(context.WithValue(ctx, routeKey{}, route{channel: channel}), request)
	if err != nil {
		return nil, channel, i.failed(ctx, channel, err)
	}
	i.answered(nil)
	return response, channel, nil
}

func (i *interceptor) authorize(header http.Header) {
	if token := i.connection.credentials.tokenAt(time.Now()); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
}

// answered records an answer from BBQ; failure is nil after a success.
func (i *interceptor) answered(failure *Error) {
	i.hasAnswered.Store(true)
	i.connection.credentials.observe(failure)
}

// failed converts the error of an attempt, and leaves its channel if another may do better.
func (i *interceptor) failed(ctx context.Context, used *channel, err error) *Error {
	failure := callError(used.to, err)
	deadline, hasDeadline := ctx.Deadline()
	switch {
	case failure.Reason != "":
		i.answered(failure)
		if failure.Reason == "NO_LEADER" || failure.Reason == "DRAINING" {
			i.connection.moveOn(used)
		}
		if failure.Code == connect.CodeUnauthenticated && i.connection.credentials.hasCertificateFile() {
			// Only a new connection can present a renewed certificate.
			i.connection.abandon(used)
		}
	case failure.kind == final:
		// The request could not be encoded.
	case i.connection.ctx.Err() != nil:
		failure = closedError("the client was closed during the call")
		failure.unprocessed = false
	case context.Cause(ctx) == errStreamUnanswered:
		i.connection.abandon(used)
	case ctx.Err() != nil:
		failure = contextError(ctx)
	case hasDeadline && time.Until(deadline) < attemptMin:
		// A proxy's or the server's timer has fired just before ours.
		failure = deadlineError()
	case errors.Is(err, errNotSent):
		i.connection.abandon(used)
	default:
		i.connection.moveOn(used)
	}
	return failure
}

// attemptID returns a new ID for attemptHeader, or "" for a call that has none. See "Late attempts" in
// docs/reference/protocol.md.
func attemptID(request connect.AnyRequest) string {
	_, isCancel := request.Any().(*bbqv1.CancelMessageRequest)
	if !isCancel && strings.HasPrefix(request.Spec().Procedure, "/bbq.v1.QueueService/") {
		return ""
	}
	return randomID()
}

// repeatWindow returns how long a request may be repeated after an attempt with an unknown outcome.
func repeatWindow(request connect.AnyRequest) time.Duration {
	if request.Spec().IdempotencyLevel != connect.IdempotencyUnknown || deleteResponse(request) != nil {
		return forever
	}
	numbered, ok := request.Any().(interface{ GetProducerId() string })
	if ok && numbered.GetProducerId() != "" {
		return producerWindow
	}
	return 0
}

// deleteResponse returns the response to a call for which NotFound from a repeat means success, or nil.
func deleteResponse(request connect.AnyRequest) connect.AnyResponse {
	switch request.Any().(type) {
	case *bbqv1.DeleteQueueRequest:
		return connect.NewResponse(new(bbqv1.DeleteQueueResponse))
	case *bbqv1.DeleteTopicRequest:
		return connect.NewResponse(new(bbqv1.DeleteTopicResponse))
	case *bbqv1.DeleteBindingRequest:
		return connect.NewResponse(new(bbqv1.DeleteBindingResponse))
	case *bbqv1.DeleteScheduleRequest:
		return connect.NewResponse(new(bbqv1.DeleteScheduleResponse))
	case *bbqv1.RevokeTokenRequest:
		return connect.NewResponse(new(bbqv1.RevokeTokenResponse))
	default:
		return nil
	}
}

// heartbeatInterceptor makes one attempt, and abandons a channel that gives no answer by the deadline.
type heartbeatInterceptor struct{ *interceptor }

func (i heartbeatInterceptor) WrapUnary(next connect.UnaryFunc) connect.UnaryFunc {
	return func(ctx context.Context, request connect.AnyRequest) (connect.AnyResponse, error) {
		response, channel, failure := i.attempt(ctx, request, next)
		if failure == nil {
			return response, nil
		}
		if channel != nil && failure.isUnanswered() {
			i.connection.abandon(channel)
		}
		return nil, failure
	}
}

func (i *interceptor) WrapStreamingClient(next connect.StreamingClientFunc) connect.StreamingClientFunc {
	return func(ctx context.Context, spec connect.Spec) connect.StreamingClientConn {
		ctx, cancel := context.WithCancel(ctx)
		channel, failure := i.connection.acquire(ctx)
		if failure == nil {
			context.AfterFunc(ctx, func() { i.connection.release(channel) })
		}
		route := route{channel, failure}
		conn := next(context.WithValue(ctx, routeKey{}, route), spec)
		i.authorize(conn.RequestHeader())
		return &stream{StreamingClientConn: conn, interceptor: i, route: route, ctx: ctx, cancel: cancel}
	}
}

func (i *interceptor) WrapStreamingHandler(next connect.StreamingHandlerFunc) connect.StreamingHandlerFunc {
	return next
}

// stream is a server stream whose failures are an [Error]. It is not repeated.
type stream struct {
	connect.StreamingClientConn
	interceptor *interceptor
	route       route
	ctx         context.Context
	// cancel releases the channel.
	cancel context.CancelFunc
}

// Send sends the headers too, because a server stream has one request.
func (s *stream) Send(request any) error {
	setNamespace(s.RequestHeader(), request)
	return s.convert(s.StreamingClientConn.Send(request))
}

func (s *stream) Receive(message any) error {
	for {
		if err := s.StreamingClientConn.Receive(message); err != nil {
			defer s.cancel()
			return s.convert(err)
		}
		s.interceptor.answered(nil)
		// An empty one only keeps proxies from closing the stream.
		if stats, ok := message.(*bbqv1.WatchStatsResponse); !ok || proto.Size(stats) > 0 {
			return nil
		}
	}
}

func (s *stream) CloseResponse() error {
	defer s.cancel()
	return s.StreamingClientConn.CloseResponse()
}

func (s *stream) convert(err error) error {
	switch {
	case err == nil, errors.Is(err, io.EOF):
		return err
	case s.route.failure != nil:
		return s.route.failure
	default:
		return s.interceptor.failed(s.ctx, s.route.channel, err)
	}
}

// backoff is exponential backoff with full jitter. The zero value is ready for the first failure.
type backoff struct{ bound time.Duration }

// next returns the pause after a failed attempt that began at started.
func (b *backoff) next(failure *Error, started time.Time) time.Duration {
	if b.bound == 0 {
		b.bound = backoffMin
		if failure.isTransport() {
			// A proxy's GOAWAY should cost no pause.
			return 0
		}
	}
	jitter := rand.N(b.bound)
	b.bound = min(2*b.bound, backoffMax)
	// An attempt that took long has been a pause already.
	return failure.RetryAfter + max(jitter-time.Since(started), 0)
}
