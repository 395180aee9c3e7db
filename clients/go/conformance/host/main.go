// Command host stands for a program that had its dependencies before it added the client; see ../oldest. Like many
// programs, it fails at startup if OpenTelemetry's SDK is raised above its pinned semconv.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	semconv "go.opentelemetry.io/otel/semconv/v1.26.0"
	"go.opentelemetry.io/otel/trace"

	bbq "bbq.internal/client"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) (err error) {
	service, err := resource.Merge(resource.Default(),
		resource.NewWithAttributes(semconv.SchemaURL, semconv.ServiceName("host")))
	if err != nil {
		return err
	}
	provider := sdk.NewTracerProvider(sdk.WithResource(service))
	client, err := bbq.Connect(ctx, bbq.WithTracerProvider(provider), bbq.WithPropagator(propagation.TraceContext{}))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()

	requestCtx, request := provider.Tracer("host").Start(ctx, "request")
	defer request.End()
	if _, err := client.Publish(requestCtx, "jobs", bbq.Message{Body: []byte("hello")}); err != nil {
		return err
	}
	var handlerTrace trace.TraceID
	working, stop := context.WithCancel(ctx)
	defer stop()
	err = client.Work(working, "jobs", func(ctx context.Context, job *bbq.Delivery) error {
		fmt.Println(string(job.Body))
		handlerTrace = trace.SpanContextFromContext(ctx).TraceID()
		stop()
		return nil
	})
	if err == nil && handlerTrace != request.SpanContext().TraceID() {
		return errors.New("the request's trace has not reached the handler")
	}
	return err
}
