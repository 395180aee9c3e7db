package bbq

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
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

func is[Value comparable](t *testing.T, what string, actual, expected Value) {
	t.Helper()
	if actual != expected {
		t.Fatalf("%s: %v, not %v", what, actual, expected)
	}
}

// deliverTraced delivers a message that carries another process's trace context.
func (s *server) deliverTraced(receipt string) {
	s.outgoing <- &bbqv1.SubscribeResponse{Deliveries: []*bbqv1.Delivery{{
		Receipt: receipt, Sequence: 7, Attempt: 1, LeaseRemaining: duration(time.Hour),
		LeaseDuration: duration(time.Hour),
		Message:       &bbqv1.Message{Attributes: map[string]string{"traceparent": elsewhere}},
	}}}
}

func TestAMessageCarriesTheSpanThatSentIt(t *testing.T) {
	exporting().Reset()
	server := newServer()
	client := server.serve(t)
	ctx, order := otel.Tracer("application").Start(t.Context(), "order")
	attributes := map[string]string{"color": "red"}
	publisher := client.Publisher("many")
	for queue, publish := range map[string]func(Message) error{
		"one": func(message Message) error {
			_, err := client.Publish(ctx, "one", message)
			return err
		},
		"many": func(message Message) error {
			_, err := publisher.Publish(ctx, message)
			return errors.Join(err, publisher.Flush(ctx))
		},
	} {
		if err := publish(Message{Attributes: attributes}); err != nil {
			t.Fatal(err)
		}
		send := finished(t, "send "+queue)
		is(t, "the parent", send.Parent.SpanID(), order.SpanContext().SpanID())
		is(t, "the kind", send.SpanKind, trace.SpanKindProducer)
		is(t, "the attributes", attributesOf(send),
			"destination.name="+queue+" message.id=1 operation.name=send operation.type=send system=bbq")
		carried := server.calls[len(server.calls)-1].GetMessages()[0].GetAttributes()
		is(t, "what the message carries", fmt.Sprint(carried),
			fmt.Sprint(map[string]string{"color": "red", "traceparent": header(send)}))
		is(t, "the trace of the call", server.traces["Publish"], header(send))
	}
	is(t, "the application's own map", len(attributes), 1)
}

func TestAContextOfTheApplicationIsKeptAndLinked(t *testing.T) {
	exporting().Reset()
	server := newServer()
	full := map[string]string{}
	for i := range attributesMax {
		full[fmt.Sprint(i)] = ""
	}
	_, err := server.serve(t).PublishAll(t.Context(), "q",
		Message{Attributes: map[string]string{"traceparent": elsewhere}}, Message{},
		Message{Attributes: full})
	if err != nil {
		t.Fatal(err)
	}
	send := finished(t, "send q")
	var carried []string
	for _, message := range server.calls[0].GetMessages() {
		carried = append(carried, message.GetAttributes()["traceparent"])
	}
	same(t, "what the messages carry", carried, []string{elsewhere, header(send), ""})
	is(t, "links", len(send.Links), 1)
	is(t, "the link", send.Links[0].SpanContext.SpanID().String(), strings.Split(elsewhere, "-")[2])
	is(t, "the attributes", attributesOf(send),
		"batch.message_count=3 destination.name=q operation.name=send operation.type=send system=bbq")
}

func TestAHandlerWorksWithinTheTraceOfItsMessage(t *testing.T) {
	exporting().Reset()
	server := newServer()
	working := begin(t, server.serve(t), func(ctx context.Context, job *Delivery) error {
		if job.Receipt == "a" {
			return job.AckAndPublish(ctx, "next", Message{})
		}
		return errors.New("no such picture")
	})
	server.deliverTraced("a")
	process, ack, send := finished(t, "process q"), finished(t, "ack q"), finished(t, "send next")
	is(t, "the parent", process.Parent.SpanID().String(), strings.Split(elsewhere, "-")[2])
	is(t, "the link", process.Links[0].SpanContext.SpanID(), process.Parent.SpanID())
	is(t, "the kind", process.SpanKind, trace.SpanKindConsumer)
	is(t, "the parent of the ack", ack.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the parent of the publish", send.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the attributes", attributesOf(ack),
		"destination.name=q message.id=7 operation.name=ack operation.type=settle system=bbq")
	is(t, "the trace of the call", server.traces["Transact"], header(send))

	exporting().Reset()
	server.deliverTraced("b")
	process, nack := finished(t, "process q"), finished(t, "nack q")
	is(t, "the status", process.Status.Description, "no such picture")
	is(t, "the parent of the nack", nack.Parent.SpanID(), process.SpanContext.SpanID())
	is(t, "the trace of the call", server.traces["Nack"], header(nack))
	working.end(t)
}

func TestManualConsumptionRecordsReceiveSpans(t *testing.T) {
	exporting().Reset()
	server := newServer()
	subscription := server.serve(t).Subscribe(t.Context(), "q")
	server.deliverTraced("a")
	if err := next(t, subscription).Ack(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"receive q", "ack q"} {
		span := finished(t, name)
		is(t, "the trace", span.SpanContext.TraceID().String(), strings.Split(elsewhere, "-")[1])
		is(t, "links", len(span.Links), 1)
		is(t, "the kind", span.SpanKind, trace.SpanKindClient)
	}
}
