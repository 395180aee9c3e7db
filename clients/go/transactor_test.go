package bbq

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// transacting is a transactor whose calls the test completes. Its first call is in flight, so later
// transactions are batched.
type transacting struct {
	*testing.T
	transactor *transactor
	calls      chan *bbqv1.TransactRequest
	answers    chan error
}

func newTransacting(t *testing.T) transacting {
	server := newServer()
	s := transacting{t, newTransactor(server.serve(t)), make(chan *bbqv1.TransactRequest, 10),
		make(chan error, 10)}
	t.Cleanup(func() { close(s.answers) })
	server.onTransact = func(request *bbqv1.TransactRequest) error {
		s.calls <- request
		if len(request.GetPublishes()) == 1 && request.GetAcks()[0].GetReceipts()[0] == "stale" {
			return rejection(connect.CodeAborted, "STALE_RECEIPT")
		}
		return <-s.answers
	}
	s.begin(t.Context(), "first")
	s.called("first")
	return s
}

func (s transacting) begin(ctx context.Context, receipt string) <-chan error {
	job := &Delivery{Queue: "q", Receipt: receipt, client: s.transactor.client, transactor: s.transactor,
		batchUntil: time.Now().Add(time.Hour)}
	ended := make(chan error, 1)
	go func() { ended <- job.AckAndPublish(ctx, "next", Message{Body: []byte(receipt)}) }()
	return ended
}

func (s transacting) add(ctx context.Context, receipt string) <-chan error {
	before := s.transactor.batcher.count()
	ended := s.begin(ctx, receipt)
	until(s.T, receipt+" waits", func() bool { return s.transactor.batcher.count() > before })
	return ended
}

func (s transacting) called(receipts ...string) (id string) {
	s.Helper()
	var call *bbqv1.TransactRequest
	soon(s.T, "a call", func() { call = <-s.calls })
	var bodies []string
	for _, publish := range call.GetPublishes() {
		bodies = append(bodies, string(publish.GetMessages()[0].GetBody()))
	}
	same(s.T, "acked", call.GetAcks()[0].GetReceipts(), receipts)
	same(s.T, "published", bodies, receipts)
	return call.GetTransactionId()
}

func (s transacting) answer(errs ...error) {
	for _, err := range errs {
		s.answers <- err
	}
}

func (s transacting) ends(ended <-chan error, cause error, words string) {
	s.Helper()
	if err := <-ended; !errors.Is(err, cause) || !strings.Contains(fmt.Sprint(err), words) {
		s.Fatalf("%v, not %v with %q", err, cause, words)
	}
}

func TestWaitingTransactionsShareOneRetryableCall(t *testing.T) {
	s := newTransacting(t)
	a, b := s.add(t.Context(), "a"), s.add(t.Context(), "b")
	s.answer(nil, rejection(connect.CodeUnavailable, "AWAY"))
	if id, again := s.called("a", "b"), s.called("a", "b"); id == "" || id != again {
		t.Fatalf("ids %q and %q", id, again)
	}
	if len(a)+len(b) > 0 {
		t.Fatal("returned before the answer")
	}
	s.answer(nil)
	s.ends(a, nil, "")
	s.ends(b, nil, "")
}

func TestEachHandlerMakesItsOwnCallAfterARejection(t *testing.T) {
	stale, full := rejection(connect.CodeAborted, "STALE_RECEIPT"),
		connect.NewError(connect.CodeResourceExhausted, nil)
	retry, _ := connect.NewErrorDetail(&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Millisecond)})
	full.AddDetail(retry)
	for name, shared := range map[string]struct {
		answers []error
		words   string
	}{
		"a stale receipt": {[]error{nil, stale, nil}, "nothing was stored"},
		"a full queue":    {[]error{nil, full, nil}, "nothing was stored"},
		"after a lost answer": {[]error{nil, rejection(connect.CodeUnavailable, "AWAY"), stale, nil},
			"not known"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newTransacting(t)
			good, bad := s.add(t.Context(), "a"), s.add(t.Context(), "stale")
			s.answer(shared.answers...)
			s.ends(good, nil, "")
			s.ends(bad, ErrLeaseLost, shared.words)
		})
	}
}

func TestACancelledHandlerDoesNotFailOthers(t *testing.T) {
	s := newTransacting(t)
	early, cancelEarly := context.WithCancel(t.Context())
	late, cancelLate := context.WithCancel(t.Context())
	a, b, c := s.add(early, "a"), s.add(late, "b"), s.add(t.Context(), "c")
	cancelEarly()
	s.ends(a, context.Canceled, "nothing was stored")
	s.answer(nil)
	s.called("b", "c")
	cancelLate()
	s.ends(b, context.Canceled, "not known")
	s.answer(nil)
	s.ends(c, nil, "")
}

func TestABatchIsCancelledWhenAllItsHandlersAre(t *testing.T) {
	s := newTransacting(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	s.add(ctx, "a")
	s.answer(nil)
	s.called("a")
	cancel()
	s.begin(t.Context(), "b")
	s.called("b")
}

func TestARejectionIsFinalForABatchOfOne(t *testing.T) {
	s := newTransacting(t)
	a := s.add(t.Context(), "a")
	s.answer(nil, rejection(connect.CodeAborted, "STALE_RECEIPT"), nil)
	s.ends(a, ErrLeaseLost, "nothing was stored")
}
