"""Deletes files so that their content is hard to restore."""

from __future__ import annotations

import contextlib
import os
import shutil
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
    sync_directory(path.parent)


def _overwrite(file: Path) -> None:
    left_bytes = file.stat().st_size
    with file.open("r+b") as opened:
        while left_bytes > 0:
            left_bytes -= opened.write(bytes(min(left_bytes, _BLOCK_BYTES)))
        opened.flush()
        os.fsync(opened.fileno())
