"""Parses human-readable byte sizes in options."""

from souverix.client.errors import BadInput
from souverix.formatting import parse_size_bytes


def parse_size(text: str) -> int:
    """Parses "100MB", "4MiB" or a number of bytes. Raises BadInput."""
    size = parse_size_bytes(text)
    if size is None:
        raise BadInput(f"invalid size {text!r}", "use a value such as 100MB or 4GiB, or a number of bytes")
    return size
