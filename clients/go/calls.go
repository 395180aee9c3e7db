package bbq

import (
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
	"time"

	"connectrpc.com/connect"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Deadline is how long a call may take whose context has no deadline.
const Deadline = 30 * time.Second

const (
	forever = time.Duration(math.MaxInt64)
	// The server recognises a publish that comes again for 10 minutes, and a transaction for an hour. A try may take a while to
	// get there.
	publishKnown     = 9 * time.Minute
	transactionKnown = 55 * time.Minute
	// There is no other try if less than this is left.
	tryMin = 50 * time.Millisecond
)

// calls is the way of every call: a token, a deadline, other tries where they are safe, and errors of our own.
type calls struct {
	credentials *credentials
	// ctx is the client's: its end is that of all calls.
	ctx context.Context
}

// withDeadline gives a context this deadline if it has none.
func withDeadline(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, limit)
}

// calling is the context of a call, which the end of the client cancels too.
func (c calls) calling(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.ctx, func() { cancel(errClientClosed) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

func (c calls) sign(header http.Header) {
	if token := c.credentials.tokenAt(time.Now()); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
}

func (c calls) WrapUnary(next connect.UnaryFunc) connect.UnaryFunc {
	return func(ctx context.Context, request connect.AnyRequest) (connect.AnyResponse, error) {
		limit := Deadline
		if receive, ok := request.Any().(*bbqv1.ReceiveRequest); ok {
			limit += receive.GetWait().AsDuration()
		}
		ctx, cancel := withDeadline(ctx, limit)
		defer cancel()
		if c.ctx.Err() != nil {
			return nil, errClientClosed
		}
		ctx, done := c.calling(ctx)
		defer done()
		otel.GetTextMapPropagator().Inject(ctx, propagation.HeaderCarrier(request.Header()))
		response, err := c.try(ctx, request, next)
		if err != nil {
			err.stores = stores(request)
			return nil, err
		}
		return response, nil
	}
}

// taking is in the context of a try: whether a connection has taken it. The first to say so decides: the wire, or the caller who gives up.
type taking struct{}

// sharing is in the context of a call that several callers share. It doesn't wait for room: a queue may never have room for all at once.
type sharing struct{}

// try makes a call until it succeeds, fails for good, or there is no time for another try.
func (c calls) try(ctx context.Context, request connect.AnyRequest, next connect.UnaryFunc) (connect.AnyResponse, *Error) {
	end, _ := ctx.Deadline()
	known, pause := knownFor(request), newBackoff()
	// When the first try began whose effect is not known.
	var unknown time.Time
	var before *Error
	for {
		begun, taken := time.Now(), new(atomic.Bool)
		c.sign(request.Header())
		response, err := next(context.WithValue(ctx, taking{}, taken), request)
		if err == nil {
			return response, nil
		}
		own := typed(ctx, err)
		// Now no connection takes it any more.
		own.unprocessed = taken.CompareAndSwap(false, true) || own.unprocessed
		if !own.unprocessed && unknown.IsZero() {
			unknown = begun
		}
		own.unprocessed = unknown.IsZero()
		if before != nil && own.Code == connect.CodeDeadlineExceeded {
			own.Message += "; the try before failed: " + before.Message
		}
		if isRefusal(own.Code) && ctx.Value(sharing{}) != nil {
			return nil, own
		}
		delay, ok := pause.before(end, own)
		if !ok || !own.passes() || (!own.unprocessed && time.Since(unknown)+delay > known) {
			return nil, own
		}
		if err := sleep(ctx, delay); err != nil {
			ended := typed(ctx, err)
			ended.unprocessed = own.unprocessed
			return nil, ended
		}
		before = own
	}
}

// knownFor is how long after a call the same call does no more than the first one did, or says what it did.
func knownFor(request connect.AnyRequest) time.Duration {
	if request.Spec().IdempotencyLevel != connect.IdempotencyUnknown {
		return forever
	}
	switch message := request.Any().(type) {
	case *bbqv1.PublishRequest:
		if message.GetProducerId() != "" {
			return publishKnown
		}
	case *bbqv1.TransactRequest:
		if message.GetTransactionId() != "" {
			return transactionKnown
		}
	}
	return 0
}

// stores says whether a call brings messages.
func stores(request connect.AnyRequest) bool {
	switch request.Any().(type) {
	case *bbqv1.PublishRequest, *bbqv1.TransactRequest:
		return true
	default:
		return false
	}
}

func (c calls) WrapStreamingClient(next connect.StreamingClientFunc) connect.StreamingClientFunc {
	return func(ctx context.Context, spec connect.Spec) connect.StreamingClientConn {
		ctx, done := c.calling(ctx)
		conn := next(ctx, spec)
		c.sign(conn.RequestHeader())
		return &stream{StreamingClientConn: conn, ctx: ctx, done: done}
	}
}

func (c calls) WrapStreamingHandler(next connect.StreamingHandlerFunc) connect.StreamingHandlerFunc {
	return next
}

// stream gives errors of our own, and no heartbeats.
type stream struct {
	connect.StreamingClientConn
	ctx  context.Context
	done func()
	// begun says that something came.
	begun bool
}

func (s *stream) CloseResponse() error {
	defer s.done()
	return s.StreamingClientConn.CloseResponse()
}

func (s *stream) Receive(message any) error {
	err := s.StreamingClientConn.Receive(message)
	for err == nil && isHeartbeat(message) {
		err = s.StreamingClientConn.Receive(message)
	}
	if err == nil {
		s.begun = true
		return nil
	}
	if errors.Is(err, io.EOF) {
		return err
	}
	own := typed(s.ctx, err)
	own.unprocessed = own.unprocessed && !s.begun
	s.done()
	return own
}

// isHeartbeat says whether a message only keeps proxies from closing a stream.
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

// backoff gives pauses between tries, as docs/protocol.md has them: a random part of a bound that doubles from 100 ms to 2 s, and what the
// server asked for.
type backoff struct{ bound time.Duration }

func newBackoff() *backoff { return &backoff{bound: 100 * time.Millisecond} }

func (b *backoff) after(failed *Error) time.Duration {
	jittered := rand.N(b.bound)
	b.bound = min(2*b.bound, 2*time.Second)
	return failed.RetryAfter + jittered
}

// before is a delay after which there is still time for another try; false if there is none.
func (b *backoff) before(end time.Time, failed *Error) (time.Duration, bool) {
	left := time.Until(end) - failed.RetryAfter
	return min(b.after(failed), failed.RetryAfter+left/2), left > tryMin
}

func sleep(ctx context.Context, delay time.Duration) error {
	select {
	case <-time.After(delay):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
