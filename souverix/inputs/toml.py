"""Parses TOML: configuration files, contexts, release manifests, script declarations and pins."""

import tomllib  # Not lazy, because a confined template process cannot import anything.
from pathlib import Path
from typing import Any

from souverix.inputs.text import MAX_INPUT_BYTES, InputError, check_size, decode_text, describe_character


def parse_toml(data: bytes) -> dict[str, Any]:
    """Parses a TOML document. Raises `InputError`."""
    check_size(data)
    text = decode_text(data)
    try:
        return tomllib.loads(text)
    except RecursionError as error:
        raise InputError("not valid TOML: the document is nested too deeply") from error
    except tomllib.TOMLDecodeError as error:
        cause = f"{error.msg}{describe_character(error.doc, error.pos)}"
        raise InputError(f"not valid TOML at column {error.colno}: {cause}", error.lineno) from error
    except ValueError as error:  # An integer with thousands of digits.
        raise InputError(f"not valid TOML: {error}") from error


def read_toml(path: Path) -> dict[str, Any]:
    """Reads a TOML file. Raises `InputError`, also if the file cannot be read."""
    try:
        with path.open("rb") as file:
            return parse_toml(file.read(MAX_INPUT_BYTES + 1))
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}") from error
