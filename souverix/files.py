"""Atomic, durable file writes. After a crash, a file has either its old or its new content in full."""

import errno
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

#: The number of random bytes in a temporary file's suffix.
_TOKEN_BYTES = 8

#: The size of a trial write. It exceeds that of a token, a key or a certificate chain.
_PROBE_BYTES = 64 * 1024

#: The errors with which file systems such as FAT32 and exFAT reject a hard link.
_NO_HARD_LINKS = (errno.EPERM, errno.ENOTSUP, errno.ENOSYS)


def write_durably(path: Path, data: bytes, *, private: bool = False, replace: bool = True) -> None:
    """Writes a file atomically and syncs it to disk. Raises `OSError`.

    Args:
        path: The destination file.
        data: The complete new content.
        private: Whether to use mode 0600 instead of 0644.
        replace: If false, an existing file causes `FileExistsError`. On a file system without hard links, a crash can
            then leave an empty file.
    """
    with _write_temporary_file(path, data, private=private) as temp_path:
        if replace:
            temp_path.replace(path)
        else:
            _publish_exclusively(temp_path, path)
    sync_directory(path.parent)


def probe_write(path: Path) -> None:
    """Raises `OSError` unless a small file can be written at `path`. Does not touch `path` itself.

    Only a real write detects a full disk, a write-protected drive, and a name that the file system forbids.
    """
    with _write_temporary_file(path, bytes(_PROBE_BYTES), private=True):
        pass


@contextmanager
def _write_temporary_file(path: Path, data: bytes, *, private: bool) -> Iterator[Path]:
    """Writes and syncs a temporary file next to `path`, yields its path, and deletes it if it is still there."""
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(_TOKEN_BYTES)}")
    descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if private else 0o644)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        yield temp_path
    finally:
        temp_path.unlink(missing_ok=True)


def _publish_exclusively(temp_path: Path, path: Path) -> None:
    """Makes a temporary file available at `path`. Unlike a rename, raises `FileExistsError` if that name is taken."""
    try:
        path.hardlink_to(temp_path)
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        path.touch(mode=0o600, exist_ok=False)  # Claims the name, so that the rename replaces nobody else's file.
        try:
            temp_path.replace(path)
        except OSError:
            path.unlink()
            raise


def make_private_directory(path: Path) -> None:
    """Creates a directory with mode 0700, or removes group and other permissions from an existing one.

    Raises `OSError`, specifically `PermissionError` if it belongs to another user or is shared like /tmp.
    """
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & stat.S_ISVTX:
        problem = "Directory is shared by all users (set its mode to 0700 if only Souverix uses it)"
        raise PermissionError(errno.EPERM, problem, str(path))
    if mode & 0o077:
        path.chmod(mode & ~0o077)


def list_temporary_files(directory: Path) -> list[Path]:
    """Returns the temporary files of in-progress or interrupted writes. Raises `OSError`."""
    return list(directory.glob(".*." + "[0-9a-f]" * 2 * _TOKEN_BYTES))


def sync_directory(path: Path) -> None:
    """Syncs a directory, making created, renamed and removed entries durable. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
