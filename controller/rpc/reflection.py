"""Adds proto comments to gRPC server reflection, so that `grpcurl describe` shows them.

Generated modules contain no comments, so the build stores a descriptor set with source info next to them.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib.resources import files
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet


@cache
def _load_descriptors() -> dict[str, FileDescriptorProto]:
    """Loads the project's file descriptors, including comments, keyed by file name."""
    data = (files("souverix") / "contract.binpb").read_bytes()
    return {file.name: file for file in FileDescriptorSet.FromString(data).file}


class CommentedFile:
    """A file descriptor in the form that the reflection service reads."""

    def __init__(self, file: FileDescriptor) -> None:
        self._file = file
        self.name = file.name

    @property
    def dependencies(self) -> Iterator[CommentedFile]:
        """Returns the files that this file imports."""
        return map(CommentedFile, self._file.dependencies)

    def CopyToProto(self, proto: FileDescriptorProto) -> None:  # noqa: N802 named by protobuf
        """Copies the descriptor into `proto`, including comments for this project's files."""
        descriptor = _load_descriptors().get(self.name)
        if descriptor is not None:
            proto.CopyFrom(descriptor)
        else:
            self._file.CopyToProto(proto)


class CommentedPool:
    """Wraps the default descriptor pool to return files with their comments."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileByName(self, name: str) -> CommentedFile:  # noqa: N802 named by protobuf
        """Returns the file with this name. Raises `KeyError`."""
        return CommentedFile(descriptor_pool.Default().FindFileByName(name))

    def FindFileContainingSymbol(self, symbol: str) -> CommentedFile:  # noqa: N802 named by protobuf
        """Returns the file that defines `symbol`. Raises `KeyError`."""
        try:
            return CommentedFile(descriptor_pool.Default().FindFileContainingSymbol(symbol))
        except KeyError:
            return CommentedFile(_find_file_containing_member(symbol))


def _find_file_containing_member(symbol: str) -> FileDescriptor:
    """Finds the symbols that the pool's own search omits: methods, oneofs and ENUM.VALUE. Raises `KeyError`."""
    pool = descriptor_pool.Default()
    parent, _, name = symbol.rpartition(".")
    file: FileDescriptor = pool.FindFileContainingSymbol(parent)
    for find_parent, members in (
        (pool.FindServiceByName, "methods_by_name"),
        (pool.FindMessageTypeByName, "oneofs_by_name"),
        (pool.FindEnumTypeByName, "values_by_name"),
    ):
        with suppress(KeyError):
            if name in getattr(find_parent(parent), members):
                return file
    raise KeyError(symbol)
