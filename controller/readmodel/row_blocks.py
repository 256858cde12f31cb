"""Serializes a block of rows as one array per column, without running Python code for each row.

A block is self-contained: each interned column has its own dictionary of the values that the block uses. Interner codes
therefore never outlive a process, and neither does a value that no stored row uses.
"""

import hashlib
import json
from collections.abc import Callable
from operator import call
from typing import Any, Final, get_args, get_origin, get_type_hints

import numpy as np

from controller.readmodel.columns import SAVED_COLUMNS, RowBlock
from controller.readmodel.drift_cache import DomainInputs
from controller.readmodel.node_summary import COLUMNS, SUMMARY_VERSION, NodeSummary
from souverix.internal.v1 import snapshot_pb2

_LAYOUT = [(name, dtype.str) for name, dtype in SAVED_COLUMNS.items()]

#: Identifies the format. It changes with the columns or their meaning, which invalidates all stored blocks.
FORMAT_ID: Final = hashlib.sha256(repr((SUMMARY_VERSION, _LAYOUT, DomainInputs._fields)).encode()).hexdigest()[:16]


def encode_block(block: RowBlock) -> bytes:
    """Serializes a block of at least one row. Can run on any thread."""
    arrays, dictionaries = dict(block.arrays), {}
    for name, values in block.dictionaries.items():
        codes = np.unique(arrays[name])
        arrays[name] = codes.searchsorted(arrays[name]).astype(SAVED_COLUMNS[name])
        dictionaries[name] = [values[code] for code in codes.tolist()]
    return snapshot_pb2.StoredRows(
        rows=block.rows.astype(np.uint32).tobytes(),
        node_ids=block.ids.tobytes(),
        columns=[arrays[name].tobytes() for name in SAVED_COLUMNS],
        dictionaries=json.dumps(dictionaries, default=bytes.hex, separators=(",", ":")),
    ).SerializeToString()


def decode_block(data: bytes) -> RowBlock:
    """Deserializes a block. Raises `DecodeError`, `LookupError`, `TypeError` or `ValueError` if it is malformed."""
    stored = snapshot_pb2.StoredRows.FromString(data)
    rows = np.frombuffer(stored.rows, np.uint32).astype(np.int64)
    ids, dictionaries = stored.node_ids, json.loads(stored.dictionaries)
    return RowBlock(
        rows,
        np.frombuffer(ids, f"S{len(ids) // max(len(rows), 1)}"),
        {
            name: np.frombuffer(array, dtype, len(rows))
            for (name, dtype), array in zip(SAVED_COLUMNS.items(), stored.columns, strict=True)
        },
        {name: list(map(decode, dictionaries[name])) for name, decode in _DECODERS.items()},
    )


def _build_decoder(value_type: Any) -> Callable[[Any], Any]:
    """Returns a function that converts parsed JSON to a scalar, tuple or named tuple type."""
    if value_type is bytes:
        return bytes.fromhex
    if value_type in (str, int, float, bool):
        return lambda scalar: scalar
    if get_origin(value_type) is tuple:
        build, member_types = tuple, get_args(value_type)
    else:
        build, member_types = value_type._make, tuple(get_type_hints(value_type).values())
    if set(member_types) <= {str, ...}:
        return build
    if member_types[-1] is ...:
        decode = _build_decoder(member_types[0])
        return lambda members: build(map(decode, members))
    decoders = list(map(_build_decoder, member_types))
    return lambda members: build(map(call, decoders, members, strict=False))


_TYPES = get_type_hints(NodeSummary)
_DECODERS: Final = {
    **{column.name: _build_decoder(_TYPES[column.name]) for column in COLUMNS if not column.number},
    "domain_inputs": _build_decoder(DomainInputs),
}
