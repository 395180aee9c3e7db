package bbq

// The functions behind package bbqtest.

import (
	"context"

	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
	"bbq.internal/client/internal/testhook"
)

func init() {
	testhook.Attach = func(job any, queues bbqv1connect.QueueServiceClient) error {
		delivery := job.(*Delivery)
		delivery.client = &Client{Queues: queues, ctx: context.Background(),
			settlers: map[string]*batcher[tracedSettlement, struct{}]{}}
		return delivery.invalid
	}
	testhook.Flush = func(job any) {
		delivery := job.(*Delivery)
		<-delivery.client.settler(delivery.Queue).flushed()
	}
	testhook.Process = func(ctx context.Context, job, handler, middleware any) error {
		wrapped, err := wrap(handler.(Handler), middleware.([]Middleware))
		if err == nil {
			(&worker{handler: wrapped, ctx: ctx}).process(job.(*Delivery), func() {})
		}
		return err
	}
}
