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
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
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

// interceptor provides the connect.ClientInterceptor and the connecthttp.HTTPClient of the generated clients. It
// acquires a channel for each attempt, and passes it to Do in the context.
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

// route is the state of one attempt.
type route struct {
	channel *channel
	// procedure is the path of the method.
	procedure string
	// header has the client's own headers, which replace the caller's.
	header http.Header
	// info is the attempt's own, because concurrent calls may share the caller's.
	info *connect.CallInfo
}

type routeKey struct{}

// obstacleKey is the key of an *atomic.Pointer[Error] that is told each failure after which a call is repeated.
type obstacleKey struct{}

// Do sends a request on its attempt's channel.
func (i *interceptor) Do(request *http.Request) (*http.Response, error) {
	route := request.Context().Value(routeKey{}).(route)
	maps.Copy(request.Header, route.header)
	to := route.channel.to
	request.URL.Scheme, request.URL.Host, request.Host = to.Scheme, to.Host, ""
	response, err := route.channel.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK ||
		!strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc") {
		_ = response.Body.Close()
		return nil, notGRPC(to, route.procedure, response)
	}
	i.connection.discover(response.Header)
	return response, nil
}

// newRoute returns the route of an attempt on a channel, and the context that carries the route to Do.
func (i *interceptor) newRoute(ctx context.Context, channel *channel, spec connect.Spec) (context.Context, route) {
	caller, _ := connect.CallInfoForClientContext(ctx)
	ctx, info := connect.NewClientContext(ctx)
	for key, values := range caller.RequestHeader().All() {
		info.RequestHeader().SetValues(key, values)
	}
	route := route{channel: channel, procedure: spec.Procedure, header: http.Header{}, info: info}
	if token := i.connection.credentials.tokenAt(time.Now()); token != "" {
		route.header.Set("Authorization", "Bearer "+token)
	}
	return context.WithValue(ctx, routeKey{}, route), route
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

// intercept returns an interceptor that opens each stream once, and has run make each unary call.
func (i *interceptor) intercept(run func(context.Context, *unaryCall) *Error) connect.ClientInterceptor {
	return func(next connect.ClientFunc) connect.ClientFunc {
		return func(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
			if spec.StreamType != connect.StreamTypeUnary {
				return i.openStream(ctx, spec, next)
			}
			return &unaryCall{ctx: ctx, spec: spec, next: next, run: run}, nil
		}
	}
}

// unaryCall is a connect.ClientStream that holds its request back until Receive, so that it can be repeated.
type unaryCall struct {
	ctx               context.Context
	spec              connect.Spec
	next              connect.ClientFunc
	run               func(context.Context, *unaryCall) *Error
	request, response any
	// attempt is the next value of attemptHeader, or "" for a call that has none.
	attempt string
}

func (c *unaryCall) SendHeaders() error { return nil }
func (c *unaryCall) CloseSend() error   { return nil }
func (c *unaryCall) Close() error       { return nil }

func (c *unaryCall) Send(request any) error {
	c.request = request
	return nil
}

func (c *unaryCall) Receive(response any) error {
	c.response = response
	if failure := c.run(c.ctx, c); failure != nil {
		return failure
	}
	return nil
}

// exchange sends the request on a new stream, and reads the response.
func (c *unaryCall) exchange(ctx context.Context) error {
	stream, err := c.next(ctx, c.spec)
	if err != nil {
		return err
	}
	defer stream.Close()
	// After io.EOF, Receive returns why the call has ended.
	if err := stream.Send(c.request); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if err := stream.CloseSend(); err != nil {
		return err
	}
	return stream.Receive(c.response)
}

// longPoll is a request of Receive or GetMessage.
type longPoll interface{ GetWait() *durationpb.Duration }

func (i *interceptor) callWithRetries(ctx context.Context, call *unaryCall) *Error {
	limit := Deadline
	switch message := call.request.(type) {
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
	failure := i.retry(ctx, call)
	if failure == nil {
		return nil
	}
	switch call.request.(type) {
	case *bbqv1.PublishRequest, *bbqv1.TransactRequest:
		failure.stores = true
	}
	return failure
}

// retry repeats a call until it succeeds, must not be repeated, or has no time left for another attempt.
func (i *interceptor) retry(ctx context.Context, call *unaryCall) *Error {
	deadline, _ := ctx.Deadline()
	var retries backoff
	// uncertainSince is the start of the first attempt that may have had an effect.
	var uncertainSince time.Time
	// obstacle is the error of the latest attempt that did not time out.
	var obstacle *Error
	id := attemptID(call)
	for number := 1; ; number++ {
		if id != "" {
			call.attempt = fmt.Sprintf("%s.%d", id, number)
		}
		started := time.Now()
		_, failure := i.attempt(ctx, call)
		if failure == nil {
			return nil
		}
		if failure.Code == connect.CodeNotFound && !uncertainSince.IsZero() && isDelete(call) {
			return nil
		}
		if !failure.unprocessed && uncertainSince.IsZero() {
			uncertainSince = started
		}
		left := time.Until(deadline) - attemptMin
		if !uncertainSince.IsZero() {
			left = min(left, repeatWindow(call)-time.Since(uncertainSince))
		}
		hasExpired := failure.isUnanswered() && ctx.Err() != nil
		if hasExpired || left <= failure.RetryAfter || !i.mayPass(failure) {
			failure.unprocessed = uncertainSince.IsZero()
			return explainRetries(failure, obstacle)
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
func (i *interceptor) attempt(ctx context.Context, call *unaryCall) (*channel, *Error) {
	channel, failure := i.connection.acquire(ctx)
	if failure != nil {
		return nil, failure
	}
	defer i.connection.release(channel)
	ctx, route := i.newRoute(ctx, channel, call.spec)
	if call.attempt != "" {
		route.header.Set(attemptHeader, call.attempt)
	}
	setNamespace(route.header, call.request)
	i.telemetry.propagator().Inject(ctx, propagation.HeaderCarrier(route.header))
	if err := call.exchange(ctx); err != nil {
		return channel, i.failed(ctx, route, err)
	}
	i.answered(nil)
	return channel, nil
}

// answered records an answer from BBQ; failure is nil after a success.
func (i *interceptor) answered(failure *Error) {
	i.hasAnswered.Store(true)
	i.connection.credentials.observe(failure)
}

// failed converts the error of an attempt, and leaves its channel if another may do better.
func (i *interceptor) failed(ctx context.Context, route route, err error) *Error {
	used := route.channel
	failure := attemptError(used.to, route.procedure, err, route.info.ResponseTrailer())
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
		// The request could not be encoded, or a proxy has denied it.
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
func attemptID(call *unaryCall) string {
	_, isCancel := call.request.(*bbqv1.CancelMessageRequest)
	if !isCancel && strings.HasPrefix(call.spec.Procedure, "/bbq.v1.QueueService/") {
		return ""
	}
	return randomID()
}

// repeatWindow returns how long a request may be repeated after an attempt with an unknown outcome.
func repeatWindow(call *unaryCall) time.Duration {
	if call.spec.IdempotencyLevel != connect.IdempotencyUnknown || isDelete(call) {
		return forever
	}
	numbered, ok := call.request.(interface{ GetProducerId() string })
	if ok && numbered.GetProducerId() != "" {
		return producerWindow
	}
	return 0
}

// isDelete reports whether NotFound from a repeat of the call means success.
func isDelete(call *unaryCall) bool {
	switch call.request.(type) {
	case *bbqv1.DeleteQueueRequest, *bbqv1.DeleteTopicRequest, *bbqv1.DeleteBindingRequest,
		*bbqv1.DeleteScheduleRequest, *bbqv1.RevokeTokenRequest:
		return true
	default:
		return false
	}
}

// callOnce makes one attempt, and abandons a channel that gives no answer by the deadline.
func (i *interceptor) callOnce(ctx context.Context, call *unaryCall) *Error {
	channel, failure := i.attempt(ctx, call)
	if failure != nil && channel != nil && failure.isUnanswered() {
		i.connection.abandon(channel)
	}
	return failure
}

func (i *interceptor) openStream(
	ctx context.Context, spec connect.Spec, next connect.ClientFunc,
) (connect.ClientStream, error) {
	channel, failure := i.connection.acquire(ctx)
	if failure != nil {
		return nil, failure
	}
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { i.connection.release(channel) })
	ctx, route := i.newRoute(ctx, channel, spec)
	opened, err := next(ctx, spec)
	if err != nil {
		defer cancel()
		return nil, i.failed(ctx, route, err)
	}
	return &stream{ClientStream: opened, interceptor: i, route: route, ctx: ctx, cancel: cancel}, nil
}

// stream is a server stream whose failures are an [Error]. It is not repeated.
type stream struct {
	connect.ClientStream
	interceptor *interceptor
	route       route
	ctx         context.Context
	// cancel releases the channel.
	cancel context.CancelFunc
}

// Send sends the headers too, because a server stream has one request.
func (s *stream) Send(request any) error {
	setNamespace(s.route.header, request)
	return s.convert(s.ClientStream.Send(request))
}

func (s *stream) Receive(message any) error {
	for {
		if err := s.ClientStream.Receive(message); err != nil {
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

func (s *stream) Close() error {
	defer s.cancel()
	return s.ClientStream.Close()
}

func (s *stream) convert(err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	return s.interceptor.failed(s.ctx, s.route, err)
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
