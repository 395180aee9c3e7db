package bbq

// The histogram of a worker's attempts; see "Logs and metrics" in docs/reference/tasks.md.
//
// Invariant: without a meter provider, an attempt costs no allocation here.

import (
	"context"
	"fmt"
	"strings"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// durationBuckets are the upper bounds of the histogram's buckets, in seconds.
var durationBuckets = []float64{0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800}

// WithMeterProvider sets the provider of the histogram messaging.process.duration, which gets each attempt of the
// client's workers. The default, nil, is [otel.GetMeterProvider] at a worker's start.
func WithMeterProvider(provider metric.MeterProvider) ConnectOption {
	return func(opts *connectOptions) { opts.telemetry.ownMeterProvider = provider }
}

// findMeterProvider creates the histogram, if there is a provider.
func (t *telemetry) findMeterProvider() {
	provider := t.ownMeterProvider
	if provider == nil {
		provider = otel.GetMeterProvider()
		// OpenTelemetry's placeholder has a type of its internal package global, and discards all samples.
		if strings.HasPrefix(fmt.Sprintf("%T", provider), "*global.") {
			return
		}
	}
	histogram, err := provider.Meter(tracerName).Float64Histogram("messaging.process.duration",
		metric.WithUnit("s"), metric.WithDescription("Duration of an attempt."),
		metric.WithExplicitBucketBoundaries(durationBuckets...))
	if err != nil {
		t.logger().Warn("bbq: attempts are not measured, because the meter provider refused the histogram",
			"error", err)
		return
	}
	t.durations.Store(&histogram)
}

func (t *telemetry) measure(ctx context.Context, record attemptRecord) {
	histogram := t.durations.Load()
	if histogram == nil {
		return
	}
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "bbq"),
		attribute.String("messaging.operation.name", "process"),
		attribute.String("messaging.destination.name", record.job.Queue),
		attribute.String("messaging.bbq.outcome", string(record.outcome)),
	}
	if record.job.Kind != "" {
		attributes = append(attributes, attribute.String("messaging.bbq.message.kind", record.job.Kind))
	}
	// Old versions of the SDK drop a sample whose context has ended, as that of a lost attempt has.
	(*histogram).Record(context.WithoutCancel(ctx), record.duration.Seconds(), metric.WithAttributes(attributes...))
}
