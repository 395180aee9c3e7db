package bbq

import (
	"context"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// receiptsMax is the most receipts of one call.
	receiptsMax = 10_000
	// reasonBytesMax is the most that the server takes as a reason.
	reasonBytesMax = 1024
	// settlingFor is how long a settlement is tried: as long as the longest lease.
	settlingFor = 12 * time.Hour
)

// NackOption says how messages are given back.
type NackOption interface{ nack(verdict *verdict) }

// Delay is how long a message that is given back waits before its next attempt, instead of the queue's backoff; 0 means not at
// all.
type Delay time.Duration

// Reason is kept with the message if it becomes a dead letter; longer ones are cut after 1 KiB.
type Reason string

func (d Delay) nack(verdict *verdict)  { verdict.delayed, verdict.delay = true, time.Duration(d) }
func (r Reason) nack(verdict *verdict) { verdict.reason = cut(string(r)) }

// settlement is a receipt and what becomes of its message.
type settlement struct {
	receipt string
	verdict verdict
}

// settling is a settlement and the span that waits for it.
type settling struct {
	settlement
	span trace.SpanContext
}

// verdict is an ack or a nack; those that are equal share a call.
type verdict struct {
	ack bool
	// unstarted says that nobody began to work on the message.
	unstarted  bool
	delayed    bool
	delay      time.Duration
	deadLetter bool
	reason     string
}

func nacked(options []NackOption) verdict {
	var verdict verdict
	for _, option := range options {
		option.nack(&verdict)
	}
	return verdict
}

// cut makes a text one that the server takes as a reason.
func cut(text string) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	if len(text) <= reasonBytesMax {
		return text
	}
	return strings.ToValidUTF8(text[:reasonBytesMax], "")
}

// Ack settles messages for good; returns the receipts that settled nothing.
func (c *Client) Ack(ctx context.Context, queue string, receipts []string) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, verdict{ack: true})
}

// Nack gives messages back for another attempt; returns the receipts that gave nothing back.
func (c *Client) Nack(ctx context.Context, queue string, receipts []string, options ...NackOption) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, nacked(options))
}

// DeadLetter gives messages up; returns the receipts that gave nothing up.
func (c *Client) DeadLetter(ctx context.Context, queue string, receipts []string, reason string) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, verdict{deadLetter: true, reason: cut(reason)})
}

// Extend moves the end of leases to `lease` from now, or, if that is 0, to what the queue says; returns the receipts that extended
// nothing.
func (c *Client) Extend(ctx context.Context, queue string, receipts []string, lease time.Duration) ([]*ReceiptError, error) {
	return inParts(receipts, func(part []string) ([]*bbqv1.ReceiptFailure, error) {
		response, err := c.Queues.Extend(ctx, &bbqv1.ExtendRequest{Queue: queue, Receipts: part, LeaseDuration: duration(lease)})
		return response.GetFailures(), err
	})
}

func (c *Client) settleTraced(ctx context.Context, queue string, receipts []string, verdict verdict) ([]*ReceiptError, error) {
	ctx, span := settleAll(ctx, queue, receipts, verdict)
	failed, err := c.settle(ctx, queue, receipts, verdict)
	span.end(err)
	return failed, err
}

func (c *Client) settle(ctx context.Context, queue string, receipts []string, verdict verdict) ([]*ReceiptError, error) {
	return inParts(receipts, func(part []string) ([]*bbqv1.ReceiptFailure, error) {
		if verdict.ack {
			response, err := c.Queues.Ack(ctx, &bbqv1.AckRequest{Queue: queue, Receipts: part})
			return response.GetFailures(), err
		}
		request := &bbqv1.NackRequest{Queue: queue, Receipts: part, DeadLetter: verdict.deadLetter, Reason: verdict.reason, Unstarted: verdict.unstarted}
		if verdict.delayed {
			request.Delay = durationpb.New(verdict.delay)
		}
		response, err := c.Queues.Nack(ctx, request)
		return response.GetFailures(), err
	})
}

// inParts makes as many calls as the receipts need.
func inParts(receipts []string, call func([]string) ([]*bbqv1.ReceiptFailure, error)) ([]*ReceiptError, error) {
	var failed []*ReceiptError
	for part := range slices.Chunk(receipts, receiptsMax) {
		more, err := call(part)
		if err != nil {
			return nil, err
		}
		for _, failure := range more {
			failed = append(failed, receiptError(failure))
		}
	}
	return failed, nil
}

// settler makes few calls of the settlements of a queue's deliveries.
func (c *Client) settler(queue string) *batcher[settling, struct{}] {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	settler, ok := c.settlers[queue]
	if !ok {
		settle := func(batch []settling) []outcome[struct{}] { return c.settleAll(queue, batch) }
		// Without yielding, the first ack leaves alone, and handlers that are ready to run wait a whole call longer.
		settler = &batcher[settling, struct{}]{call: settle, itemsMax: receiptsMax, gather: runtime.Gosched}
		c.settlers[queue] = settler
	}
	return settler
}

func (c *Client) settleAll(queue string, batch []settling) []outcome[struct{}] {
	groups := map[verdict][]string{}
	// A call belongs to the trace of its first receipt.
	spans := map[verdict]trace.SpanContext{}
	for _, settlement := range batch {
		if len(groups[settlement.verdict]) == 0 {
			spans[settlement.verdict] = settlement.span
		}
		groups[settlement.verdict] = append(groups[settlement.verdict], settlement.receipt)
	}
	ctx, cancel := context.WithTimeout(c.ctx, settlingFor)
	defer cancel()
	var mutex sync.Mutex
	var running sync.WaitGroup
	failed := map[settlement]error{}
	for verdict, receipts := range groups {
		running.Go(func() {
			errs, err := c.settle(trace.ContextWithSpanContext(ctx, spans[verdict]), queue, receipts, verdict)
			mutex.Lock()
			defer mutex.Unlock()
			for _, failure := range errs {
				failed[settlement{failure.Receipt, verdict}] = failure
			}
			if err != nil {
				for _, receipt := range receipts {
					failed[settlement{receipt, verdict}] = err
				}
			}
		})
	}
	running.Wait()
	outcomes := make([]outcome[struct{}], len(batch))
	for at, settling := range batch {
		outcomes[at].err = failed[settling.settlement]
	}
	return outcomes
}
