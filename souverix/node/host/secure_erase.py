"""Deletes files so that their content is hard to recover."""

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from souverix.files import sync_directory

_BLOCK_BYTES: Final = 1024 * 1024


def erase(path: Path) -> None:
    """Overwrites and deletes a file or directory tree, without following symlinks. Raises OSError.

    Old blocks may survive on flash storage and copy-on-write file systems. If overwriting fails, for example on a full
    copy-on-write file system, the file is still deleted.
    """
    is_directory = path.is_dir() and not path.is_symlink()
    for file in path.rglob("*") if is_directory else [path]:
        if file.is_file() and not file.is_symlink():
            with contextlib.suppress(OSError):
                _overwrite(file)
    if is_directory:
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):  # The parent may already be erased.
        sync_directory(path.parent)


@contextlib.contextmanager
def overwrite_if_unlinked(file: Path) -> Iterator[None]:
    """Overwrites a regular file's content on exit if the `with` block removed its last hard link."""
    try:
        descriptor = os.open(file, os.O_PATH | os.O_NOFOLLOW)
    except FileNotFoundError:
        yield
        return
    try:
        yield
        file_stat = os.fstat(descriptor)
        if stat.S_ISREG(file_stat.st_mode) and not file_stat.st_nlink:
            with contextlib.suppress(OSError):
                _overwrite(Path(f"/proc/self/fd/{descriptor}"))
    finally:
        os.close(descriptor)


def replace_with_symlink(file: Path, target: Path) -> None:
    """Atomically and durably replaces a file with a symlink, and overwrites the old content. Raises OSError."""
    if file.is_symlink() and file.readlink() == target:
        return
    temp_link = file.with_name(f".{file.name}.link")
    temp_link.unlink(missing_ok=True)
    temp_link.symlink_to(target)
    with overwrite_if_unlinked(file):
        temp_link.replace(file)
        sync_directory(file.parent)


def _overwrite(file: Path) -> None:
    remaining_bytes = file.stat().st_size
    with file.open("r+b") as stream:
        while remaining_bytes > 0:
            remaining_bytes -= stream.write(bytes(min(remaining_bytes, _BLOCK_BYTES)))
        stream.flush()
        os.fsync(stream.fileno())
