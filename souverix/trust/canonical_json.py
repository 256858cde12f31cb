"""Converts externally written JSON objects to canonical form (RFC 8785).

This module must not import protobuf, because processes with a small memory budget use it.
"""

import json
from typing import Any, Final

import rfc8785

MAX_DEPTH: Final = 16
"""Maximum nesting depth of a document. Protobuf rejects frames whose documents nest much beyond thirty levels."""


def canonical_object(data: bytes) -> str:
    """Returns a JSON object in canonical form. Raises ValueError if it is invalid or nested too deeply."""
    try:
        document = json.loads(data, parse_int=float)
        if not isinstance(document, dict):
            raise ValueError("the document is not a JSON object")
        if _depth(document) > MAX_DEPTH:
            raise ValueError(f"the document is nested deeper than {MAX_DEPTH} levels")
        return rfc8785.dumps(document).decode()
    except RecursionError as error:
        raise ValueError(f"the document is nested deeper than {MAX_DEPTH} levels") from error


def _depth(value: Any) -> int:
    """Returns the nesting depth of a JSON value; a scalar has depth 0."""
    children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return isinstance(value, (dict, list)) + max(map(_depth, children), default=0)
