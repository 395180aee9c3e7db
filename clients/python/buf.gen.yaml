# Generates the Python code in `make generate`, with the protoc that `conformance/prepare` installs.
version: v2
inputs:
  - directory: proto
  - directory: clients/proto
plugins:
  - local: protoc-gen-renamed-python
    out: src/bbq_client/proto
    strategy: all
