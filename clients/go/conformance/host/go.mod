// The oldest versions that the client's README names. ../oldest adds the client to a copy of this module.
module example.com/host

go 1.24.0

require (
	connectrpc.com/connect v1.19.0
	github.com/BurntSushi/toml v1.4.0
	github.com/quic-go/quic-go v0.54.1
	go.opentelemetry.io/otel v1.33.0
	go.opentelemetry.io/otel/sdk v1.33.0
	go.opentelemetry.io/otel/trace v1.33.0
	golang.org/x/net v0.33.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20241209162323-e6fa225c2576
	google.golang.org/protobuf v1.36.9
)
