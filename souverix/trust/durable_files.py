"""Writes whole files. After a crash, a file has its old content or the new one, never a part of it."""

from __future__ import annotations

import errno
import os
import secrets
import stat
from pathlib import Path

#: Random bytes at the end of a temporary file's name.
_TOKEN_BYTES = 8


def write_durably(path: Path, data: bytes, *, private: bool = False, replace: bool = True) -> None:
    """Writes a file, durable on return; `private` means that only its owner can access it. Raises `OSError`, and
    without `replace` `FileExistsError` if there is one already.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(_TOKEN_BYTES)}")
    descriptor = os.open(
        temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if private else 0o644
    )
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        if replace:
            temporary.replace(path)
        else:
            path.hardlink_to(temporary)  # fails if the file exists; a rename would not
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)


def make_private_directory(path: Path) -> None:
    """Creates a directory that only its owner can enter, or takes the rights of others from an existing one.

    Raises `OSError`; `PermissionError` if it belongs to another user, or is shared like /tmp.
    """
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & stat.S_ISVTX:
        problem = "All users share this directory (if it is ours alone, give it the mode 0700)"
        raise PermissionError(errno.EPERM, problem, str(path))
    if mode & 0o077:
        path.chmod(mode & ~0o077)


def temporary_files_in(directory: Path) -> list[Path]:
    """Returns the files that are being written, or whose writers were killed. Raises `OSError`."""
    return list(directory.glob(".*." + "[0-9a-f]" * 2 * _TOKEN_BYTES))


def sync_directory(path: Path) -> None:
    """Makes new, renamed and removed entries of a directory durable. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
