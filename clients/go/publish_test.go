package bbq

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestARetriedPublishKeepsItsSequenceNumber(t *testing.T) {
	server := newServer()
	server.onPublish = func(_ context.Context, messages []*bbqv1.Message) error {
		if string(messages[0].GetBody()) == "b" && len(server.calls) == 2 {
			return connect.NewError(connect.CodeUnavailable, errors.New("stored, but nobody knows"))
		}
		return nil
	}
	client := server.serve(t)
	for _, body := range []string{"a", "b", "c"} {
		if _, err := client.Publish(t.Context(), "q", Message{Body: []byte(body)}); err != nil {
			t.Fatal(err)
		}
	}
	var calls []uint64
	for _, call := range server.calls {
		if call.GetProducerId() != server.calls[0].GetProducerId() || len(call.GetProducerId()) != 32 {
			t.Fatalf("the producer is %q", call.GetProducerId())
		}
		if call.GetFirstUnconfirmedSequence() != call.GetRequestSequence() {
			t.Fatalf("while %d was open, %d was the first", call.GetRequestSequence(),
				call.GetFirstUnconfirmedSequence())
		}
		calls = append(calls, call.GetRequestSequence())
	}
	if len(calls) != 4 || calls[0] != 1 || calls[1] != 2 || calls[2] != 2 || calls[3] != 3 {
		t.Fatal(calls)
	}
}

func TestPublishBlocksWhileTooManyCallsAreUnconfirmed(t *testing.T) {
	closed := make(chan struct{})
	producer := newProducer(closed)
	begin := func(ctx context.Context) (uint64, uint64) {
		call, first, err := producer.begin(ctx)
		if err != nil {
			t.Fatal(err)
		}
		return call, first
	}
	for range unconfirmedMax {
		begin(t.Context())
	}
	producer.end(2)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, _, err := producer.begin(canceled); err == nil || !err.(*Error).Unprocessed() {
		t.Fatal("the window advanced although the first call is unconfirmed")
	}
	started := make(chan [2]uint64)
	go func() {
		call, first := begin(t.Context())
		started <- [2]uint64{call, first}
	}()
	producer.end(1)
	if is := <-started; is != [2]uint64{unconfirmedMax + 1, 3} {
		t.Fatal(is)
	}
	for range 1 {
		begin(t.Context())
	}
	close(closed)
	if _, _, err := producer.begin(t.Context()); !errors.Is(err, ErrClosed) {
		t.Fatal(err)
	}
}

func TestAnErrorSaysWhetherAnythingWasStored(t *testing.T) {
	server := newServer()
	var refused error
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	server.onPublish = func(ctx context.Context, _ []*bbqv1.Message) error {
		if refused != nil {
			return refused
		}
		cancel()
		<-ctx.Done()
		return ctx.Err()
	}
	client := server.serve(t)
	refused = rejection(connect.CodeResourceExhausted, "QUEUE_FULL")
	_, err := client.Publish(t.Context(), "q", Message{})
	if own, ok := errors.AsType[*Error](err); !ok || !own.Unprocessed() ||
		!strings.HasSuffix(err.Error(), "; nothing was stored") {
		t.Fatal(err)
	}
	refused = nil
	_, err = client.Publish(ctx, "q", Message{})
	if own, ok := errors.AsType[*Error](err); !ok || own.Unprocessed() ||
		!strings.Contains(err.Error(), "not known whether anything was stored") {
		t.Fatal(err)
	}
}

// The second attempt is rejected, but the first may have taken effect.
func TestAnUnknownOutcomeStaysUnknownAfterARejectedRetry(t *testing.T) {
	server := newServer()
	server.onPublish = func(context.Context, []*bbqv1.Message) error {
		if len(server.calls) == 1 {
			return connect.NewError(connect.CodeUnavailable, errors.New("stored, but nobody knows"))
		}
		return rejection(connect.CodeNotFound, "QUEUE_NOT_FOUND")
	}
	_, err := server.serve(t).Publish(t.Context(), "q", Message{})
	if own, ok := errors.AsType[*Error](err); !ok || own.Unprocessed() || own.Reason != "QUEUE_NOT_FOUND" {
		t.Fatal(err)
	}
}

func TestAPublishIsRetriedOnlyWithinTheDeduplicationWindow(t *testing.T) {
	lost := func(ctx context.Context, _ connect.AnyRequest) (connect.AnyResponse, error) {
		attemptOf(ctx).claim()
		return nil, connect.NewError(connect.CodeUnavailable, errors.New("the connection was lost"))
	}
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		started := time.Now()
		_, err := interceptor{credentials: new(credentials)}.retry(ctx,
			connect.NewRequest(&bbqv1.PublishRequest{ProducerId: "p"}), lost)
		if took := time.Since(started); err == nil || took > publishWindow ||
			took < publishWindow-5*time.Second {
			t.Fatal(took, err)
		}
	})
}
