"""Makes writes fail, using a small full disk or a process's file size limit."""

import os
import resource
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self
from unittest import mock

MIB = 1024 * 1024


@contextmanager
def no_free_space() -> Iterator[None]:
    """Makes every file system report that it is full, without root."""
    full = os.statvfs_result((4096, 4096, 1000, 0, 0, 1000, 1000, 1000, 0, 255))
    with mock.patch.object(os, "statvfs", return_value=full):
        yield


class SmallDisk:
    """A tmpfs, mounted under a directory. Requires root."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        self.path = path
        self._size_bytes = size_bytes

    def __enter__(self) -> Self:
        self.path.mkdir(parents=True, exist_ok=True)
        self._mount("tmpfs", "-t", "tmpfs", "-o", f"size={self._size_bytes},mode=755")
        return self

    def __exit__(self, *_: object) -> None:
        # A lazy unmount, because files may still be open there.
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)

    @property
    def _ballast(self) -> Path:
        return self.path / "ballast"

    def fill(self) -> None:
        """Fills the disk completely."""
        with self._ballast.open("ab", buffering=0) as ballast:
            for size in (MIB, 4096, 1):
                try:
                    while True:
                        ballast.write(bytes(size))
                except OSError:
                    continue

    def free_space(self) -> None:
        """Deletes the data that `fill` wrote."""
        self._ballast.unlink()

    def set_read_only(self, read_only: bool) -> None:
        """Mounts the disk read-only, or writable again. No file may be open for writing."""
        self._mount("tmpfs", "-o", f"remount,{'ro' if read_only else 'rw'}")

    def _mount(self, what: str, *options: str) -> None:
        subprocess.run(["mount", *options, what, str(self.path)], check=True, capture_output=True)


def can_mount(directory: Path) -> bool:
    """Returns whether this machine allows the mount."""
    try:
        with SmallDisk(directory / "try", MIB):
            return True
    except OSError, subprocess.CalledProcessError:
        return False


def fail_writes(pid: int) -> None:
    """Makes every write of a process to a file fail, as with a disk error or a quota."""
    _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))


def allow_writes(pid: int) -> None:
    """Reverts `fail_writes`."""
    _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))
