// The first test needs no server, and the second test starts one.

package shop

import (
	"context"
	"testing"

	bbq "bbq.internal/client"
	"bbq.internal/client/bbqtest"
)

type Order struct{ ID int }

func ship(ctx context.Context, job *bbq.Delivery) error {
	order, err := bbq.DecodeJSON[Order](job)
	if err != nil {
		return err
	}
	return job.AckAndPublish(ctx, "shipped", bbq.JSON(order))
}

func TestAnOrderIsShipped(t *testing.T) {
	job := bbqtest.NewDelivery(bbq.JSON(Order{ID: 7}))
	job.Attempt = 3
	outcome := job.Run(t.Context(), ship)
	if outcome.Settlement != bbqtest.Acked || outcome.Published[0].Queue != "shipped" {
		t.Fatal(outcome)
	}
}

func TestAnOrderIsStored(t *testing.T) {
	ctx, client := t.Context(), bbqtest.NewServer(t).Client
	if err := client.EnsureQueue(ctx, "orders"); err != nil {
		t.Fatal(err)
	}
	published, err := client.Publish(ctx, "orders", bbq.JSON(Order{ID: 7}))
	if err != nil || published.Sequence != 1 {
		t.Fatal(published, err)
	}
}
