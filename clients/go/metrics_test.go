package bbq

// The records of a kind's attempts, in the log and in the histogram.

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
)

// meters is a provider that sends each sample's name and attributes. The module must not require the SDK.
type meters struct {
	noop.MeterProvider
	samples chan<- string
}

type meter struct {
	noop.Meter
	samples chan<- string
}

type histogram struct {
	noop.Float64Histogram
	name    string
	samples chan<- string
}

func (m meters) Meter(string, ...metric.MeterOption) metric.Meter { return meter{samples: m.samples} }

func (m meter) Float64Histogram(name string, _ ...metric.Float64HistogramOption) (metric.Float64Histogram, error) {
	return histogram{name: name, samples: m.samples}, nil
}

func (h histogram) Record(_ context.Context, _ float64, options ...metric.RecordOption) {
	attributes := metric.NewRecordConfig(options).Attributes()
	h.samples <- h.name + " " + attributes.Encoded(attribute.DefaultEncoder())
}

func TestEachAttemptOfAKindIsLoggedAndMeasuredButAJobThatIsPutBackIsNot(t *testing.T) {
	ctx, logs, samples := bounded(t), logged(t), make(chan string, 9)
	client := connected(t, &serverProfile, WithMeterProvider(meters{samples: samples}))
	kind := NewKind[int]("a", Queue(newQueue(t, client)), RetryBackoff{})
	must(client.Publish(ctx, kind.Queue(), Message{Kind: "a", Body: []byte(`{"args":["newer"]}`)}))
	job := must(kind.Enqueue(ctx, client, 1))
	results := make(chan error, 3)
	for _, result := range []error{Snooze(1), errors.New("no"), nil} {
		results <- result
	}
	var router Router
	kind.Register(&router, func(context.Context, *Delivery, int) error { return <-results })
	end := beginRouter(t, client, &router, Concurrency(1))
	for _, outcome := range []string{"snoozed", "retrying", "succeeded"} {
		is(t, "the sample", receive(t, samples), fmt.Sprintf("messaging.process.duration messaging.bbq.message.kind=a,"+
			"messaging.bbq.outcome=%s,messaging.destination.name=%s,messaging.operation.name=process,"+
			"messaging.system=bbq", outcome, kind.Queue()))
	}
	end()
	is(t, "the records", logs.lines("outcome="), 3)
	is(t, "those of the level info", logs.lines(fmt.Sprintf(
		`level=INFO msg="bbq: an attempt ended" queue=%s task=a id=%s`, kind.Queue(), job.ID)), 2)
}
