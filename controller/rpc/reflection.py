"""Adds the comments of the proto files to gRPC server reflection, so that `grpcurl describe` shows them.

Generated modules contain no comments. The build stores all proto files with their source info next to the modules.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet


@cache
def _described() -> dict[str, FileDescriptorProto]:
    """Returns the proto files of this project by name. They are read on the first call."""
    data = (files("souverix") / "contract.binpb").read_bytes()
    return {file.name: file for file in FileDescriptorSet.FromString(data).file}


class DescribedFile:
    """A file descriptor in the form that the reflection service reads."""

    def __init__(self, file: FileDescriptor) -> None:
        self._file = file
        self.name = file.name

    @property
    def dependencies(self) -> Iterator[DescribedFile]:
        """Returns the files that this file imports."""
        return map(DescribedFile, self._file.dependencies)

    def CopyToProto(self, proto: FileDescriptorProto) -> None:  # noqa: N802 named by protobuf
        """Fills a message with the file. Files of this project include their comments."""
        described = _described().get(self.name)
        if described is not None:
            proto.CopyFrom(described)
        else:
            self._file.CopyToProto(proto)


class DescribedPool:
    """The default descriptor pool, with comments in the files."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileByName(self, name: str) -> DescribedFile:  # noqa: N802 named by protobuf
        """Raises `KeyError`."""
        return DescribedFile(descriptor_pool.Default().FindFileByName(name))

    def FindFileContainingSymbol(self, symbol: str) -> DescribedFile:  # noqa: N802 named by protobuf
        """Raises `KeyError`."""
        return DescribedFile(descriptor_pool.Default().FindFileContainingSymbol(symbol))
