"""Sizes in bytes, as people write and read them."""

from __future__ import annotations

from souverix.cli.errors import BadInput

_UNITS = {"kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 2**10, "mib": 2**20, "gib": 2**30}


def parse_size(text: str) -> int:
    """Parses "100MB", "4MiB" or a number of bytes. Raises BadInput."""
    lower = text.strip().lower()
    digits = lower.rstrip("kmgib")
    unit = lower[len(digits) :]
    if not digits.isdigit() or (unit and unit not in _UNITS):
        raise BadInput(
            f"{text!r} is not a size", "write it like 100MB or 4GiB, or as a number of bytes"
        )
    return int(digits) * _UNITS.get(unit, 1)
