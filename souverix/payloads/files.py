"""The files of payloads.

A payload arrives in a draft. The draft is verified and flushed before it is renamed, so a file with its final name is
complete. An interrupted draft is continued. A power failure may damage it; then the verification fails, and the payload
is fetched again.

The methods block, and raise `OSError` besides the errors that they name. Call them with `on_disk`.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import re
import shutil
from collections.abc import AsyncGenerator, Callable, Container, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeVar

from souverix.payloads.errors import NoRoom, PayloadAbsent, PayloadDamaged
from souverix.trust.durable_files import sync_directory

#: Size of the pieces in which payloads are read and sent. Agents accept messages of 1 MiB.
PIECE_BYTES = 512 * 1024

#: Smallest piece that is sent alone. Each message costs CPU time.
MIN_PIECE_BYTES = 4096

#: Space that payloads leave free on the disk: the event log, or the agent's database, must be able to grow.
RESERVED_BYTES = 128 * 1024 * 1024

_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")

#: The directories of a store. Files only move to the right, so a search from left to right misses none.
ARRIVING, CACHED, KEPT = PLACES = ("arriving", "cached", "kept")

#: Own threads, so that large files do not delay the commits of the event log. One disk gains nothing from more.
_THREADS = ThreadPoolExecutor(2, "payloads")

T = TypeVar("T")


class Piece(NamedTuple):
    """Some bytes of a payload. Not a message, which copies its data whenever they are read."""

    offset: int
    data: bytes
    size_bytes: int
    """Size of the whole payload."""


Pieces = AsyncGenerator[Piece]


async def on_disk(call: Callable[..., T], *arguments: Any) -> T:
    """Calls a blocking function in a thread. If cancelled, it still waits: the caller may close the file next."""
    work = asyncio.get_running_loop().run_in_executor(_THREADS, call, *arguments)
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        await asyncio.wait({work})
        raise


def is_digest(text: str) -> bool:
    """Returns whether a text has the form of a payload's digest."""
    return _DIGEST.fullmatch(text) is not None


def name_of(digest: str) -> str:
    """Returns the file name of a payload. Raises `PayloadAbsent` if there can be none with this digest."""
    if not is_digest(digest):
        raise PayloadAbsent(f"{digest[:80]!r} is not of the form sha256: and 64 hexadecimal digits")
    return digest.removeprefix("sha256:")


def stat_files(directory: Path, pattern: str) -> Iterator[tuple[Path, os.stat_result]]:
    """Yields the files that match a glob pattern, with their status. Skips files that another thread removes."""
    for path in directory.glob(pattern):
        try:
            status = path.stat()
        except FileNotFoundError:
            continue
        yield path, status


class PartialFile:
    """A payload that is arriving, with the bytes of earlier attempts."""

    def __init__(self, path: Path, digest: str) -> None:
        self.digest = digest
        self.stored_bytes = 0
        self._path = path
        self._hasher = hashlib.sha256()
        _make_directory(path.parent)
        self._file = path.open("a+b", buffering=0)
        self._file.seek(0)
        while data := self._file.read(PIECE_BYTES):
            self._hasher.update(data)
            self.stored_bytes += len(data)

    def append(self, data: bytes, size_bytes: int) -> None:
        """Adds the next bytes of a payload of this size. Raises `NoRoom` if the rest does not fit on the disk."""
        remaining_bytes, free_bytes = size_bytes - self.stored_bytes, _free_bytes(self._path.parent)
        if remaining_bytes + RESERVED_BYTES > free_bytes:
            raise NoRoom(_too_large(remaining_bytes, free_bytes, self._path.parent))
        left = memoryview(data)
        try:
            while left:
                written = self._file.write(left)
                self._hasher.update(left[:written])
                # The disk begins to write now, not only when `finish` waits for it.
                os.posix_fadvise(
                    self._file.fileno(), self.stored_bytes, written, os.POSIX_FADV_DONTNEED
                )
                self.stored_bytes += written
                left = left[written:]
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoRoom(f"the disk of {self._path.parent} is full") from error
            raise

    def finish(self, path: Path) -> None:
        """Verifies the content and moves it to `path`, durable on return. Raises `PayloadDamaged`."""
        if f"sha256:{self._hasher.hexdigest()}" != self.digest:
            self.discard()
            raise PayloadDamaged(f"what arrived as {self.digest} has another digest")
        os.fsync(self._file.fileno())
        _make_directory(path.parent)
        self._path.replace(path)
        sync_directory(path.parent)

    def discard(self) -> None:
        """Deletes the draft."""
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        """Closes the file. If it is not finished, it can be continued later."""
        self._file.close()
        if not self.stored_bytes:
            self.discard()


def _make_directory(path: Path) -> None:
    """Makes a directory and those above it, durable on return: a payload must not be lost with its directory."""
    if not path.exists():
        _make_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def _free_bytes(directory: Path) -> int:
    return shutil.disk_usage(directory).free


def _too_large(size_bytes: int, free_bytes: int, directory: Path) -> str:
    return (
        f"{size_bytes} bytes more do not fit into {directory}: {free_bytes} are free on the disk, and {RESERVED_BYTES} "
        "are reserved for other data"
    )


class StoredPayload(NamedTuple):
    """What a store has of a payload."""

    place: str
    size_bytes: int


class PayloadStore:
    """The payloads in one directory. Those that are kept stay until they are deleted; others make room for new ones."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self.directory = directory
        self._max_bytes = max_bytes

    def draft(self, digest: str) -> PartialFile:
        """Begins or continues a draft."""
        return PartialFile(self._path(ARRIVING, digest), digest)

    def finish(self, draft: PartialFile, place: str) -> None:
        """Stores a complete draft. Raises `PayloadDamaged`."""
        draft.finish(self._path(place, draft.digest))

    def keep(self, digest: str) -> None:
        """Keeps a cached payload until it is deleted."""
        target = self._path(KEPT, digest)
        _make_directory(target.parent)
        self._path(CACHED, digest).replace(target)
        sync_directory(target.parent)

    def open(self, digest: str) -> BinaryIO:
        """Opens a payload that is complete or arriving. Raises `FileNotFoundError`."""
        for place in PLACES:
            with suppress(FileNotFoundError):
                file = self._path(place, digest).open("rb", buffering=0)
                with suppress(OSError):  # A read-only disk can still be read.
                    os.utime(file.fileno())  # `make_room` removes the least recently used first.
                return file
        raise FileNotFoundError(digest)

    def stat(self, digest: str) -> StoredPayload | None:
        """Returns what is here of a payload."""
        for place in PLACES:
            with suppress(FileNotFoundError):
                return StoredPayload(place, self._path(place, digest).stat().st_size)
        return None

    def file(self, digest: str) -> Path | None:
        """Returns the file of a payload, if it is complete."""
        paths = (self._path(place, digest) for place in (CACHED, KEPT))
        return next(filter(Path.exists, paths), None)

    def complete(self) -> list[str]:
        """Returns the digests of all payloads that are complete."""
        places = (self.directory / place for place in (CACHED, KEPT))
        return sorted(f"sha256:{path.name}" for place in places for path in place.glob("*"))

    def kept(self) -> dict[str, int]:
        """Returns the payloads that are kept until they are deleted, with their sizes in bytes."""
        files = sorted(stat_files(self.directory / KEPT, "*"))
        sizes = {f"sha256:{path.name}": status.st_size for path, status in files}
        return {digest: size_bytes for digest, size_bytes in sizes.items() if is_digest(digest)}

    def delete(self, digest: str, damaged: BinaryIO | None = None) -> None:
        """Deletes what is here of a payload; only the `damaged` file, if one is given: it may be replaced already."""
        for place in PLACES:
            path = self._path(place, digest)
            with suppress(FileNotFoundError):
                if damaged is None or os.path.samestat(path.stat(), os.fstat(damaged.fileno())):
                    path.unlink()

    def excess_bytes(self, size_bytes: int) -> int:
        """Returns how much must be removed so that so many bytes fit. Not positive: nothing."""
        _make_directory(self.directory)
        stored_bytes = sum(status.st_size for _, status in stat_files(self.directory, "*/*"))
        room_bytes = min(
            self._max_bytes - stored_bytes, _free_bytes(self.directory) - RESERVED_BYTES
        )
        return size_bytes - room_bytes

    def make_room(self, size_bytes: int, in_use: Container[str]) -> None:
        """Removes payloads until so many bytes fit: the least recently used first, none that are kept or in use.

        Raises `NoRoom`.
        """
        excess_bytes, free_bytes = self.excess_bytes(size_bytes), _free_bytes(self.directory)
        removable = sorted(
            (status.st_mtime_ns, path, status.st_size)
            for path, status in stat_files(self.directory, "*/*")
            if path.parent.name != KEPT and f"sha256:{path.name}" not in in_use
        )
        if excess_bytes > sum(size for _, _, size in removable):
            raise NoRoom(
                f"{_too_large(size_bytes, free_bytes, self.directory)}; payloads may take {self._max_bytes}"
            )
        for _, path, size in removable:
            if excess_bytes <= 0:
                return
            path.unlink(missing_ok=True)
            excess_bytes -= size

    def _path(self, place: str, digest: str) -> Path:
        return self.directory / place / name_of(digest)
