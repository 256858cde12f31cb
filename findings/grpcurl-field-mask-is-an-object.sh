#!/bin/sh
# grpcurl 1.9.3: a google.protobuf.FieldMask must be written as an object, and its standard JSON form is rejected.
#
# One would guess: grpcurl accepts the JSON that protobuf's own library prints, in which a mask is one string of
# comma-separated paths. It accepts that library's string form of a Duration, but needs {"paths": [...]} for a mask,
# which the library rejects in turn.
#
# Why it matters: update RPCs of resource-oriented APIs take a mask, so one JSON request cannot serve both tools.
set -eu
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.85.1 grpcio-tools==1.85.1 protobuf==7.36.2
CGO_ENABLED=0 GOBIN=$scratch go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3
cat > echo.proto <<'PROTO'
syntax = "proto3";
import "google/protobuf/duration.proto";
import "google/protobuf/field_mask.proto";
message Request {
  google.protobuf.FieldMask mask = 1;
  google.protobuf.Duration ttl = 2;
}
service Echo { rpc Call(Request) returns (Request); }
PROTO
venv/bin/python -m grpc_tools.protoc -I. --python_out=. echo.proto
venv/bin/python - > seen <<'PYTHON'
import subprocess
from concurrent.futures import ThreadPoolExecutor

import grpc
from echo_pb2 import Request
from google.protobuf import json_format

methods = {"Call": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("Echo", methods)])
address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
server.start()
for text in ('{"ttl": "5s"}', '{"mask": "spec"}', '{"mask": {"paths": ["spec"]}}'):
    try:
        json_format.Parse(text, Request())
        verdict = "accepts"
    except json_format.ParseError:
        verdict = "rejects"
    command = ["./grpcurl", "-plaintext", "-proto", "echo.proto", "-d", text, address, "Echo/Call"]
    has_failed = subprocess.run(command, capture_output=True).returncode
    print(f"{text}: protobuf {verdict}, grpcurl {'rejects' if has_failed else 'accepts'}")
server.stop(0).wait()
PYTHON
cat seen
diff - seen <<'SEEN'
{"ttl": "5s"}: protobuf accepts, grpcurl accepts
{"mask": "spec"}: protobuf accepts, grpcurl rejects
{"mask": {"paths": ["spec"]}}: protobuf rejects, grpcurl accepts
SEEN
