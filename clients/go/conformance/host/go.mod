// A program on the oldest OpenTelemetry that the client's README names. ../oldest adds the client to a copy of it.
module example.com/host

go 1.27.0

require (
	go.opentelemetry.io/otel v1.33.0
	go.opentelemetry.io/otel/sdk v1.33.0
	go.opentelemetry.io/otel/trace v1.33.0
)
