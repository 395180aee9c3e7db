package bbqtest_test

import (
	"context"
	"testing"

	bbq "bbq.internal/client"
	"bbq.internal/client/bbqtest"
)

func TestADeliveryRecordsProgressAndTheResultAndCanBeCancelled(t *testing.T) {
	job := bbqtest.NewDelivery(bbq.Message{ID: "a"})
	job.CancelMessage()
	outcome := job.Run(t.Context(), func(ctx context.Context, job *bbq.Delivery) error {
		job.SetResult(context.Cause(ctx) == bbq.ErrCancelled)
		return job.ReportProgress(1)
	})
	if outcome.Settlement != bbqtest.Acked || string(outcome.Result) != "true" || string(outcome.Progress) != "1" {
		t.Fatalf("%+v", outcome)
	}
}
