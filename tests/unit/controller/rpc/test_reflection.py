"""Server reflection describes every symbol of the public API."""

from collections.abc import Iterator
from importlib.resources import files
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_reflection.v1alpha import reflection, reflection_pb2

import controller.app  # noqa: F401 loads the same descriptors as a running controller
from controller.rpc.reflection import CommentedPool

#: The fields of descriptor messages that declare symbols.
DECLARATIONS = (
    "service", "method", "message_type", "nested_type", "field", "oneof_decl", "extension", "enum_type", "value",
)  # fmt: skip


def list_symbols(descriptor: Any, scope: str) -> Iterator[str]:
    for kind in DECLARATIONS:
        for member in getattr(descriptor, kind, ()):
            yield f"{scope}.{member.name}"
            yield from list_symbols(member, f"{scope}.{member.name}")
            if kind == "value":
                # Protobuf scopes a value next to its enum, whereas grpcurl also accepts ENUM.VALUE.
                yield f"{scope.rpartition('.')[0]}.{member.name}"


def describe(symbol: str) -> str | None:
    """Returns the name of the file that reflection returns for a symbol, or None if the symbol is not found."""
    pool: Any = CommentedPool()
    servicer: Any = reflection.ReflectionServicer([], pool=pool)
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol)
    (response,) = servicer.ServerReflectionInfo([request], None)
    encoded_files = response.file_descriptor_response.file_descriptor_proto
    return FileDescriptorProto.FromString(encoded_files[0]).name if encoded_files else None


def test_every_public_symbol_is_described() -> None:
    contract = FileDescriptorSet.FromString((files("souverix") / "contract.binpb").read_bytes())
    symbols = {
        symbol: file.name
        for file in contract.file
        if file.package in ("souverix.v1", "souverix.agent.v1")
        for symbol in list_symbols(file, file.package)
    }
    assert {"souverix.v1.NodeService.GetNode", "souverix.v1.Node.name"} < symbols.keys()
    assert [symbol for symbol, file in symbols.items() if describe(symbol) != file] == []


@pytest.mark.parametrize("symbol", ["grpc.health.v1.Health.Check", "google.protobuf.Timestamp.nanos"])
def test_members_of_third_party_types_are_described(symbol: str) -> None:
    assert describe(symbol)


@pytest.mark.parametrize(
    "symbol",
    [
        "",
        ".",
        "souverix.v1",
        "souverix.v1.NodeService.Missing",
        "souverix.v1.Node.missing",
        "souverix.v1.Node.name.name",
    ],
)
def test_unknown_symbol_is_not_found(symbol: str) -> None:
    assert describe(symbol) is None
