# Generates BBQ's API as a part of the module example.com/worker.
version: v2
managed:
  enabled: true
  override:
    - file_option: go_package_prefix
      value: example.com/worker/gen
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-connect-go]
    out: gen
    opt: paths=source_relative
