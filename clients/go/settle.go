package bbq

// Acks and nacks: their options, and the plain calls that settle or extend by receipt.

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	// receiptsMax is the server's limit on receipts in one call.
	receiptsMax = 10_000
	// reasonBytesMax is the server's limit on the length of a reason.
	reasonBytesMax = 1024
	// delayMax is the server's limit on the delay of a nack.
	delayMax = 30 * 24 * time.Hour
)

// NackOption is an option of [Delivery.Nack] and [Client.Nack].
type NackOption interface {
	nack(disposition *disposition)
}

// Delay is the time before a nacked message's next attempt, instead of the queue's backoff. It is clamped to
// the range from 0 to 30 days. As a setting of a queue, it is the time from a publish until the message is
// ready.
type Delay time.Duration

// Reason is kept as the message's last failure, and with its dead letter. It is truncated to 1 KiB.
// Beside a [Snooze], a reason says that this worker cannot run the message and another worker may.
type Reason string

func (d Delay) nack(disposition *disposition) {
	disposition.delayed, disposition.delay = true, min(max(time.Duration(d), 0), delayMax)
}
func (s Snooze) nack(disposition *disposition) {
	disposition.action = bbqv1.NackAction_NACK_ACTION_SNOOZE
	Delay(s).nack(disposition)
}
func (r Reason) nack(disposition *disposition) { disposition.reason = truncateReason(string(r)) }

// disposition is an ack, or a nack with its options. Every way to make one gives a valid nack, because an
// invalid one would fail its whole heartbeat.
type disposition struct {
	ack bool
	// action is unset for a retry.
	action  bbqv1.NackAction
	delayed bool
	delay   time.Duration
	reason  string
}

func deadLetterDisposition(reason string) disposition {
	return disposition{action: bbqv1.NackAction_NACK_ACTION_DEAD_LETTER, reason: truncateReason(reason)}
}

func nackDisposition(options []NackOption) disposition {
	var disposition disposition
	for _, option := range options {
		option.nack(&disposition)
	}
	return disposition
}

// nackRequest returns a request without a queue and receipts.
func (d disposition) nackRequest() *bbqv1.NackRequest {
	request := &bbqv1.NackRequest{Action: d.action, Reason: d.reason}
	if d.delayed {
		request.Delay = durationpb.New(d.delay)
	}
	return request
}

func truncateReason(text string) string { return truncate(text, reasonBytesMax) }

// truncate makes text valid UTF-8 of at most bytesMax bytes.
func truncate(text string, bytesMax int) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	if len(text) <= bytesMax {
		return text
	}
	return strings.ToValidUTF8(text[:bytesMax], "")
}

// Ack acks messages by receipt. It returns the receipts that failed; all others succeeded.
func (c *Client) Ack(ctx context.Context, queue string, receipts []string) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, disposition{ack: true})
}

// Nack returns messages for another attempt. It returns the receipts that failed; all others succeeded.
func (c *Client) Nack(
	ctx context.Context, queue string, receipts []string, options ...NackOption,
) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, nackDisposition(options))
}

// DeadLetter dead-letters messages by receipt. It returns the receipts that failed; all others succeeded.
func (c *Client) DeadLetter(
	ctx context.Context, queue string, receipts []string, reason string,
) ([]*ReceiptError, error) {
	return c.settleTraced(ctx, queue, receipts, deadLetterDisposition(reason))
}

// Extend makes leases end this long from now; 0 means the queue's lease duration. It returns the receipts
// that failed.
func (c *Client) Extend(
	ctx context.Context, queue string, receipts []string, lease time.Duration,
) ([]*ReceiptError, error) {
	return inChunks(receipts, func(part []string) ([]*bbqv1.ReceiptFailure, error) {
		response, err := c.Queues.Extend(ctx,
			&bbqv1.ExtendRequest{Queue: queue, Receipts: part, LeaseDuration: duration(lease)})
		return response.GetFailures(), err
	})
}

func (c *Client) settleTraced(
	ctx context.Context, queue string, receipts []string, disposition disposition,
) ([]*ReceiptError, error) {
	ctx, span := c.telemetry.startSettle(ctx, queue, receipts, disposition)
	failed, err := c.settle(ctx, queue, receipts, disposition, nil)
	span.end(err)
	return failed, err
}

func (c *Client) settle(
	ctx context.Context, queue string, receipts []string, disposition disposition, results map[string][]byte,
) ([]*ReceiptError, error) {
	return inChunks(receipts, func(part []string) ([]*bbqv1.ReceiptFailure, error) {
		if disposition.ack {
			response, err := c.Queues.Ack(ctx, &bbqv1.AckRequest{Queue: queue, Receipts: part, Results: results})
			return response.GetFailures(), err
		}
		request := disposition.nackRequest()
		request.Queue, request.Receipts = queue, part
		response, err := c.Queues.Nack(ctx, request)
		return response.GetFailures(), err
	})
}

// inChunks splits receipts into calls of at most receiptsMax.
func inChunks(
	receipts []string, call func([]string) ([]*bbqv1.ReceiptFailure, error),
) ([]*ReceiptError, error) {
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
