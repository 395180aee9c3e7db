# Generates the Python code in `make generate`, with the plugin that `conformance/prepare` installs.
version: v2
inputs:
  - directory: proto
plugins:
  - local: protoc-gen-bbq-python
    out: src/bbq_client/proto
    strategy: all
