"""On-disk payload storage.

A payload is downloaded into a partial file, which is verified and fsynced before it is renamed. A file with its final
name is therefore always complete. An interrupted download is resumed. If a power failure corrupted the partial file,
verification fails and the payload is downloaded again.

All methods block, so call them through `run_disk_io`. They raise `OSError` in addition to the documented errors.
"""

import asyncio
import errno
import hashlib
import io
import os
import shutil
from collections.abc import AsyncGenerator, Callable, Container, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from souverix.files import sync_directory
from souverix.formatting import quote_truncated
from souverix.payloads.errors import InsufficientSpace, PayloadCorrupt, PayloadNotFound
from souverix.trust.digests import is_digest

#: Chunk size for reading and sending payloads. Agents accept messages of up to 1 MiB.
CHUNK_BYTES = 512 * 1024

#: Minimum chunk size, which limits the per-message CPU overhead.
MIN_CHUNK_BYTES = 4096

#: Disk space that payloads leave free, so that the event log or the agent's database can grow.
RESERVED_BYTES = 128 * 1024 * 1024

#: A store's subdirectories. Files only move from left to right, so searching in this order cannot miss a file.
PARTIAL, CACHED, RETAINED = AREAS = ("arriving", "cached", "kept")

#: A dedicated pool, so that large files do not delay event log commits. More threads would not speed up one disk.
_THREADS = ThreadPoolExecutor(2, "payloads")


class PayloadChunk(NamedTuple):
    """A chunk of a payload. Not a protobuf message, which would copy the data on every access."""

    offset: int
    data: bytes
    size_bytes: int
    """Size of the whole payload."""


PayloadChunks = AsyncGenerator[PayloadChunk]


async def run_disk_io[T](call: Callable[..., T], *arguments: Any) -> T:
    """Runs a blocking function in a thread. Waits even if cancelled, because the caller may close the file next."""
    future = asyncio.get_running_loop().run_in_executor(_THREADS, call, *arguments)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait({future})
        # The caller never receives the result, so it cannot close a file that `call` has opened.
        result: object = None if future.cancelled() or future.exception() else future.result()
        if isinstance(result, io.IOBase | PartialFile):
            result.close()
        raise


def payload_file_name(digest: str) -> str:
    """Returns a payload's file name. Raises `PayloadNotFound` if the digest is malformed."""
    if not is_digest(digest):
        raise PayloadNotFound(
            f"invalid digest {quote_truncated(digest)}: expected sha256: followed by 64 hexadecimal digits"
        )
    return digest.removeprefix("sha256:")


def stat_files(directory: Path, pattern: str) -> Iterator[tuple[Path, os.stat_result]]:
    """Yields the files that match a glob pattern, with their status. Skips files that another thread removes."""
    for path in directory.glob(pattern):
        try:
            file_stat = path.stat()
        except FileNotFoundError:
            continue
        yield path, file_stat


class PartialFile:
    """A partially downloaded payload, including the bytes from earlier attempts."""

    def __init__(self, path: Path, digest: str) -> None:
        self.digest = digest
        self.stored_bytes = 0
        self._path = path
        self._hasher = hashlib.sha256()
        _create_directory(path.parent)
        self._file = path.open("a+b", buffering=0)
        self._file.seek(0)
        while data := self._file.read(CHUNK_BYTES):
            self._hasher.update(data)
            self.stored_bytes += len(data)

    def append(self, data: bytes, size_bytes: int) -> None:
        """Appends to a payload of `size_bytes` in total. Raises `InsufficientSpace` if the rest does not fit."""
        remaining_bytes, free_bytes = size_bytes - self.stored_bytes, _free_bytes(self._path.parent)
        if remaining_bytes + RESERVED_BYTES > free_bytes:
            raise InsufficientSpace(_format_space_error(remaining_bytes, free_bytes, self._path.parent))
        remaining_data = memoryview(data)
        try:
            while remaining_data:
                written = self._file.write(remaining_data)
                self._hasher.update(remaining_data[:written])
                # Start writeback now, so that the fsync in `finish` has less to wait for.
                os.posix_fadvise(self._file.fileno(), self.stored_bytes, written, os.POSIX_FADV_DONTNEED)
                self.stored_bytes += written
                remaining_data = remaining_data[written:]
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise InsufficientSpace(f"no space left on the disk that contains {self._path.parent}") from error
            raise

    def finish(self, path: Path) -> None:
        """Verifies the content and durably moves the file to `path`. Raises `PayloadCorrupt`."""
        if f"sha256:{self._hasher.hexdigest()}" != self.digest:
            self.discard()
            raise PayloadCorrupt(f"the received data does not match digest {self.digest}")
        os.fsync(self._file.fileno())
        _create_directory(path.parent)
        self._path.replace(path)
        sync_directory(path.parent)

    def discard(self) -> None:
        """Deletes the partial file."""
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        """Closes the file. An unfinished download can be resumed later."""
        self._file.close()
        if not self.stored_bytes:
            self.discard()


def _create_directory(path: Path) -> None:
    """Durably creates a directory and its parents, so that a crash cannot lose a payload along with its directory."""
    if not path.exists():
        _create_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def _free_bytes(directory: Path) -> int:
    return shutil.disk_usage(directory).free


def _format_space_error(size_bytes: int, free_bytes: int, directory: Path) -> str:
    return (
        f"not enough space in {directory}: {size_bytes} bytes needed, {free_bytes} free on the disk, "
        f"{RESERVED_BYTES} reserved for other data"
    )


class StoredPayload(NamedTuple):
    """A stored payload's subdirectory and current size."""

    area: str
    size_bytes: int


class PayloadStore:
    """Stores payloads in one directory. Retained payloads stay until deleted; all others can be evicted."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self.directory = directory
        self._max_bytes = max_bytes

    def open_partial(self, digest: str) -> PartialFile:
        """Creates or reopens a payload's partial file."""
        return PartialFile(self._path(PARTIAL, digest), digest)

    def finish(self, partial_file: PartialFile, area: str) -> None:
        """Verifies a completed partial file and moves it to the subdirectory `area`. Raises `PayloadCorrupt`."""
        partial_file.finish(self._path(area, partial_file.digest))

    def retain(self, digest: str) -> None:
        """Retains a cached payload, so that it is never evicted."""
        target = self._path(RETAINED, digest)
        _create_directory(target.parent)
        self._path(CACHED, digest).replace(target)
        sync_directory(target.parent)

    def open(self, digest: str) -> BinaryIO:
        """Opens a complete or partial payload. Raises `FileNotFoundError`."""
        for area in AREAS:
            with suppress(FileNotFoundError):
                file = self._path(area, digest).open("rb", buffering=0)
                with suppress(OSError):  # Keep serving from a read-only disk.
                    os.utime(file.fileno())  # The mtime determines the LRU eviction order.
                return file
        raise FileNotFoundError(digest)

    def stat(self, digest: str) -> StoredPayload | None:
        """Returns a payload's location and stored size, or None if it is not stored."""
        for area in AREAS:
            with suppress(FileNotFoundError):
                return StoredPayload(area, self._path(area, digest).stat().st_size)
        return None

    def file(self, digest: str) -> Path | None:
        """Returns the path of a complete payload, or None."""
        paths = (self._path(area, digest) for area in (CACHED, RETAINED))
        return next(filter(Path.exists, paths), None)

    def list_complete(self) -> list[str]:
        """Returns the digests of all complete payloads."""
        directories = (self.directory / directory for directory in (CACHED, RETAINED))
        return sorted(f"sha256:{path.name}" for directory in directories for path in directory.glob("*"))

    def list_retained(self) -> dict[str, int]:
        """Returns the size in bytes of each retained payload, by digest."""
        files = sorted(stat_files(self.directory / RETAINED, "*"))
        sizes = {f"sha256:{path.name}": status.st_size for path, status in files}
        return {digest: size_bytes for digest, size_bytes in sizes.items() if is_digest(digest)}

    def delete(self, digest: str, corrupt_file: BinaryIO | None = None) -> None:
        """Deletes a payload. If `corrupt_file` is given, deletes only that file and not a newer replacement."""
        for area in AREAS:
            path = self._path(area, digest)
            with suppress(FileNotFoundError):
                if corrupt_file is None or os.path.samestat(path.stat(), os.fstat(corrupt_file.fileno())):
                    path.unlink()

    def excess_bytes(self, size_bytes: int) -> int:
        """Returns how many bytes must be evicted for `size_bytes` to fit. The result is not positive if they fit."""
        _create_directory(self.directory)
        stored_bytes = sum(status.st_size for _, status in stat_files(self.directory, "*/*"))
        available_bytes = min(self._max_bytes - stored_bytes, _free_bytes(self.directory) - RESERVED_BYTES)
        return size_bytes - available_bytes

    def ensure_space(self, size_bytes: int, in_use: Container[str]) -> None:
        """Evicts the least recently used payloads until `size_bytes` fit. Skips retained and `in_use` payloads.

        Raises `InsufficientSpace`, without evicting anything, if not enough space can be freed.
        """
        excess_bytes, free_bytes = self.excess_bytes(size_bytes), _free_bytes(self.directory)
        evictable_files = sorted(
            (file_stat.st_mtime_ns, path, file_stat.st_size)
            for path, file_stat in stat_files(self.directory, "*/*")
            if path.parent.name != RETAINED and f"sha256:{path.name}" not in in_use
        )
        if excess_bytes > sum(size for _, _, size in evictable_files):
            raise InsufficientSpace(
                f"{_format_space_error(size_bytes, free_bytes, self.directory)}; the payload storage limit is "
                f"{self._max_bytes} bytes"
            )
        for _, path, size in evictable_files:
            if excess_bytes <= 0:
                return
            path.unlink(missing_ok=True)
            excess_bytes -= size

    def _path(self, area: str, digest: str) -> Path:
        return self.directory / area / payload_file_name(digest)
