"""Reads files whose size is limited."""

from __future__ import annotations

from pathlib import Path

from souverix.trust.errors import FilesUnusable


def read_bounded(path: Path, most: int) -> bytes:
    """The content of a file of at most `most` bytes. Raises `FilesUnusable`."""
    try:
        with path.open("rb") as file:
            data = file.read(most + 1)
    except OSError as error:
        raise FilesUnusable(f"{path} cannot be read: {error.strerror}") from error
    if len(data) > most:
        raise FilesUnusable(f"{path} is longer than {most} bytes, and no such file")
    return data
