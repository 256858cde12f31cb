"""Gives a directory the restrictions of a FAT32 drive, without a mount."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest


class FatDrive:
    """A directory without hard links, symlinks, chmod, or the characters that FAT forbids in names."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self.is_read_only = False
        #: The error that writing data causes, such as ENOSPC, or 0.
        self.write_errno = 0
        path.mkdir()
        self._intercept(monkeypatch, "link", 1, lambda _: errno.EPERM)
        self._intercept(monkeypatch, "symlink", 1, lambda _: errno.EPERM)
        self._intercept(monkeypatch, "chmod", 0, lambda _: errno.EPERM)
        self._intercept(monkeypatch, "open", 0, self._check_open)
        self._intercept(monkeypatch, "fsync", 0, lambda _: self.write_errno)

    def _check_open(self, path: Path) -> int:
        if set(path.name) & set('"*:<>?\\|'):
            return errno.EINVAL
        return errno.EROFS if self.is_read_only and not path.exists() else 0

    def _intercept(
        self, monkeypatch: pytest.MonkeyPatch, name: str, position: int, get_errno: Callable[[Path], int]
    ) -> None:
        """Makes a function of `os` fail if its argument at `position` is on the drive, and `get_errno` is not 0."""
        function = getattr(os, name)

        def intercept(*arguments: Any, **options: Any) -> Any:
            target = arguments[position]
            path = Path(f"/proc/self/fd/{target}").readlink() if isinstance(target, int) else Path(os.fsdecode(target))
            if path.is_relative_to(self.path) and (code := get_errno(path)):
                raise OSError(code, os.strerror(code), str(path))
            return function(*arguments, **options)

        monkeypatch.setattr(os, name, intercept)
