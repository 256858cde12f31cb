"""Sizes in bytes, as people write them in options."""

from __future__ import annotations

from souverix.client.errors import BadInput
from souverix.formatting import size_bytes


def parse_size(text: str) -> int:
    """Parses "100MB", "4MiB" or a number of bytes. Raises BadInput."""
    size = size_bytes(text)
    if size is None:
        raise BadInput(
            f"{text!r} is not a size", "write it like 100MB or 4GiB, or as a number of bytes"
        )
    return size
