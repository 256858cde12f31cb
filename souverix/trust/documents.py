"""JSON documents: conversion from and to protobuf Structs, and digests.

Agents and controllers compare documents by the digest of their canonical JSON (RFC 8785, package `rfc8785`).
"""

import hashlib

from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct, Value

from souverix.trust.canonical_json import MAX_DEPTH
from souverix.unknown_fields import serialize_canonical

Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]


def sha256_digest(data: bytes) -> str:
    """Returns a digest in the protocol's format: "sha256:" followed by 64 lowercase hex digits."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def message_digest(message: Message) -> bytes:
    """Returns the SHA-256 of a message's canonical form, or b"" if it is empty."""
    content = serialize_canonical(message)
    return hashlib.sha256(content).digest() if content else b""


def struct_to_document(struct: Struct, max_depth: int = MAX_DEPTH) -> dict[str, Json]:
    """Converts a Struct to a dict. Raises ValueError if it exceeds `max_depth` or contains an unset Value."""
    return {key: _convert_value(value, max_depth - 1) for key, value in struct.fields.items()}


def document_to_struct(document: dict[str, Json]) -> Struct:
    """Converts a dict to a Struct."""
    struct = Struct()
    struct.update(document)
    return struct


def _convert_value(value: Value, depth_left: int) -> Json:
    kind = value.WhichOneof("kind")
    if kind is None:
        raise ValueError("the document contains a Value with no kind set")
    if kind == "null_value":
        return None
    if kind in ("list_value", "struct_value") and depth_left <= 0:
        raise ValueError(f"the document is nested deeper than {MAX_DEPTH} levels")
    if kind == "list_value":
        return [_convert_value(item, depth_left - 1) for item in value.list_value.values]
    if kind == "struct_value":
        return struct_to_document(value.struct_value, depth_left)
    scalar: bool | float | str = getattr(value, kind)
    return scalar
