"""Document values that need special handling: secrets and large integers."""

#: A double represents every integer up to this value exactly.
MAX_EXACT_INTEGER = 2**53


class Secret:
    """A value tagged `!secret`. Deliberately not a `str`, so that it cannot be sent unencrypted by accident."""

    def __init__(self, text: str) -> None:
        self.text = text


def parse_exact_integer(text: str) -> int:
    """Parses an integer. Raises ValueError if it would lose precision, because documents store numbers as doubles."""
    number = int(text)
    if abs(number) > MAX_EXACT_INTEGER:
        raise ValueError(f"{text[:40]} is too large to be stored exactly; quote it to store it as a string")
    return number
