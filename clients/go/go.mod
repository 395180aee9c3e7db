// `tools/set-address` replaces this placeholder with the public path.
module bbq.internal/client

// `go get` raises a program's own versions to these, so what only tests need belongs in conformance/tracing/go.mod.
// OpenTelemetry stays behind: a newer API would part a program's API from its SDK. conformance/oldest checks that.
go 1.27.0

require (
	connectrpc.com/connect/v2 v2.2.0
	github.com/BurntSushi/toml v1.6.0
	github.com/quic-go/quic-go v0.67.0
	go.opentelemetry.io/otel v1.33.0
	go.opentelemetry.io/otel/metric v1.33.0
	go.opentelemetry.io/otel/trace v1.33.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20261221170044-6871568f69e5
	google.golang.org/protobuf v1.36.12
)

require (
	github.com/coder/websocket v1.8.17 // indirect
	github.com/go-logr/logr v1.4.4 // indirect
	github.com/go-logr/stdr v1.2.2 // indirect
	github.com/quic-go/qpack v0.6.0 // indirect
	go.opentelemetry.io/auto/sdk v1.1.0 // indirect
	golang.org/x/crypto v0.62.0 // indirect
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
	golang.org/x/text v0.45.0 // indirect
)
