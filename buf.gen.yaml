# `buf generate` writes the Go client to client/gen. client/go.mod pins the plugins.
version: v2
clean: true
inputs:
  - directory: .
    paths: [proto/souverix/v1]
plugins:
  - local: [go, -C, client, tool, protoc-gen-go]
    out: client/gen
    opt: paths=source_relative
  - local: [go, -C, client, tool, protoc-gen-go-grpc]
    out: client/gen
    opt: paths=source_relative
