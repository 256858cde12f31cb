"""Values in documents that must not be changed by accident: secrets and large numbers."""

from __future__ import annotations

#: Floating point represents every whole number up to this one exactly.
MAX_EXACT_INTEGER = 2**53


class Secret:
    """A value with the tag `!secret`. It is not a `str`, so that it cannot be sent before it is encrypted."""

    def __init__(self, text: str) -> None:
        self.text = text


def exact_integer(text: str) -> int:
    """Parses an integer. Raises ValueError if floating point, which documents use, cannot hold it exactly."""
    number = int(text)
    if abs(number) > MAX_EXACT_INTEGER:
        raise ValueError(f"{text[:40]} is too large to be stored exactly: put it in quotes")
    return number
