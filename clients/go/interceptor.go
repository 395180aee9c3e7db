package bbq

import (
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

const (
	forever = time.Duration(math.MaxInt64)
	// The server deduplicates a publish for 10 minutes and a transaction for an hour. These windows leave a
	// margin for transit.
	publishWindow     = 9 * time.Minute
	transactionWindow = 55 * time.Minute
	// A retry needs more than this much time before the deadline.
	attemptMin = 50 * time.Millisecond
)

// interceptor gives every call the token and the namespace header, and converts failures to [Error]. Unary
// calls also get a deadline, and retries where they are safe.
type interceptor struct {
	credentials *credentials
	// retire makes new calls use another link.
	retire func(*link)
	// ctx is the client's context. Cancelling it cancels all calls.
	ctx context.Context
	// polls ends before ctx, for the calls that Close does not wait for.
	polls  context.Context
	writes *writes
}

// lifetime returns the context whose end cancels a call. A subscription ends its streams by itself.
func (c interceptor) lifetime(spec connect.Spec) context.Context {
	isStream := spec.StreamType != connect.StreamTypeUnary
	if spec.Procedure == bbqv1connect.QueueServiceReceiveProcedure ||
		(isStream && spec.Procedure != bbqv1connect.QueueServiceSubscribeProcedure) {
		return c.polls
	}
	return c.ctx
}

// callContext derives a context that is also cancelled when the client closes.
func (c interceptor) callContext(ctx context.Context, spec connect.Spec) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.lifetime(spec), func() { cancel(errClientClosed) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

func (c interceptor) authorize(header http.Header) {
	if token := c.credentials.tokenAt(time.Now()); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
}

func (c interceptor) WrapUnary(next connect.UnaryFunc) connect.UnaryFunc {
	return func(ctx context.Context, request connect.AnyRequest) (connect.AnyResponse, error) {
		limit := Deadline
		switch message := request.Any().(type) {
		case *bbqv1.ReceiveRequest:
			limit += message.GetWait().AsDuration()
		case *bbqv1.PublishRequest, *bbqv1.AckRequest, *bbqv1.NackRequest, *bbqv1.TransactRequest:
			defer c.writes.begin().Done()
		}
		ctx, cancel := withDeadline(ctx, limit)
		defer cancel()
		if c.lifetime(request.Spec()).Err() != nil {
			return nil, errClientClosed
		}
		ctx, done := c.callContext(ctx, request.Spec())
		defer done()
		setNamespace(request.Header(), request.Any())
		otel.GetTextMapPropagator().Inject(ctx, propagation.HeaderCarrier(request.Header()))
		response, err := c.retry(ctx, request, next)
		if err != nil {
			err.stores = stores(request)
			return nil, err
		}
		return response, nil
	}
}

// batchedKey marks the context of a call that batches several callers' transactions. Its rejections are not
// retried, because a queue may never have space for the whole batch.
type batchedKey struct{}

// retry repeats a call until it succeeds, fails permanently, or has no time left for another attempt.
func (c interceptor) retry(
	ctx context.Context, request connect.AnyRequest, next connect.UnaryFunc,
) (connect.AnyResponse, *Error) {
	window, retries := deduplicationWindow(request), newBackoff()
	// The start time of the first failed attempt that may have taken effect.
	var firstUnknownAt time.Time
	shared := sharedCallOf(ctx)
	before := shared.previousFailure()
	for {
		started := time.Now()
		attemptCtx, attempt := withAttempt(ctx)
		shared.beginAttempt(attempt)
		c.authorize(request.Header())
		response, err := next(attemptCtx, request)
		if err == nil {
			shared.endAttempt(nil)
			c.credentials.observe(nil)
			return response, nil
		}
		failure := toError(ctx, err)
		c.observe(failure, attempt)
		failure.unprocessed = attempt.withdraw() || failure.unprocessed
		failure = failure.after(before)
		if !failure.unprocessed && firstUnknownAt.IsZero() {
			firstUnknownAt = started
		}
		failure.unprocessed = firstUnknownAt.IsZero()
		shared.endAttempt(failure)
		awaitsRenewal := c.credentials.awaitsRenewal(failure)
		if isRejection(failure.Code) && !awaitsRenewal && ctx.Value(batchedKey{}) != nil {
			return nil, failure
		}
		delay, ok := retries.before(deadlineOf(ctx), failure)
		if !ok || ctx.Err() != nil || !(failure.isTransient() || awaitsRenewal) ||
			(!failure.unprocessed && time.Since(firstUnknownAt)+delay > window) {
			return nil, failure
		}
		if err := sleep(ctx, delay); err != nil {
			ended := toError(ctx, err)
			ended.unprocessed = failure.unprocessed
			return nil, ended
		}
		before = failure
	}
}

// observe learns from a failure whether the credentials are accepted.
func (c interceptor) observe(failure *Error, attempt *attempt) {
	c.credentials.observe(failure)
	if failure.Code == connect.CodeUnauthenticated && c.credentials.hasCertificateFile() {
		// Only a new connection can present a renewed certificate.
		c.retire(attempt.link.Load())
	}
}

// deduplicationWindow returns how long a request can be repeated without taking effect twice.
func deduplicationWindow(request connect.AnyRequest) time.Duration {
	if request.Spec().IdempotencyLevel != connect.IdempotencyUnknown {
		return forever
	}
	switch message := request.Any().(type) {
	case *bbqv1.PublishRequest:
		if message.GetProducerId() != "" {
			return publishWindow
		}
	case *bbqv1.TransactRequest:
		if message.GetTransactionId() != "" {
			return transactionWindow
		}
	}
	return 0
}

// stores reports whether a request publishes messages.
func stores(request connect.AnyRequest) bool {
	switch request.Any().(type) {
	case *bbqv1.PublishRequest, *bbqv1.TransactRequest:
		return true
	default:
		return false
	}
}

func (c interceptor) WrapStreamingClient(next connect.StreamingClientFunc) connect.StreamingClientFunc {
	return func(ctx context.Context, spec connect.Spec) connect.StreamingClientConn {
		ctx, done := c.callContext(ctx, spec)
		conn := next(ctx, spec)
		c.authorize(conn.RequestHeader())
		return &stream{StreamingClientConn: conn, interceptor: c, ctx: ctx, attempt: attemptOf(ctx),
			done: done}
	}
}

func (c interceptor) WrapStreamingHandler(next connect.StreamingHandlerFunc) connect.StreamingHandlerFunc {
	return next
}

// stream converts a server stream's failures to [Error] and filters out its heartbeats.
type stream struct {
	connect.StreamingClientConn
	interceptor interceptor
	ctx         context.Context
	attempt     *attempt
	done        func()
	// started is set once a message has been received.
	started bool
}

// Send sends the headers too, because a server stream has one request.
func (s *stream) Send(request any) error {
	setNamespace(s.RequestHeader(), request)
	return s.StreamingClientConn.Send(request)
}

func (s *stream) CloseResponse() error {
	defer s.done()
	return s.StreamingClientConn.CloseResponse()
}

func (s *stream) receiveOne(message any) error {
	defer s.attempt.endMessage()
	return s.StreamingClientConn.Receive(message)
}

func (s *stream) Receive(message any) error {
	err := s.receiveOne(message)
	for err == nil && isHeartbeat(message) {
		err = s.receiveOne(message)
	}
	if err == nil {
		s.interceptor.credentials.observe(nil)
		s.started = true
		return nil
	}
	if errors.Is(err, io.EOF) {
		return err
	}
	failure := toError(s.ctx, err)
	failure.unprocessed = failure.unprocessed && !s.started
	s.interceptor.observe(failure, s.attempt)
	s.done()
	return failure
}

// isHeartbeat reports whether a message is empty, sent only to keep proxies from closing the stream.
func isHeartbeat(message any) bool {
	switch message := message.(type) {
	case *bbqv1.SubscribeResponse:
		return proto.Size(message) == 0
	case *bbqv1.WatchStatsResponse:
		return proto.Size(message) == 0
	default:
		return false
	}
}

// backoff is exponential backoff with full jitter from 100 ms to 2 s, added to the delay that the server
// requests. docs/protocol.md specifies it.
type backoff struct{ bound time.Duration }

func newBackoff() *backoff { return &backoff{bound: 100 * time.Millisecond} }

func (b *backoff) after(failed *Error) time.Duration {
	if failed.insight > 0 {
		// The retry waits for the connection, which paces its own attempts.
		return 0
	}
	jittered := rand.N(b.bound)
	b.bound = min(2*b.bound, 2*time.Second)
	return failed.RetryAfter + jittered
}

// before returns a delay that leaves time for a retry before end, or false if too little time is left.
func (b *backoff) before(end time.Time, failed *Error) (time.Duration, bool) {
	left := time.Until(end) - failed.RetryAfter
	return min(b.after(failed), failed.RetryAfter+left/2), left > attemptMin
}

func sleep(ctx context.Context, delay time.Duration) error {
	select {
	case <-time.After(delay):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
