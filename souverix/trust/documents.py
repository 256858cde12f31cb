"""JSON documents: conversion from and to protobuf Structs, and digests.

Agents and controllers compare documents by the digest of their canonical JSON (RFC 8785, package `rfc8785`).
"""

from __future__ import annotations

import hashlib

from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct, Value

from souverix.trust.canonical_json import MAX_DEPTH

Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]


def sha256_digest(data: bytes) -> str:
    """The digest in the format of the protocol: "sha256:" and 64 lower-case hex digits."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def message_digest(message: Message) -> bytes:
    """The SHA-256 of a serialised message; empty for an empty message. Two releases may get different ones."""
    content = message.SerializeToString(deterministic=True)
    return hashlib.sha256(content).digest() if content else b""


def document_of(struct: Struct, max_depth: int = MAX_DEPTH) -> dict[str, Json]:
    """A Struct as a document. Raises ValueError if it is nested deeper than `max_depth` or contains an empty Value."""
    return {key: _value(value, max_depth - 1) for key, value in struct.fields.items()}


def struct_of(document: dict[str, Json]) -> Struct:
    """A document as a Struct."""
    struct = Struct()
    struct.update(document)
    return struct


def _value(value: Value, depth_left: int) -> Json:
    kind = value.WhichOneof("kind")
    if kind is None:
        raise ValueError("it holds a value of no kind")
    if kind == "null_value":
        return None
    if kind in ("list_value", "struct_value") and depth_left <= 0:
        raise ValueError(f"it nests deeper than {MAX_DEPTH} levels")
    if kind == "list_value":
        return [_value(item, depth_left - 1) for item in value.list_value.values]
    if kind == "struct_value":
        return document_of(value.struct_value, depth_left)
    scalar: bool | float | str = getattr(value, kind)
    return scalar
