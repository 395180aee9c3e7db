module bbq.internal/client/tools

go 1.27.0

// The generated code needs a runtime at least as new as its plugin, so these versions are those of ../go.mod.
tool (
	connectrpc.com/connect/v2/cmd/protoc-gen-connect-go
	google.golang.org/protobuf/cmd/protoc-gen-go
)

require (
	connectrpc.com/connect/v2 v2.2.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)
