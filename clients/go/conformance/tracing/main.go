// Command tracing processes one message of the queue `jobs` and exports its spans to a collector. It is a
// separate module, so that the client does not depend on OpenTelemetry's SDK or an exporter.
package main

import (
	"context"
	"log"

	bbq "bbq.internal/client"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	exporter, err := otlptracegrpc.New(ctx)
	if err != nil {
		return err
	}
	provider := trace.NewTracerProvider(trace.WithBatcher(exporter))
	otel.SetTracerProvider(provider)
	otel.SetTextMapPropagator(propagation.TraceContext{})
	client, err := bbq.Connect(ctx)
	if err != nil {
		return err
	}
	working, stop := context.WithCancel(ctx)
	err = client.Work(working, "jobs", func(context.Context, *bbq.Delivery) error {
		stop()
		return nil
	})
	if err != nil {
		return err
	}
	if err := client.Close(); err != nil {
		return err
	}
	return provider.Shutdown(ctx)
}
