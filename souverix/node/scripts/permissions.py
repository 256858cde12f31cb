"""Checks that only the node's owner can have written a script."""

import errno
import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path

_MAX_SYMLINKS = 40
"""Linux's limit for one path."""


def check_protected(file: Path, untrusted_directories: Mapping[Path, str]) -> None:
    """Raises ValueError if anyone but root and this process's user can modify or replace a file. Raises OSError.

    Every directory and symlink on the way to the file is checked, because each of them can redirect the path. File
    modes do not restrict a writer that runs as root, so none may be in `untrusted_directories`, which maps resolved
    paths to a description of their writer.
    """
    for path, status in _walk(file):
        if writer := untrusted_directories.get(path):
            raise ValueError(f"{writer} can write to {path}")
        if status.st_uid not in (0, os.geteuid()):
            raise ValueError(f"{path} belongs to another user")
        # In a sticky directory, others cannot replace the next entry, whose owner is checked in turn.
        is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not (is_sticky or stat.S_ISLNK(status.st_mode)):
            raise ValueError(f"{path} is writable by group or others")


def _walk(file: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yields each directory entry that the kernel visits to resolve a path."""
    directory, names, symlinks = Path("/"), list(file.absolute().parts), 0
    while names:
        name = names.pop(0)
        path = directory.parent if name == ".." else Path("/") if name.startswith("/") else directory / name
        status = path.lstat()
        yield path, status
        if not stat.S_ISLNK(status.st_mode):
            directory = path
        elif (symlinks := symlinks + 1) > _MAX_SYMLINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(file))
        else:
            names[:0] = path.readlink().parts
