package bbq

import (
	"context"
	"errors"
	"fmt"
	"maps"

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
func (t *telemetry) startSend(
	ctx context.Context, destination string, messages []*bbqv1.Message, batch bool,
) (context.Context, span) {
	if t.isTracingOff() {
		return ctx, noopSpan
	}
	var links []trace.Link
	own := make([]bool, len(messages))
	for i, message := range messages {
		if created := t.creationContext(message.GetAttributes()); created.IsValid() {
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
	ctx, span := t.startSpan(ctx, kind, "send", "send", destination, options...)
	carrier := propagation.MapCarrier{}
	t.propagator().Inject(ctx, carrier)
	for i, message := range messages {
		if !own[i] && len(carrier) > 0 {
			message.Attributes = t.withTraceContext(message.GetAttributes(), carrier)
		}
	}
	return ctx, span
}

func (t *telemetry) startReceive(ctx context.Context, queue string) (context.Context, span) {
	if t.isTracingOff() {
		return ctx, noopSpan
	}
	return t.startSpan(ctx, trace.SpanKindClient, "receive", "receive", queue)
}

// recordReceived records the received messages and links to their send spans.
func (t *telemetry) recordReceived(s span, deliveries []*Delivery) {
	s.SetAttributes(attribute.Int("messaging.batch.message_count", len(deliveries)))
	for _, delivery := range deliveries {
		if created := t.creationContext(delivery.Attributes); created.IsValid() {
			s.AddLink(trace.Link{SpanContext: created})
		}
	}
}

// startSettle starts the span of settling a list of receipts.
func (t *telemetry) startSettle(
	ctx context.Context, queue string, receipts []string, disposition disposition,
) (context.Context, span) {
	if t.isTracingOff() {
		return ctx, noopSpan
	}
	count := trace.WithAttributes(attribute.Int("messaging.batch.message_count", len(receipts)))
	return t.startSpan(ctx, trace.SpanKindClient, "settle", disposition.name(), queue, count)
}

func (d disposition) name() string {
	if d.ack {
		return "ack"
	}
	return "nack"
}

// startDeliverySpan starts a span for one delivery, linked to the message's send span. Its parent is the
// current span if there is one, else the send span.
func (t *telemetry) startDeliverySpan(
	ctx context.Context, kind trace.SpanKind, operation, name string, job *Delivery,
) (context.Context, span) {
	if t.isTracingOff() {
		return ctx, noopSpan
	}
	created := t.creationContext(job.Attributes)
	id := attribute.String("messaging.message.id", fmt.Sprint(job.Sequence))
	options := []trace.SpanStartOption{trace.WithAttributes(id), withMessageKind(job.Kind)}
	if created.IsValid() {
		options = append(options, trace.WithLinks(trace.Link{SpanContext: created}))
	}
	if !trace.SpanContextFromContext(ctx).IsValid() {
		ctx = t.contextOf(ctx, job.Attributes)
	}
	return t.startSpan(ctx, kind, operation, name, job.Queue, options...)
}

func withMessageKind(kind string) trace.SpanStartOption {
	if kind == "" {
		return trace.WithAttributes()
	}
	return trace.WithAttributes(attribute.String("messaging.bbq.message.kind", kind))
}

func (t *telemetry) startSpan(
	ctx context.Context, kind trace.SpanKind, operation, name, destination string,
	options ...trace.SpanStartOption,
) (context.Context, span) {
	options = append(options, trace.WithSpanKind(kind), trace.WithAttributes(
		attribute.String("messaging.system", "bbq"),
		attribute.String("messaging.operation.type", operation),
		attribute.String("messaging.operation.name", name),
		attribute.String("messaging.destination.name", destination),
	))
	ctx, started := t.tracer().Start(ctx, name+" "+destination, options...)
	if started.IsRecording() {
		t.propagatorCheck.Do(t.checkPropagator)
	}
	return ctx, span{started}
}

// contextOf adds the trace context in a message's attributes to ctx.
func (t *telemetry) contextOf(ctx context.Context, attributes map[string]string) context.Context {
	if len(attributes) == 0 {
		return ctx
	}
	return t.propagator().Extract(ctx, propagation.MapCarrier(attributes))
}

// creationContext returns the span that sent a message.
func (t *telemetry) creationContext(attributes map[string]string) trace.SpanContext {
	return trace.SpanContextFromContext(t.contextOf(context.Background(), attributes))
}

// withTraceContext adds carrier to attributes, unless that would exceed the server's limits.
func (t *telemetry) withTraceContext(attributes, carrier map[string]string) map[string]string {
	both := maps.Clone(carrier)
	maps.Copy(both, attributes)
	size := 0
	for key, value := range both {
		size += len(key) + len(value)
	}
	if len(both) > attributesMax || size > attributeBytesMax {
		t.fullMessageWarning.Do(func() {
			t.logger().Warn("bbq: a trace ends at the queue, because the message's attributes leave no room for " +
				"its context; the limits are 64 attributes and 64 KiB")
		})
		return attributes
	}
	return both
}
