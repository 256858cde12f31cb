"""What JSON and YAML documents have in common: secrets, exact numbers and the nesting limit."""

import json
import math

from souverix.formatting import normalize_numbers

#: A double represents every integer up to this value exactly.
MAX_EXACT_INTEGER = 2**53

#: Maximum number of nested lists and mappings. A configuration can have 16 levels, and a resource adds a few.
MAX_DEPTH = 64

TOO_DEEP = f"the document is nested deeper than the limit of {MAX_DEPTH} levels"


class Secret:
    """A value tagged `!secret`. Deliberately not a `str`, so that it cannot be sent unencrypted by accident."""

    def __init__(self, text: str) -> None:
        self.text = text


def parse_exact_integer(text: str) -> int:
    """Parses an integer. Raises ValueError if it would lose precision, because documents store numbers as doubles."""
    if abs(float(text)) > MAX_EXACT_INTEGER or abs(int(text)) > MAX_EXACT_INTEGER:
        raise ValueError(f"{text[:40]} is too large to be stored exactly; quote it to store it as a string")
    return int(text)


def parse_finite_float(text: str) -> float:
    """Parses a number with a fraction or an exponent. Raises ValueError if it exceeds the range of a double."""
    if not math.isfinite(number := float(text)):
        raise ValueError(f"{text[:40]} is too large to be stored; quote it to store it as a string")
    return number


def find_rewritten_number(text: str) -> str | None:
    """Returns how a number would be printed, if that differs from how it is written.

    Such a number is often a string that lacks its quotes, like the version 1.10 or the commit ID 12345e7.
    """
    printed = json.dumps(normalize_numbers(float(text)))
    # YAML output spells 1e-07 as 1.0e-07, for the sake of YAML 1.1 parsers.
    return None if text in (printed, printed if "." in printed else printed.replace("e", ".0e")) else printed
