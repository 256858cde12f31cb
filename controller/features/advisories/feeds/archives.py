"""Reads an advisory import file, which is a zip or tar.xz archive of OSV records, or a single record."""

import io
import lzma
import tarfile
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

#: The equivalent of `MAX_RATIO` for xz, which compresses across Ubuntu's repetitive records and can reach 6800:1.
MAX_XZ_RATIO: Final = 2000

#: Limits on the headers of a tar archive, which stay in memory while the archive is read.
MAX_TAR_MEMBERS: Final = 500_000
MAX_TAR_HEADER_BYTES: Final = 2048
MAX_PAX_FIELDS: Final = 16

#: Maximum memory of the xz decoder. The highest preset, `xz -9`, needs 65 MiB, but a header can request 4 GiB.
MAX_XZ_MEMORY_BYTES: Final = 96 * 2**20

_CHUNK_BYTES: Final = 2**16
_INVALID_HEADER: Final = "invalid member header"
_XZ_SIGNATURE: Final = b"\xfd7zXZ\0"
_TOO_MANY_RECORDS: Final = "the archive has too many records; import a separate archive for each ecosystem"

_CORRUPTION_ERRORS: Final = (
    lzma.LZMAError,
    tarfile.TarError,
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
            raise InvalidFeedFile(_TOO_MANY_RECORDS)
        return super().read(size)


class _XzReader(io.RawIOBase):
    """A forward-only xz reader. Unlike `lzma.LZMAFile`, it limits the memory that an archive can request."""

    def __init__(self, file: _BoundedFile) -> None:
        self._file = file
        self._decoder = lzma.LZMADecompressor(lzma.FORMAT_XZ, MAX_XZ_MEMORY_BYTES)
        self._offset = 0
        #: Reads beyond this offset fail, because `tarfile` loads extended headers regardless of their size or number.
        self.max_offset = MAX_TAR_HEADER_BYTES

    def tell(self) -> int:
        return self._offset

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if whence != io.SEEK_SET or offset < self._offset:
            raise tarfile.ReadError(_INVALID_HEADER)
        while self.read(min(offset - self._offset, _CHUNK_BYTES)):
            pass
        return self._offset

    def read(self, size: int = -1) -> bytes:
        if not 0 <= size <= self.max_offset - self._offset:
            raise tarfile.ReadError(_INVALID_HEADER)
        content = bytearray()
        while len(content) < size and (compressed := self._read_input()) is not None:
            try:
                content += self._decoder.decompress(compressed, size - len(content))
            except lzma.LZMAError as error:
                if "Memory usage limit" not in str(error):
                    raise
                raise InvalidFeedFile(
                    "the archive needs too much memory to decompress; recompress it with `xz -9` or lower"
                ) from error
        self._offset += len(content)
        return bytes(content)

    def _read_input(self) -> bytes | None:
        """Returns the decoder's next input, or None after the last of the file's concatenated streams."""
        if self._decoder.eof:
            if not (compressed := self._decoder.unused_data or self._file.read(_CHUNK_BYTES)):
                return None
            self._decoder = lzma.LZMADecompressor(lzma.FORMAT_XZ, MAX_XZ_MEMORY_BYTES)
        elif not self._decoder.needs_input:
            return b""
        elif not (compressed := self._file.read(_CHUNK_BYTES)):
            raise EOFError("the xz stream is truncated")
        return compressed


def is_archive(path: Path) -> bool:
    """Returns whether a file starts with the zip or xz signature. Raises `OSError`."""
    with path.open("rb") as file:
        return file.read(len(_XZ_SIGNATURE)).startswith((b"PK", _XZ_SIGNATURE))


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
        read_archive = _read_tar_xz if file.peek().startswith(_XZ_SIGNATURE) else _read_zip
        try:
            yield from read_archive(file, path.stat().st_size)
        except _CORRUPTION_ERRORS as error:
            raise InvalidFeedFile(f"the archive is corrupt ({error!s:.200}); download it again") from error


def _read_tar_xz(file: _BoundedFile, size_bytes: int) -> Iterator[tuple[str, bytes]]:
    """Reads the format of Ubuntu's osv-all.tar.xz in a single pass, without extracting files."""
    with _XzReader(file) as stream, tarfile.open(fileobj=stream, mode="r:") as archive:
        for count, member in enumerate(archive):
            if count >= MAX_TAR_MEMBERS:
                raise InvalidFeedFile(_TOO_MANY_RECORDS)
            if member.size < 0 or len(member.pax_headers) > MAX_PAX_FIELDS:
                raise tarfile.ReadError(_INVALID_HEADER)
            # `archive.offset` is the position of the next header.
            stream.max_offset = archive.offset + MAX_TAR_HEADER_BYTES
            if archive.offset > MAX_XZ_RATIO * size_bytes + MAX_ADVISORY_BYTES:
                raise InvalidFeedFile(f"the archive's compression ratio exceeds the limit of {MAX_XZ_RATIO}:1")
            if member.isfile() and member.name.lower().endswith(".json"):
                stream.seek(member.offset_data)
                yield member.name, stream.read(min(member.size, MAX_ADVISORY_BYTES + 1))
        # `tarfile` treats a missing or corrupt header as the end. Reading the rest also verifies the xz checksum.
        stream.max_offset += MAX_ADVISORY_BYTES + 1
        if set(stream.read(MAX_ADVISORY_BYTES)) != {0} or stream.read(1):
            raise tarfile.ReadError("invalid end-of-archive marker")


def _read_zip(file: _BoundedFile, size_bytes: int) -> Iterator[tuple[str, bytes]]:
    with zipfile.ZipFile(file) as archive:
        _validate_zip(archive.infolist(), file, size_bytes)
        for entry in archive.infolist():
            # Open non-JSON entries too, in order to detect a record whose file name is corrupt.
            with archive.open(entry) as member:
                if entry.filename.lower().endswith(".json"):
                    yield entry.filename, member.read(MAX_ADVISORY_BYTES + 1)


def _validate_zip(entries: list[zipfile.ZipInfo], file: _BoundedFile, size_bytes: int) -> None:
    """Rejects zip bombs and archives whose central directory is incomplete."""
    if sum(entry.file_size for entry in entries) > MAX_RATIO * size_bytes + MAX_ADVISORY_BYTES:
        raise InvalidFeedFile(f"the archive's compression ratio exceeds the limit of {MAX_RATIO}:1")
    # `zipfile` does not limit the output size of other compression methods.
    if {entry.compress_type for entry in entries} - {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        raise InvalidFeedFile("the archive uses a compression method other than deflate; recreate it with `zip`")
    # A corrupt length in the central directory hides all later entries, and `zipfile` does not check the count.
    file.seek(max(0, size_bytes - _TAIL_BYTES))
    preceding_bytes, _, end_record = file.read().rpartition(b"PK\x05\x06")
    is_zip64 = preceding_bytes[-20:].startswith(b"PK\x06\x07")
    declared_count = int.from_bytes(preceding_bytes[-44:-36] if is_zip64 else end_record[6:8], "little")
    if declared_count != len(entries):
        raise zipfile.BadZipFile(f"the central directory lists {len(entries)} of {declared_count} entries")
