package bbqtest_test

// A copy of examples/guides/testing/ship_test.go, which docs/guides/testing.md links to.

import (
	"context"
	"os"
	"strings"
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

func TestTheGuideHasTheseExamples(t *testing.T) {
	example, err := os.ReadFile("../../../examples/guides/testing/ship_test.go")
	own, ownErr := os.ReadFile("guide_test.go")
	_, code, _ := strings.Cut(string(example), "\n)\n") // Skips the imports.
	tests := strings.Count(code, "\nfunc Test")
	if err != nil || ownErr != nil || tests != 2 {
		t.Fatal(err, ownErr, tests)
	}
	if !strings.Contains(string(own), code) {
		t.Error(code)
	}
}

func TestAMissingServerNamesTheRemedy(t *testing.T) {
	t.Setenv("BBQ_BINARY", "")
	t.Setenv("PATH", t.TempDir())
	_, err := bbqtest.StartServer(t.Context())
	if err == nil || !strings.Contains(err.Error(), "BBQ_BINARY") {
		t.Fatal(err)
	}
}
