"""Reads an advisory import file, which is either a zip archive of OSV records or a single record."""

from __future__ import annotations

import io
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from controller.features.advisories.osv.records import MAX_ADVISORY_BYTES

#: Maximum size of an import file. The file is stored on the controller's disk during the import.
MAX_FILE_BYTES: Final = 4 * 2**30

#: Maximum compression ratio, not counting an allowance of one maximum-size record. Deflate can reach 1032:1.
MAX_RATIO: Final = 200

#: Maximum size of a zip central directory, which is loaded into memory. Enough for about a million records.
MAX_DIRECTORY_BYTES: Final = 96 * 2**20

#: Maximum size of a zip file's end records, including the comment (APPNOTE.TXT 6.3, 4.3.14 to 4.3.16).
_TAIL_BYTES: Final = 56 + 20 + 22 + 65_535

_CORRUPTION_ERRORS: Final = (
    zipfile.BadZipFile,
    zlib.error,
    EOFError,
    ValueError,
    RuntimeError,
    OSError,
)


class InvalidFeedFile(Exception):
    """An advisory file or pack is invalid, and none of its records can be imported."""


class _BoundedFile(io.BufferedReader):
    """Limits the size of a read, because `zipfile` loads the central directory regardless of its declared size."""

    def read(self, size: int | None = -1) -> bytes:
        if size is not None and size > MAX_DIRECTORY_BYTES:
            raise InvalidFeedFile(
                "the archive has too many records; import a separate archive for each ecosystem"
            )
        return super().read(size)


def is_archive(path: Path) -> bool:
    """Returns whether a file starts with the zip signature. Raises `OSError`."""
    with path.open("rb") as file:
        return file.read(2) == b"PK"


def read_records(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yields the file name and content of each record.

    An oversized record is truncated to one byte more than the limit, so that the parser rejects it.

    Raises:
        InvalidFeedFile: If the archive is invalid. Some records may already have been yielded.
        OSError: If the file cannot be read.
    """
    with _BoundedFile(io.FileIO(path)) as file:
        if not is_archive(path):
            yield "", file.read(MAX_ADVISORY_BYTES + 1)
            return
        try:
            with zipfile.ZipFile(file) as archive:
                _validate_archive(archive.infolist(), file, path.stat().st_size)
                for entry in archive.infolist():
                    # Open non-JSON entries too, in order to detect a record whose file name is corrupt.
                    with archive.open(entry) as member:
                        if entry.filename.lower().endswith(".json"):
                            yield entry.filename, member.read(MAX_ADVISORY_BYTES + 1)
        except _CORRUPTION_ERRORS as error:
            raise InvalidFeedFile(
                f"the archive is corrupt ({error!s:.200}); download it again"
            ) from error


def _validate_archive(entries: list[zipfile.ZipInfo], file: _BoundedFile, size_bytes: int) -> None:
    """Rejects zip bombs and archives whose central directory is incomplete."""
    if sum(entry.file_size for entry in entries) > MAX_RATIO * size_bytes + MAX_ADVISORY_BYTES:
        raise InvalidFeedFile(f"the archive's compression ratio exceeds the limit of {MAX_RATIO}:1")
    # `zipfile` does not limit the output size of other compression methods.
    if {entry.compress_type for entry in entries} - {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        raise InvalidFeedFile(
            "the archive uses a compression method other than deflate; recreate it with `zip`"
        )
    # A corrupt length in the central directory hides all later entries, and `zipfile` does not check the count.
    file.seek(max(0, size_bytes - _TAIL_BYTES))
    preceding_bytes, _, end_record = file.read().rpartition(b"PK\x05\x06")
    is_zip64 = preceding_bytes[-20:].startswith(b"PK\x06\x07")
    declared_count = int.from_bytes(
        preceding_bytes[-44:-36] if is_zip64 else end_record[6:8], "little"
    )
    if declared_count != len(entries):
        raise zipfile.BadZipFile(
            f"the central directory lists {len(entries)} of {declared_count} entries"
        )
