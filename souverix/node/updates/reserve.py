"""Disk space that the updater service sets aside, so that it can record health and roll back when the disk is full.

The program that filled the disk usually takes any space that becomes free. The reserve is therefore released only for
one operation at a time, and only by half, so that losing the released space does not prevent the next operation.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from souverix.node.updates.declaration import COMPONENTS_DIRECTORY

RESERVE_BYTES = 8 * 1024 * 1024
"""Half of this holds a component's largest possible configuration files and their journal."""

_CHUNK_BYTES = 64 * 1024
"""Space is allocated in chunks, because a failed allocation may allocate nothing."""


class DiskReserve:
    """A preallocated file in the work directory. Errors are ignored, because the service also works without it."""

    def __init__(self, work_dir: Path) -> None:
        self._file = work_dir / COMPONENTS_DIRECTORY / ".reserve"

    def refill(self) -> None:
        """Grows the reserve to its full size, unless that would leave the disk nearly full."""
        with suppress(OSError):
            if shutil.disk_usage(self._file.parent).free >= 2 * RESERVE_BYTES:
                self._grow(RESERVE_BYTES)

    @contextmanager
    def borrow(self) -> Iterator[None]:
        """Frees half of the reserve if the disk is nearly full, and reclaims as much as possible afterwards."""
        size_bytes = 0
        with suppress(OSError):
            if shutil.disk_usage(self._file).free < RESERVE_BYTES // 2:
                size_bytes = self._file.stat().st_size
                os.truncate(self._file, size_bytes // 2)
        try:
            yield
        finally:
            if size_bytes:
                self._grow(size_bytes)

    def _grow(self, size_bytes: int) -> None:
        with suppress(OSError):
            descriptor = os.open(self._file, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                for offset in range(os.fstat(descriptor).st_size, size_bytes, _CHUNK_BYTES):
                    os.posix_fallocate(descriptor, offset, min(_CHUNK_BYTES, size_bytes - offset))
            finally:
                os.close(descriptor)
