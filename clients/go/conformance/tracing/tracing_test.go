package main

// The client's tests that need OpenTelemetry's SDK, which the client's own module must not require.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	bbq "bbq.internal/client"
)

const elsewhere = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

// The global provider can be set only once per process.
var exporting = sync.OnceValue(func() *tracetest.InMemoryExporter {
	exporter := tracetest.NewInMemoryExporter()
	otel.SetTracerProvider(sdk.NewTracerProvider(sdk.WithSyncer(exporter)))
	otel.SetTextMapPropagator(propagation.TraceContext{})
	return exporter
})

// finished waits for the span with this name to end, and returns it.
func finished(t *testing.T, name string) tracetest.SpanStub {
	t.Helper()
	var found tracetest.SpanStub
	until(t, "the span "+name, func() bool {
		spans := exporting().GetSpans()
		i := slices.IndexFunc(spans, func(span tracetest.SpanStub) bool { return span.Name == name })
		if i >= 0 {
			found = spans[i]
		}
		return i >= 0
	})
	return found
}

// header formats the span as a W3C traceparent.
func header(of tracetest.SpanStub) string {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(trace.ContextWithSpanContext(context.Background(), of.SpanContext),
		carrier)
	return carrier["traceparent"]
}

// attributesOf returns a span's attributes, without those that all spans share.
func attributesOf(span tracetest.SpanStub) string {
	var attributesOf []string
	for _, one := range span.Attributes {
		attributesOf = append(attributesOf,
			strings.TrimPrefix(string(one.Key), "messaging.")+"="+one.Value.Emit())
	}
	slices.Sort(attributesOf)
	return strings.Join(attributesOf, " ")
}

// traced returns a queue with these messages, which carry another process's trace context.
func traced(t *testing.T, client *bbq.Client, bodies ...string) string {
	queue := newQueue(t, client)
	for _, body := range bodies {
		must(client.PublishAll(t.Context(), queue,
			bbq.Message{Body: []byte(body), Attributes: map[string]string{"traceparent": elsewhere}}))
	}
	exporting().Reset()
	return queue
}

func TestAMessageCarriesTheSpanThatSentIt(t *testing.T) {
	exporting().Reset()
	proxy, client := proxied(t)
	one, many := newQueue(t, client), newQueue(t, client)
	ctx, order := otel.Tracer("application").Start(t.Context(), "order")
	attributes := map[string]string{"color": "red"}
	publisher := client.Publisher(many)
	for queue, publish := range map[string]func(bbq.Message) error{
		one: func(message bbq.Message) error {
			_, err := client.Publish(ctx, one, message)
			return err
		},
		many: func(message bbq.Message) error {
			_, err := publisher.Publish(ctx, message)
			return errors.Join(err, publisher.Flush(ctx))
		},
	} {
		if err := publish(bbq.Message{Attributes: attributes}); err != nil {
			t.Fatal(err)
		}
		send := finished(t, "send "+queue)
		is(t, "the parent", send.Parent.SpanID(), order.SpanContext().SpanID())
		is(t, "the kind", send.SpanKind, trace.SpanKindProducer)
		is(t, "the attributes", attributesOf(send),
			"destination.name="+queue+" message.id=1 operation.name=send operation.type=send system=bbq")
		carried := must(client.Receive(ctx, queue, 1, 0))[0].Attributes
		is(t, "what the message carries", fmt.Sprint(carried),
			fmt.Sprint(map[string]string{"color": "red", "traceparent": header(send)}))
		is(t, "the trace of the call", slices.Contains(proxy.traces("Publish"), header(send)), true)
	}
	is(t, "the application's own map", len(attributes), 1)
}

func TestAContextOfTheApplicationIsKeptAndLinked(t *testing.T) {
	exporting().Reset()
	var log strings.Builder
	_, client := proxied(t, bbq.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
	queue := newQueue(t, client)
	full := map[string]string{}
	for i := range 64 {
		full[fmt.Sprint(i)] = ""
	}
	_, err := client.PublishAll(t.Context(), queue,
		bbq.Message{Attributes: map[string]string{"traceparent": elsewhere}}, bbq.Message{},
		bbq.Message{Attributes: full})
	if err != nil {
		t.Fatal(err)
	}
	send := finished(t, "send "+queue)
	var carried []string
	for _, message := range must(client.Receive(t.Context(), queue, 3, 0)) {
		carried = append(carried, message.Attributes["traceparent"])
	}
	is(t, "what the messages carry", strings.Join(carried, ","), elsewhere+","+header(send)+",")
	is(t, "warnings", strings.Count(log.String(), "leave no room"), 1)
	is(t, "links", len(send.Links), 1)
	is(t, "the link", send.Links[0].SpanContext.SpanID().String(), strings.Split(elsewhere, "-")[2])
	is(t, "the attributes", attributesOf(send),
		"batch.message_count=3 destination.name="+queue+" operation.name=send operation.type=send system=bbq")
}

func TestAHandlerWorksWithinTheTraceOfItsMessage(t *testing.T) {
	proxy, client := proxied(t)
	results, queue := newQueue(t, client), traced(t, client, "a")
	handler := func(ctx context.Context, job *bbq.Delivery) error {
		if string(job.Body) == "a" {
			return job.AckAndPublish(ctx, results, bbq.Message{})
		}
		return errors.New("no such picture")
	}
	end := begin(t, client, queue, handler)
	process, ack, send := finished(t, "process "+queue), finished(t, "ack "+queue), finished(t, "send "+results)
	is(t, "the parent", process.Parent.SpanID().String(), strings.Split(elsewhere, "-")[2])
	is(t, "the link", process.Links[0].SpanContext.SpanID(), process.Parent.SpanID())
	is(t, "the kind", process.SpanKind, trace.SpanKindConsumer)
	is(t, "the parent of the ack", ack.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the parent of the publish", send.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the attributes", attributesOf(ack),
		"destination.name="+queue+" message.id=1 operation.name=ack operation.type=settle system=bbq")
	is(t, "the trace of the call", proxy.traces("Transact")[0], header(send))
	end()

	queue = traced(t, client, "b")
	defer begin(t, client, queue, handler)()
	process, nack := finished(t, "process "+queue), finished(t, "nack "+queue)
	is(t, "the status", process.Status.Description, "no such picture")
	is(t, "the parent of the nack", nack.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the trace of the call", slices.Contains(proxy.traces("Heartbeat"), header(nack)), true)
}

func TestManualConsumptionRecordsReceiveSpans(t *testing.T) {
	_, client := proxied(t)
	queue := traced(t, client, "a")
	check(must(client.Subscribe(t.Context(), queue).Next(t.Context())).Ack(t.Context()))
	for _, name := range []string{"receive " + queue, "ack " + queue} {
		span := finished(t, name)
		is(t, "the trace", span.SpanContext.TraceID().String(), strings.Split(elsewhere, "-")[1])
		is(t, "links", len(span.Links), 1)
		is(t, "the kind", span.SpanKind, trace.SpanKindClient)
	}
}

func TestAClientUsesItsOwnProviderAndPropagator(t *testing.T) {
	exporting().Reset()
	defer otel.SetTextMapPropagator(otel.GetTextMapPropagator())
	otel.SetTextMapPropagator(propagation.Baggage{})
	spans := tracetest.NewInMemoryExporter()
	_, client := proxied(t, bbq.WithTracerProvider(sdk.NewTracerProvider(sdk.WithSyncer(spans))),
		bbq.WithPropagator(propagation.TraceContext{}))
	queue := newQueue(t, client)
	must(client.Publish(t.Context(), queue, bbq.Message{}))
	traces := make(chan trace.TraceID, 1)
	defer begin(t, client, queue, func(ctx context.Context, _ *bbq.Delivery) error {
		traces <- trace.SpanContextFromContext(ctx).TraceID()
		return nil
	})()
	is(t, "the handler's trace", <-traces, spans.GetSpans()[0].SpanContext.TraceID())
	is(t, "spans of the global provider", len(exporting().GetSpans()), 0)
}

func TestAMissingPropagatorIsLoggedOnce(t *testing.T) {
	exporting()
	defer otel.SetTextMapPropagator(otel.GetTextMapPropagator())
	otel.SetTextMapPropagator(propagation.NewCompositeTextMapPropagator())
	var log strings.Builder
	_, client := proxied(t, bbq.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
	queue := newQueue(t, client)
	for range 2 {
		must(client.Publish(t.Context(), queue, bbq.Message{}))
	}
	is(t, "warnings", strings.Count(log.String(), "no propagator is set"), 1)
}
