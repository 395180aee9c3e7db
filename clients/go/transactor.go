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
	// Only handlers this fast are batched. Slower ones finish at different times and would only wait for each
	// other.
	batchWindow = time.Millisecond
	// A larger transaction gains little from batching and would delay the others.
	batchedBytesMax = 16 << 10
	// This many transactions fit the server's default request size limit.
	batchMax = 256
)

// transactor batches the transactions of one worker's handlers, because a call costs far more than a message.
//
// One handler's invalid transaction never fails another's: if the server rejects a batch, each handler sends
// its own. That cannot publish twice, because only transactions with an ack are batched and the server
// accepts a receipt once.
type transactor struct {
	client  *Client
	batcher batcher[*transaction, struct{}]
	// expected is the size of the next batch if every handler of the last one submits again.
	expected int
}

type transaction struct {
	ctx     context.Context
	request *bbqv1.TransactRequest
	// claimed is set by whichever comes first: the batch that sends the transaction, or the handler that
	// stops waiting.
	claimed atomic.Bool
	// alone is set if the batch had no other transaction, so a rejection is about this one.
	alone bool
	// response is valid once the batch has succeeded.
	response *bbqv1.PublishResponse
}

func newTransactor(client *Client) *transactor {
	t := &transactor{client: client}
	t.batcher.call, t.batcher.gather, t.batcher.itemsMax = t.callAll, t.gather, batchMax
	return t
}

func isBatchable(request *bbqv1.TransactRequest) bool {
	return len(request.GetAcks()) > 0 && proto.Size(request) <= batchedBytesMax
}

// publishAt returns the response to one publish of a transaction, or nil.
func publishAt(response *bbqv1.TransactResponse, index int) *bbqv1.PublishResponse {
	if index >= len(response.GetPublishes()) {
		return nil
	}
	return response.GetPublishes()[index]
}

// transact sends a transaction that has one publish.
func (t *transactor) transact(
	ctx context.Context, request *bbqv1.TransactRequest,
) (*bbqv1.PublishResponse, error) {
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	// Clone, because a handler that stops waiting may reuse its body while the call is in flight.
	one := &transaction{ctx: ctx, request: proto.CloneOf(request)}
	batchErr := t.submit(ctx, one)
	if batchErr == nil {
		return one.response, nil
	}
	if ctx.Err() != nil || !isRejection(batchErr.Code) || (one.alone && !batchErr.isTransient()) {
		return nil, batchErr
	}
	response, err := t.client.Queues.Transact(ctx, request)
	if err == nil {
		return publishAt(response, 0), nil
	}
	own := toError(ctx, err)
	own.unprocessed = own.unprocessed && batchErr.unprocessed
	return nil, own
}

func (t *transactor) submit(ctx context.Context, own *transaction) *Error {
	result := make(chan error, 1)
	t.batcher.put(own, func(outcome outcome[struct{}]) { result <- outcome.err })
	select {
	case err := <-result:
		if err == nil {
			return nil
		}
		if ctx.Err() == nil {
			return toError(ctx, err)
		}
	case <-ctx.Done():
	}
	ended := toError(ctx, ctx.Err())
	ended.stores, ended.unprocessed = true, own.claimed.CompareAndSwap(false, true)
	return ended
}

// gather briefly waits for the handlers of the last batch. Otherwise they split into two alternating groups.
func (t *transactor) gather() {
	t.batcher.await(t.expected, batchWindow)
	t.expected = 0
}

func (t *transactor) callAll(batch []*transaction) []outcome[struct{}] {
	var claimed []*transaction
	var indexes []int
	outcomes := make([]outcome[struct{}], len(batch))
	for i, one := range batch {
		if one.ctx.Err() == nil && one.claimed.CompareAndSwap(false, true) {
			claimed, indexes = append(claimed, one), append(indexes, i)
		} else {
			outcomes[i].err = one.ctx.Err()
		}
	}
	if len(claimed) > 0 {
		err := t.call(claimed)
		for _, i := range indexes {
			outcomes[i].err = err
		}
	}
	t.expected = min(len(claimed)+t.batcher.count(), batchMax)
	return outcomes
}

// call sends a batch, and is cancelled once all its handlers have stopped waiting. It belongs to the trace of
// the first transaction.
func (t *transactor) call(all []*transaction) error {
	ctx := trace.ContextWithSpanContext(context.Background(), trace.SpanContextFromContext(all[0].ctx))
	var last time.Time
	var budgets []postponer
	for _, one := range all {
		if end := deadlineOf(one.ctx); end.After(last) {
			last = end
		}
		budgets = append(budgets, budgetOf(one.ctx))
	}
	ctx, cancel := withDeadline(context.WithValue(ctx, batchedKey{}, true), time.Until(last), budgets...)
	defer cancel()
	var abandoned atomic.Int64
	acks := &bbqv1.AckRequest{Queue: all[0].request.GetAcks()[0].GetQueue()}
	request := &bbqv1.TransactRequest{TransactionId: randomID(), Acks: []*bbqv1.AckRequest{acks}}
	for _, one := range all {
		one.alone = len(all) == 1
		acks.Receipts = append(acks.Receipts, one.request.GetAcks()[0].GetReceipts()...)
		request.Publishes = append(request.Publishes, one.request.GetPublishes()...)
		stop := context.AfterFunc(one.ctx, func() {
			if abandoned.Add(1) == int64(len(all)) {
				cancel()
			}
		})
		defer stop()
	}
	response, err := t.client.Queues.Transact(ctx, request)
	for i, one := range all {
		one.response = publishAt(response, i)
	}
	return err
}
