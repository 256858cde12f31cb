"""JSON objects in files that others write, in canonical form (RFC 8785).

This module must not import protobuf, because small processes use it.
"""

from __future__ import annotations

import json
from typing import Any, Final

import rfc8785

MAX_DEPTH: Final = 16
"""Deepest nesting of a document. protobuf refuses frames with a little more than thirty levels."""


def canonical_object(data: bytes) -> str:
    """A JSON object in canonical form. Raises ValueError if it is none, or none that a message can carry."""
    try:
        document = json.loads(data, parse_int=float)
        if not isinstance(document, dict):
            raise ValueError("it is not a JSON object")
        if _depth(document) > MAX_DEPTH:
            raise ValueError(f"it nests deeper than {MAX_DEPTH} levels")
        return rfc8785.dumps(document).decode()
    except RecursionError as error:
        raise ValueError(f"it nests deeper than {MAX_DEPTH} levels") from error


def _depth(value: Any) -> int:
    below = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return isinstance(value, (dict, list)) + max(map(_depth, below), default=0)
