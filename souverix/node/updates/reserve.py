"""Disk space that the updater service sets aside, so that it can record health and roll back when the disk is full.

The program that filled the disk usually takes any space that becomes free. The reserve is therefore released only for
one operation at a time, and only by half, so that losing the released space does not prevent the next operation.

The work directory's file system always has a reserve. A component's other file systems have one only during an update.
That file has no name, so the application never sees it, and nothing is left behind if the service is killed.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from souverix.node.updates.declaration import COMPONENTS_DIRECTORY

RESERVE_BYTES = 8 * 1024 * 1024
"""Half of this holds a component's largest possible configuration files and their journal."""

_CHUNK_BYTES = 64 * 1024
"""Space is allocated in chunks, because a failed allocation may allocate nothing."""


class DiskReserve:
    """Preallocated files, one per file system. Errors are ignored, because the service also works without them."""

    def __init__(self, work_dir: Path) -> None:
        self._path = work_dir / COMPONENTS_DIRECTORY / ".reserve"
        #: The unnamed files, by device number.
        self._other_files: dict[int, BinaryIO] = {}

    def refill(self) -> None:
        """Grows the work directory's reserve to its full size, unless that would leave the disk nearly full."""
        with suppress(OSError), os.fdopen(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
            _refill(file)

    def cover(self, directories: Iterable[Path]) -> None:
        """Keeps a reserve on the file systems of `directories`, and frees those of earlier calls on any others."""
        old_files, self._other_files = self._other_files, {}
        for directory in directories:
            with suppress(OSError):
                device = directory.stat().st_dev
                if device != self._path.parent.stat().st_dev and device not in self._other_files:
                    file = old_files.pop(device) if device in old_files else _open_unnamed(directory)
                    self._other_files[device] = file
                    _refill(file)
        for file in old_files.values():
            file.close()

    @contextmanager
    def borrow(self) -> Iterator[None]:
        """Frees half of the reserve on each nearly full disk, and reclaims as much as possible afterwards."""
        with ExitStack() as stack:
            files = list(self._other_files.values())
            with suppress(OSError):
                files.append(stack.enter_context(self._path.open("r+b", buffering=0)))
            for file in files:
                with suppress(OSError):
                    if _measure_free_bytes(file) < RESERVE_BYTES // 2:
                        size_bytes = os.fstat(file.fileno()).st_size
                        file.truncate(size_bytes // 2)
                        stack.callback(_grow, file, size_bytes)
            yield


def _open_unnamed(directory: Path) -> BinaryIO:
    return os.fdopen(os.open(directory, os.O_RDWR | os.O_TMPFILE, 0o600), "r+b", buffering=0)


def _measure_free_bytes(file: BinaryIO) -> int:
    usage = os.statvfs(file.fileno())
    return usage.f_bavail * usage.f_frsize


def _refill(file: BinaryIO) -> None:
    if _measure_free_bytes(file) >= 2 * RESERVE_BYTES:
        _grow(file, RESERVE_BYTES)


def _grow(file: BinaryIO, size_bytes: int) -> None:
    with suppress(OSError):
        for offset in range(os.fstat(file.fileno()).st_size, size_bytes, _CHUNK_BYTES):
            os.posix_fallocate(file.fileno(), offset, min(_CHUNK_BYTES, size_bytes - offset))
