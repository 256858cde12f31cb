"""Reads configuration files."""

import tomllib
from pathlib import Path
from typing import Any


def read_toml(path: Path) -> dict[str, Any]:
    """Parses a TOML file. Raises `ValueError` with a message that the caller must prefix with the file name."""
    try:
        return tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from error
    except ValueError as error:  # Includes invalid UTF-8.
        raise ValueError(f"is not valid TOML: {error}") from error
