package bbq

// Where a client's log lines and spans go. The globals of log/slog and OpenTelemetry are only the default. They
// are read at each use, because a program may set them after it has connected.

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

const tracerName = "bbq.internal/client"

// WithLogger sets the logger of the client, its publishers and its workers. The default, nil, is [slog.Default].
func WithLogger(logger *slog.Logger) ConnectOption {
	return func(opts *connectOptions) { opts.telemetry.ownLogger = logger }
}

// WithTracerProvider sets the provider of the client's spans. The default, nil, is [otel.GetTracerProvider].
func WithTracerProvider(provider trace.TracerProvider) ConnectOption {
	return func(opts *connectOptions) { opts.telemetry.ownProvider = provider }
}

// WithPropagator sets the format of the trace context in messages and calls. The default, nil, is
// [otel.GetTextMapPropagator]. If that is unset too, a client that records spans logs a warning.
func WithPropagator(propagator propagation.TextMapPropagator) ConnectOption {
	return func(opts *connectOptions) { opts.telemetry.ownPropagator = propagator }
}

// telemetry has a client's logger, providers and propagator.
type telemetry struct {
	// Each of these is nil if the global applies.
	ownLogger        *slog.Logger
	ownProvider      trace.TracerProvider
	ownPropagator    propagation.TextMapPropagator
	ownMeterProvider metric.MeterProvider

	// durations is nil until a worker has found a meter provider.
	durations atomic.Pointer[metric.Float64Histogram]

	propagatorCheck, fullMessageWarning sync.Once
}

// logger accepts a nil receiver.
func (t *telemetry) logger() *slog.Logger {
	if t == nil || t.ownLogger == nil {
		return slog.Default()
	}
	return t.ownLogger
}

func (t *telemetry) tracer() trace.Tracer {
	if t.ownProvider == nil {
		return otel.Tracer(tracerName)
	}
	return t.ownProvider.Tracer(tracerName)
}

func (t *telemetry) propagator() propagation.TextMapPropagator {
	if t.ownPropagator == nil {
		return otel.GetTextMapPropagator()
	}
	return t.ownPropagator
}

// unsetProvider is OpenTelemetry's placeholder, or nil if a provider was set before this package's start.
var unsetProvider = func() trace.TracerProvider {
	provider := otel.GetTracerProvider()
	// Only a real provider assigns IDs. The span is not ended, so it is never exported.
	if _, probe := provider.Tracer(tracerName).Start(context.Background(), "probe"); probe.SpanContext().IsValid() {
		return nil
	}
	return provider
}()

// isTracingOff reports whether no tracer provider is set. Even unrecorded spans would cost 2 µs per message.
func (t *telemetry) isTracingOff() bool {
	return t.ownProvider == nil && otel.GetTracerProvider() == unsetProvider
}

// checkPropagator warns if the global propagator applies and is OpenTelemetry's default, which propagates nothing.
func (t *telemetry) checkPropagator() {
	if t.ownPropagator == nil && len(otel.GetTextMapPropagator().Fields()) == 0 {
		t.logger().Warn("bbq: traces end at the queue, because no propagator is set; " +
			"pass bbq.WithPropagator to Connect, or call otel.SetTextMapPropagator")
	}
}
