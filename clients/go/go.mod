// `tools/set-address` replaces this placeholder with the public path.
module bbq.internal/client

// These are the oldest versions that work, because `go get` raises a program's own versions to them. What only
// tests need belongs in conformance/tracing/go.mod.
go 1.24.0

require (
	connectrpc.com/connect v1.19.0
	github.com/BurntSushi/toml v1.4.0
	github.com/quic-go/quic-go v0.54.1
	go.opentelemetry.io/otel v1.33.0
	go.opentelemetry.io/otel/trace v1.33.0
	golang.org/x/net v0.33.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20241209162323-e6fa225c2576
	google.golang.org/protobuf v1.36.9
)

require (
	github.com/go-logr/logr v1.4.2 // indirect
	github.com/go-logr/stdr v1.2.2 // indirect
	github.com/quic-go/qpack v0.5.1 // indirect
	go.opentelemetry.io/auto/sdk v1.1.0 // indirect
	go.opentelemetry.io/otel/metric v1.33.0 // indirect
	go.uber.org/mock v0.5.0 // indirect
	golang.org/x/crypto v0.31.0 // indirect
	golang.org/x/mod v0.18.0 // indirect
	golang.org/x/sync v0.10.0 // indirect
	golang.org/x/sys v0.28.0 // indirect
	golang.org/x/text v0.21.0 // indirect
	golang.org/x/tools v0.22.0 // indirect
)
