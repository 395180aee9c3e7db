package bbq

import (
	"context"
	"errors"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestTheFirstSettlementOfADeliveryCounts(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a")
	delivery := next(t, subscription)
	if delivery.Settled() {
		t.Fatal("settled before")
	}
	nack := func(ctx context.Context) error { return delivery.Nack(ctx, Delay(time.Minute), Reason("later")) }
	for _, settle := range []func(context.Context) error{nack, delivery.Ack, nack} {
		if err := settle(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if !delivery.Settled() {
		t.Fatal("not settled")
	}
	if err := delivery.AckAndPublish(t.Context(), "next", Message{}); !errors.Is(err, errSettled) {
		t.Fatal(err)
	}
	same(t, "settled", server.settlements(), []string{`nack for 1m0s "later" a`})
}

func TestASettlementIsRetriedAfterItsCallTimedOut(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	back := make(chan struct{})
	server.onSettle = func(context.Context) error {
		select {
		case <-back:
			return nil
		default:
			return connect.NewError(connect.CodeUnavailable, errors.New("away"))
		}
	}
	server.deliver("a")
	delivery := next(t, subscription)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if err := delivery.Ack(ctx); CodeOf(err) != connect.CodeDeadlineExceeded {
		t.Fatal(err)
	}
	close(back)
	server.has(t, "ack a")
	if err := delivery.Ack(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestAckLaterIsBatched(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	var calls atomic.Int64
	answer := make(chan struct{})
	server.onSettle = func(context.Context) error {
		calls.Add(1)
		<-answer
		return nil
	}
	server.deliver("a", "b", "c", "d")
	for range 4 {
		delivery := next(t, subscription)
		delivery.AckLater(t.Context())
		if !delivery.Settled() {
			t.Fatal("not settled")
		}
	}
	close(answer)
	server.hasOnly(t, "ack a", "ack b", "ack c", "ack d")
	if calls.Load() > 2 {
		t.Fatalf("%d calls", calls.Load())
	}
}

func TestNoDelayOrReasonMakesANackFail(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	if err := errors.Join(
		next(t, subscription).Snooze(t.Context(), math.MaxInt64),
		next(t, subscription).Nack(t.Context(), Delay(-1), Reason("\xff")),
	); err != nil {
		t.Fatal(err)
	}
	server.hasOnly(t, "snooze for 720h0m0s a", "nack for 0s \"\uFFFD\" b")
}

func TestARejectedAckIsReturnedOrLogged(t *testing.T) {
	server, logs := newServer(), logged(t)
	server.rejectsAcks = bbqv1.ReceiptFailureReason_RECEIPT_FAILURE_REASON_DEAD_LETTERED
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliver("a", "b")
	err := next(t, subscription).Ack(t.Context())
	if failed, ok := errors.AsType[*ReceiptError](err); !ok || failed.Reason != "DEAD_LETTERED" {
		t.Fatal(err)
	}
	next(t, subscription).AckLater(t.Context())
	until(t, "it is logged", func() bool { return logs.lines("DEAD_LETTERED") == 1 })
}

func TestAFailedAckLaterIsLoggedOnce(t *testing.T) {
	server, logs := newServer(), logged(t)
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.onSettle = func(
		context.Context) error {
		return rejection(connect.CodePermissionDenied, "NOT_ALLOWED")
	}
	server.deliver("a")
	delivery := next(t, subscription)
	delivery.AckLater(t.Context())
	delivery.AckLater(t.Context())
	if err := delivery.Ack(t.Context()); CodeOf(err) != connect.CodePermissionDenied {
		t.Fatal(err)
	}
	if count := logs.lines("may be redelivered"); count != 1 {
		t.Fatalf("%d lines", count)
	}
}

func TestAckAndPublishIsOneTransaction(t *testing.T) {
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	var ids []string
	server.onTransact = func(request *bbqv1.TransactRequest) error {
		ids = append(ids, request.GetTransactionId())
		switch len(ids) {
		case 1:
			return connect.NewError(connect.CodeUnavailable, errors.New("away"))
		case 3:
			return rejection(connect.CodeResourceExhausted, "QUEUE_FULL")
		default:
			return nil
		}
	}
	server.deliver("a", "b")
	a, b := next(t, subscription), next(t, subscription)
	if err := a.AckAndPublish(t.Context(), "next", Message{Body: []byte("x")}); err != nil {
		t.Fatal(err)
	}
	if ids[0] == "" || ids[0] != ids[1] {
		t.Fatalf("retried with different ids: %v", ids)
	}
	_, err := b.AckAndPublishToTopic(t.Context(), "topic", "key", Message{Body: []byte("y")})
	if own, ok := errors.AsType[*Error](err); !ok || !own.Unprocessed() ||
		!strings.HasSuffix(err.Error(), "; nothing was stored") {
		t.Fatal(err)
	}
	if b.Settled() {
		t.Fatal("settled by a transaction that failed")
	}
	if err := b.DeadLetter(t.Context(), "no room"); err != nil {
		t.Fatal(err)
	}
	same(t, "settled", server.settlements(),
		[]string{"ack and publish x to next a", `dead-letter "no room" b`})
}

func TestAReasonIsTruncatedToValidUTF8(t *testing.T) {
	for _, text := range []string{strings.Repeat("ж", 2000), "x" + strings.Repeat("🔥", 2000),
		strings.Repeat("x\xff", 2000)} {
		truncateReason := truncateReason(text)
		if !utf8.ValidString(truncateReason) || len(truncateReason) > 1024 || len(truncateReason) < 1000 {
			t.Fatalf("%d bytes, valid: %v", len(truncateReason), utf8.ValidString(truncateReason))
		}
	}
}
