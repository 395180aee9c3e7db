package bbq

import (
	"context"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// Only handlers this quick share calls. Slower ones don't end together, and would wait for each other's calls.
	quick = time.Millisecond
	// A larger transaction gains little from sharing a call, and would delay the others.
	sharedBytesMax = 16 << 10
	// So many fit the server's default limit for a request.
	sharedMax = 256
)

// transactor sends the transactions of one worker's handlers in shared calls, because a call costs far more than a message.
//
// One handler's mistake never fails another: if the server refuses a shared call, each handler makes its own.
// Only transactions with an ack are shared. The server takes a receipt once, so the second call can't publish twice.
type transactor struct {
	client  *Client
	batcher batcher[*transaction, struct{}]
	// expected is how many handlers were waiting when the last call was answered.
	expected int
}

type transaction struct {
	ctx     context.Context
	request *bbqv1.TransactRequest
	// The first to set taken decides: the call that sends the transaction, or the handler that gives up.
	taken atomic.Bool
	// alone says that its call had no others, so a refusal is about this one.
	alone bool
}

func newTransactor(client *Client) *transactor {
	t := &transactor{client: client}
	t.batcher.call, t.batcher.gather, t.batcher.itemsMax = t.callAll, t.gather, sharedMax
	return t
}

func isShareable(request *bbqv1.TransactRequest) bool {
	return len(request.GetAcks()) > 0 && proto.Size(request) <= sharedBytesMax
}

func (t *transactor) transact(ctx context.Context, request *bbqv1.TransactRequest) error {
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	// A handler that gives up may reuse its body while the call goes on.
	one := &transaction{ctx: ctx, request: proto.CloneOf(request)}
	shared := t.share(ctx, one)
	if shared == nil {
		return nil
	}
	if ctx.Err() != nil || !isRefusal(shared.Code) || (one.alone && !shared.passes()) {
		return shared
	}
	_, err := t.client.Queues.Transact(ctx, request)
	if err == nil {
		return nil
	}
	own := typed(ctx, err)
	own.unprocessed = own.unprocessed && shared.unprocessed
	return own
}

func (t *transactor) share(ctx context.Context, own *transaction) *Error {
	answer := make(chan error, 1)
	t.batcher.put(own, func(outcome outcome[struct{}]) { answer <- outcome.err })
	select {
	case err := <-answer:
		if err == nil {
			return nil
		}
		if ctx.Err() == nil {
			return typed(ctx, err)
		}
	case <-ctx.Done():
	}
	ended := typed(ctx, ctx.Err())
	ended.stores, ended.unprocessed = true, own.taken.CompareAndSwap(false, true)
	return ended
}

// gather waits for the handlers of the last call. Otherwise they split into two groups that wait for each other's calls.
func (t *transactor) gather() {
	t.batcher.await(t.expected, quick)
	t.expected = 0
}

func (t *transactor) callAll(batch []*transaction) []outcome[struct{}] {
	var taken []*transaction
	var places []int
	outcomes := make([]outcome[struct{}], len(batch))
	for at, one := range batch {
		if one.ctx.Err() == nil && one.taken.CompareAndSwap(false, true) {
			taken, places = append(taken, one), append(places, at)
		} else {
			outcomes[at].err = one.ctx.Err()
		}
	}
	if len(taken) > 0 {
		err := t.call(taken)
		for _, at := range places {
			outcomes[at].err = err
		}
	}
	t.expected = min(len(taken)+t.batcher.count(), sharedMax)
	return outcomes
}

// call lasts until the last of its handlers has given up. It belongs to the trace of the first.
func (t *transactor) call(all []*transaction) error {
	ctx := trace.ContextWithSpanContext(context.Background(), trace.SpanContextFromContext(all[0].ctx))
	ctx, cancel := context.WithDeadline(context.WithValue(ctx, sharing{}, true), lastDeadline(all))
	defer cancel()
	var gone atomic.Int64
	acks := &bbqv1.AckRequest{Queue: all[0].request.GetAcks()[0].GetQueue()}
	request := &bbqv1.TransactRequest{TransactionId: randomID(), Acks: []*bbqv1.AckRequest{acks}}
	for _, one := range all {
		one.alone = len(all) == 1
		acks.Receipts = append(acks.Receipts, one.request.GetAcks()[0].GetReceipts()...)
		request.Publishes = append(request.Publishes, one.request.GetPublishes()...)
		stop := context.AfterFunc(one.ctx, func() {
			if gone.Add(1) == int64(len(all)) {
				cancel()
			}
		})
		defer stop()
	}
	_, err := t.client.Queues.Transact(ctx, request)
	return err
}

func lastDeadline(all []*transaction) (last time.Time) {
	for _, one := range all {
		if end, _ := one.ctx.Deadline(); end.After(last) {
			last = end
		}
	}
	return last
}
