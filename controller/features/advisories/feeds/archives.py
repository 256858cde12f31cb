"""Reads the files that people import: a zip archive of OSV records, or one record."""

from __future__ import annotations

import io
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from controller.features.advisories.osv.records import MAX_ADVISORY_BYTES

#: Largest file. It stays on the controller's disk while it is imported.
MAX_FILE_BYTES: Final = 4 * 2**30

#: An archive may unpack to this many times its size, and one record more. Deflate can reach 1032.
MAX_RATIO: Final = 200

#: Largest directory of an archive: about a million records. It is held in memory.
MAX_DIRECTORY_BYTES: Final = 96 * 2**20

#: The end records of a zip file with the longest comment (APPNOTE.TXT 6.3, 4.3.14 to 4.3.16).
_TAIL_BYTES: Final = 56 + 20 + 22 + 65_535

_DAMAGE: Final = (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError, OSError)


class BadFile(Exception):
    """Nothing of a file can be imported. The message says why."""


class _BoundedFile(io.BufferedReader):
    """`zipfile` reads the directory in one call, however large the archive says that it is."""

    def read(self, size: int | None = -1) -> bytes:
        if size is not None and size > MAX_DIRECTORY_BYTES:
            raise BadFile("the archive has too many records: import one for each ecosystem")
        return super().read(size)


def is_archive(path: Path) -> bool:
    """Tells whether a file begins like a zip archive. Raises `OSError`."""
    with path.open("rb") as file:
        return file.read(2) == b"PK"


def records_in(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yields the name and the content of each record. One that is too large is cut, one byte beyond the limit.

    Raises `BadFile`, also after some records, and `OSError`.
    """
    with _BoundedFile(io.FileIO(path)) as file:
        if not is_archive(path):
            yield "", file.read(MAX_ADVISORY_BYTES + 1)
            return
        try:
            with zipfile.ZipFile(file) as archive:
                _check(archive.infolist(), file, path.stat().st_size)
                for entry in archive.infolist():
                    # Other files are opened, too: that finds a record whose name is damaged.
                    with archive.open(entry) as member:
                        if entry.filename.lower().endswith(".json"):
                            yield entry.filename, member.read(MAX_ADVISORY_BYTES + 1)
        except _DAMAGE as error:
            raise BadFile(f"the archive is damaged ({error!s:.200}): get it again") from error


def _check(entries: list[zipfile.ZipInfo], file: _BoundedFile, size_bytes: int) -> None:
    if sum(each.file_size for each in entries) > MAX_RATIO * size_bytes + MAX_ADVISORY_BYTES:
        raise BadFile(f"the archive unpacks to more than {MAX_RATIO} times its size")
    # `zipfile` unpacks the other methods without a bound.
    if {each.compress_type for each in entries} - {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        raise BadFile("the archive is not compressed with deflate: pack it again with `zip`")
    # A damaged length in the directory hides the entries after it, and `zipfile` does not count them.
    file.seek(max(0, size_bytes - _TAIL_BYTES))
    before, _, end = file.read().rpartition(b"PK\x05\x06")
    is_zip64 = before[-20:].startswith(b"PK\x06\x07")
    count = int.from_bytes(before[-44:-36] if is_zip64 else end[6:8], "little")
    if count != len(entries):
        raise zipfile.BadZipFile(f"its directory has {len(entries)} of {count} entries")
