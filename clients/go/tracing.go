package bbq

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// The spans and their relations are specified under "Tracing" in docs/reference/protocol.md. There are none unless the
// application sets a tracer provider. Background work, such as extending leases, is not traced.

const (
	// The server's limits on a message's attributes.
	attributesMax     = 64
	attributeBytesMax = 64 << 10
)

var tracer = otel.Tracer("bbq.internal/client")

// unsetProvider is OpenTelemetry's placeholder, or nil if a provider was set before this package's start.
var unsetProvider = func() trace.TracerProvider {
	provider := otel.GetTracerProvider()
	// Only a real provider assigns IDs. The span is not ended, so it is never exported.
	if _, probe := tracer.Start(context.Background(), "probe"); probe.SpanContext().IsValid() {
		return nil
	}
	return provider
}()

// isTracingOff reports whether no tracer provider is set. Even unrecorded spans would cost 2 µs per message.
func isTracingOff() bool { return otel.GetTracerProvider() == unsetProvider }

// span adds this package's helpers to a trace.Span.
type span struct{ trace.Span }

var noopSpan = span{noop.Span{}}

// setMessageID records the message's sequence number.
func (s span) setMessageID(sequence uint64) {
	if s.IsRecording() {
		s.SetAttributes(attribute.String("messaging.message.id", fmt.Sprint(sequence)))
	}
}

func (s span) end(err error) {
	if err != nil && s.IsRecording() {
		s.setError(errorType(err), err.Error())
	}
	s.End()
}

func (s span) setError(errorType, message string) {
	s.SetAttributes(attribute.String("error.type", errorType))
	s.SetStatus(codes.Error, message)
}

func errorType(err error) string {
	if own, ok := errors.AsType[*Error](err); ok {
		if own.Reason != "" {
			return own.Reason
		}
		return own.Code.String()
	}
	return fmt.Sprintf("%T", err)
}

// startSend starts a send span, and adds its context to those messages that do not have one yet.
func startSend(
	ctx context.Context, destination string, messages []*bbqv1.Message, batch bool,
) (context.Context, span) {
	if isTracingOff() {
		return ctx, noopSpan
	}
	var links []trace.Link
	own := make([]bool, len(messages))
	for i, message := range messages {
		if created := creationContext(message.GetAttributes()); created.IsValid() {
			own[i] = true
			links = append(links, trace.Link{SpanContext: created})
		}
	}
	kind, options := trace.SpanKindProducer, []trace.SpanStartOption{trace.WithLinks(links...)}
	if len(messages) > 0 && len(links) == len(messages) {
		kind = trace.SpanKindClient
	}
	if batch {
		options = append(options,
			trace.WithAttributes(attribute.Int("messaging.batch.message_count", len(messages))))
	} else if len(messages) == 1 {
		options = append(options, withMessageKind(messages[0].GetKind()))
	}
	ctx, span := startSpan(ctx, kind, "send", "send", destination, options...)
	carrier := propagation.MapCarrier{}
	otel.GetTextMapPropagator().Inject(ctx, carrier)
	for i, message := range messages {
		if !own[i] && len(carrier) > 0 {
			message.Attributes = withTraceContext(message.GetAttributes(), carrier)
		}
	}
	return ctx, span
}

func startReceive(ctx context.Context, queue string) (context.Context, span) {
	if isTracingOff() {
		return ctx, noopSpan
	}
	return startSpan(ctx, trace.SpanKindClient, "receive", "receive", queue)
}

// recordReceived records the received messages and links to their send spans.
func (s span) recordReceived(deliveries []*Delivery) {
	s.SetAttributes(attribute.Int("messaging.batch.message_count", len(deliveries)))
	for _, delivery := range deliveries {
		if created := creationContext(delivery.Attributes); created.IsValid() {
			s.AddLink(trace.Link{SpanContext: created})
		}
	}
}

// startSettle starts the span of settling a list of receipts.
func startSettle(
	ctx context.Context, queue string, receipts []string, disposition disposition,
) (context.Context, span) {
	if isTracingOff() {
		return ctx, noopSpan
	}
	count := trace.WithAttributes(attribute.Int("messaging.batch.message_count", len(receipts)))
	return startSpan(ctx, trace.SpanKindClient, "settle", disposition.name(), queue, count)
}

func (d disposition) name() string {
	if d.ack {
		return "ack"
	}
	return "nack"
}

// startDeliverySpan starts a span for one delivery, linked to the message's send span. Its parent is the
// current span if there is one, else the send span.
func startDeliverySpan(
	ctx context.Context, kind trace.SpanKind, operation, name string, job *Delivery,
) (context.Context, span) {
	if isTracingOff() {
		return ctx, noopSpan
	}
	created := creationContext(job.Attributes)
	id := attribute.String("messaging.message.id", fmt.Sprint(job.Sequence))
	options := []trace.SpanStartOption{trace.WithAttributes(id), withMessageKind(job.Kind)}
	if created.IsValid() {
		options = append(options, trace.WithLinks(trace.Link{SpanContext: created}))
	}
	if !trace.SpanContextFromContext(ctx).IsValid() {
		ctx = contextOf(ctx, job.Attributes)
	}
	return startSpan(ctx, kind, operation, name, job.Queue, options...)
}

func withMessageKind(kind string) trace.SpanStartOption {
	if kind == "" {
		return trace.WithAttributes()
	}
	return trace.WithAttributes(attribute.String("messaging.bbq.message.kind", kind))
}

func startSpan(
	ctx context.Context, kind trace.SpanKind, operation, name, destination string,
	options ...trace.SpanStartOption,
) (context.Context, span) {
	options = append(options, trace.WithSpanKind(kind), trace.WithAttributes(
		attribute.String("messaging.system", "bbq"),
		attribute.String("messaging.operation.type", operation),
		attribute.String("messaging.operation.name", name),
		attribute.String("messaging.destination.name", destination),
	))
	ctx, started := tracer.Start(ctx, name+" "+destination, options...)
	return ctx, span{started}
}

// contextOf adds the trace context in a message's attributes to ctx.
func contextOf(ctx context.Context, attributes map[string]string) context.Context {
	if len(attributes) == 0 {
		return ctx
	}
	return otel.GetTextMapPropagator().Extract(ctx, propagation.MapCarrier(attributes))
}

// creationContext returns the span that sent a message.
func creationContext(attributes map[string]string) trace.SpanContext {
	return trace.SpanContextFromContext(contextOf(context.Background(), attributes))
}

// withTraceContext adds carrier to attributes, unless that would exceed the server's limits.
func withTraceContext(attributes, carrier map[string]string) map[string]string {
	both := maps.Clone(carrier)
	maps.Copy(both, attributes)
	size := 0
	for key, value := range both {
		size += len(key) + len(value)
	}
	if len(both) > attributesMax || size > attributeBytesMax {
		return attributes
	}
	return both
}
