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
		delivery.client = newClient()
		delivery.client.Queues = queues
		return delivery.invalid
	}
	testhook.Flush = func(job any) {
		<-job.(*Delivery).client.writes.ended()
	}
	testhook.RequestCancel = func(job any) { job.(*Delivery).requestCancel() }
	testhook.Progress = func(job any) []byte {
		_, progress := job.(*Delivery).reports()
		return progress
	}
	testhook.Process = func(ctx context.Context, job, handler, middleware any) error {
		wrapped, err := wrap(handler.(Handler), middleware.([]Middleware))
		if err == nil {
			delivery := job.(*Delivery)
			delivery.isQueuesLastAttempt = delivery.LastAttempt
			process(ctx, delivery, wrapped)
		}
		return err
	}
}
