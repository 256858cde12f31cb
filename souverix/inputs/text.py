"""Decodes the content of a text file."""

#: Size limit for a document. Controllers reject events larger than 1 MiB, so no single resource comes close.
MAX_INPUT_BYTES = 4 * 1024 * 1024


class InputError(ValueError):
    """The content of a file is invalid. Callers prefix the message with the file's name."""

    def __init__(self, cause: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {cause}" if line else cause)
        self.cause = cause
        #: The line number, from 1. It is 0 if no single line is the cause.
        self.line = line


def decode_text(data: bytes) -> str:
    """Decodes UTF-8 and drops a leading byte order mark. Raises `InputError`, which never quotes the content."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise InputError(
            "not valid UTF-8; save the file as UTF-8, not as UTF-16 or Windows-1252",
            error.object.count(b"\n", 0, error.start) + 1,
        ) from None


def describe_character(text: str, index: int) -> str:
    """Returns a suffix for a syntax error that shows the character at `index`, which is often invisible.

    The suffix is empty for a letter or digit, which could belong to a secret, and at the end of a line.
    """
    character = text[index : index + 1]
    return "" if character in ("", "\n") or character.isalnum() else f"; found {character!r}"


def check_size(data: bytes) -> None:
    """Raises `InputError` if a document exceeds `MAX_INPUT_BYTES`."""
    if len(data) > MAX_INPUT_BYTES:
        raise InputError(f"exceeds the size limit of {MAX_INPUT_BYTES} bytes")
