"""Reads files with a size limit."""

from pathlib import Path

from souverix.trust.errors import FilesUnusable


def read_bounded(path: Path, limit: int) -> bytes:
    """Reads a file of at most `limit` bytes. Raises `FilesUnusable`."""
    try:
        with path.open("rb") as file:
            data = file.read(limit + 1)
    except OSError as error:
        raise FilesUnusable(f"failed to read {path}: {error.strerror}") from error
    if len(data) > limit:
        raise FilesUnusable(f"{path} exceeds the size limit of {limit} bytes")
    return data
