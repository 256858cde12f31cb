"""Deletes files so that their content is hard to restore."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from souverix.trust.durable_files import sync_directory

_BLOCK_BYTES: Final = 1024 * 1024


def erase(path: Path) -> None:
    """Overwrites a file, or all files in a directory, and deletes it. Does not follow links. Raises OSError.

    On flash memory, and where the file system copies on write, old blocks can stay. There, a full disk can refuse to
    overwrite. Then the file is only deleted.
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
    with contextlib.suppress(FileNotFoundError):  # Its directory was erased before.
        sync_directory(path.parent)


@contextlib.contextmanager
def overwriting(file: Path) -> Iterator[None]:
    """Overwrites the content of a regular file after the block, if the block has taken its last name away."""
    try:
        descriptor = os.open(file, os.O_PATH | os.O_NOFOLLOW)
    except FileNotFoundError:
        yield
        return
    try:
        yield
        found = os.fstat(descriptor)
        if stat.S_ISREG(found.st_mode) and not found.st_nlink:
            with contextlib.suppress(OSError):
                _overwrite(Path(f"/proc/self/fd/{descriptor}"))
    finally:
        os.close(descriptor)


def replace_by_link(file: Path, to: Path) -> None:
    """Makes a file a link, in one durable step, and overwrites what it held. Raises OSError."""
    if file.is_symlink() and file.readlink() == to:
        return
    draft = file.with_name(f".{file.name}.link")
    draft.unlink(missing_ok=True)
    draft.symlink_to(to)
    with overwriting(file):
        draft.replace(file)
        sync_directory(file.parent)


def _overwrite(file: Path) -> None:
    left_bytes = file.stat().st_size
    with file.open("r+b") as opened:
        while left_bytes > 0:
            left_bytes -= opened.write(bytes(min(left_bytes, _BLOCK_BYTES)))
        opened.flush()
        os.fsync(opened.fileno())
