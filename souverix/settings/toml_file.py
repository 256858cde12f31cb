"""Reads configuration files."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any


def read_toml(path: Path) -> dict[str, Any]:
    """Returns the table in a TOML file. Raises `ValueError`, which does not name the file."""
    try:
        return tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from error
    except ValueError as error:  # also for bytes that are not UTF-8
        raise ValueError(f"is not TOML: {error}") from error
